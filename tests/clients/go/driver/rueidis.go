package main

import (
	"context"
	"errors"
	"log"
	"strings"
	"time"

	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
)

func withRueidis(mode string, addresses []string) (client, error) {
	// Without a master's name, rueidis asks the server whether it is a cluster.
	options := rueidis.ClientOption{InitAddress: addresses, ForceSingleClient: mode == "balanced"}
	if mode == "sentinel" {
		options.Sentinel.MasterSet = master
		// This dialer gets no defaults, and without them a silent sentinel goes unnoticed for minutes.
		options.Sentinel.Dialer.Timeout = time.Second
		options.Sentinel.Dialer.KeepAlive = time.Second
	}
	db, err := rueidis.NewClient(options)
	if err != nil {
		return nil, err
	}
	return client{
		"strings.set": func(ctx context.Context, key, value string) (any, error) {
			return text(db.Do(ctx, db.B().Set().Key(key).Value(value).Build()))
		},
		"strings.get": func(ctx context.Context, key, _ string) (any, error) {
			return text(db.Do(ctx, db.B().Get().Key(key).Build()))
		},
		"cache.cached": func(ctx context.Context, key, _ string) (any, error) {
			return text(db.DoCache(ctx, db.B().Get().Key(key).Cache(), time.Hour))
		},
		"topic.subscribe": func(_ context.Context, channel, _ string) (any, error) {
			go receive(db, channel)
			return nil, nil
		},
		"topic.publish": func(ctx context.Context, channel, message string) (any, error) {
			// Alone, a command without keys goes to a random node, even to a dead one of InitAddress.
			keyed := db.B().Exists().Key(channel).Build()
			return db.DoMulti(ctx, keyed, db.B().Publish().Channel(channel).Message(message).Build())[1].AsInt64()
		},
		"topic.heard": heard,
		"scan": func(ctx context.Context, pattern, _ string) (any, error) {
			return scanRueidis(ctx, db, pattern)
		},
		"check": func(ctx context.Context, prefix, _ string) (any, error) {
			return nil, errors.Join(checkCache(ctx, db, prefix), checkLocker(ctx, options, prefix))
		},
	}, nil
}

func text(result rueidis.RedisResult) (string, error) {
	if rueidis.IsRedisNil(result.Error()) {
		return "", nil
	}
	return result.ToString()
}

func receive(db rueidis.Client, channel string) {
	note := func(message rueidis.PubSubMessage) { messages.Store(channel, message.Message) }
	for range time.Tick(250 * time.Millisecond) {
		log.Println(channel, db.Receive(context.Background(), db.B().Subscribe().Channel(channel).Build(), note))
	}
}

func scanRueidis(ctx context.Context, db rueidis.Client, pattern string) (keys []string, err error) {
	for _, node := range db.Nodes() {
		info, err := node.Do(ctx, node.B().Info().Section("replication").Build()).ToString()
		if err != nil {
			return nil, err
		}
		if !strings.Contains(info, "role:master") {
			continue
		}
		scanner := rueidis.NewScanner(func(cursor uint64) (rueidis.ScanEntry, error) {
			return node.Do(ctx, node.B().Scan().Cursor(cursor).Match(pattern).Count(50).Build()).AsScanEntry()
		})
		for key := range scanner.Iter() {
			keys = append(keys, key)
		}
		if err := scanner.Err(); err != nil {
			return nil, err
		}
	}
	return keys, nil
}

func checkCache(ctx context.Context, db rueidis.Client, prefix string) error {
	keys := []string{prefix + "a", prefix + "b", prefix + "c"}
	for _, err := range rueidis.MSet(db, ctx, map[string]string{keys[0]: "1", keys[1]: "2"}) {
		if err != nil {
			return err
		}
	}
	if _, err := rueidis.MGetCache(db, ctx, time.Hour, keys); err != nil {
		return err
	}
	cached, err := rueidis.MGetCache(db, ctx, time.Hour, keys)
	if err != nil {
		return err
	}
	second := cached[keys[1]]
	value, err := second.ToString()
	return expect("a cached value, and whether it is a hit", "[2 true]", []any{value, second.IsCacheHit()}, err)
}

// A waiter learns from an invalidation that the lock is free.
func checkLocker(ctx context.Context, options rueidis.ClientOption, name string) error {
	locker, err := rueidislock.NewLocker(rueidislock.LockerOption{ClientOption: options, KeyMajority: 1, TryNextAfter: 5 * time.Second})
	if err != nil {
		return err
	}
	defer locker.Close()
	held, unlock, err := locker.WithContext(ctx, name)
	if err != nil {
		return err
	}
	time.AfterFunc(300*time.Millisecond, unlock)
	_, unlockAgain, err := locker.WithContext(ctx, name)
	if err != nil {
		return err
	}
	defer unlockAgain()
	return expect("the first holder is gone", "true", held.Err() != nil, nil)
}
