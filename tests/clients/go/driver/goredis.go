package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/sys/unix"
)

var release = redis.NewScript("return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1]) or 0")

func connectGoRedis(mode string, addresses []string) redis.UniversalClient {
	dialer := net.Dialer{Timeout: time.Second, Control: setUserTimeout}
	options := &redis.UniversalOptions{Addrs: addresses, Dialer: dialer.DialContext}
	switch mode {
	case "sentinel":
		options.MasterName = master
		return redis.NewFailoverClient(options.Failover())
	case "cluster":
		cluster := options.Cluster()
		cluster.ClusterStateReloadInterval = 5 * time.Second
		return redis.NewClusterClient(cluster)
	default:
		return redis.NewClient(&redis.Options{Addr: addresses[0]})
	}
}

// A subscriber pings, but awaits no answer. So the kernel has to notice a silent machine.
func setUserTimeout(_, _ string, connection syscall.RawConn) error {
	var errOption error
	err := connection.Control(func(socket uintptr) {
		errOption = unix.SetsockoptInt(int(socket), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, 5000)
	})
	return errors.Join(err, errOption)
}

func withGoRedis(mode string, addresses []string) (client, error) {
	db := connectGoRedis(mode, addresses)
	return client{
		"strings.set": func(ctx context.Context, key, value string) (any, error) {
			return db.Set(ctx, key, value, 0).Result()
		},
		"strings.get": func(ctx context.Context, key, _ string) (any, error) {
			return orEmpty(db.Get(ctx, key))
		},
		"watch.next": func(ctx context.Context, key, _ string) (any, error) {
			return incrementWatched(ctx, db, key)
		},
		"lock.lock": func(ctx context.Context, key, token string) (any, error) {
			return db.SetNX(ctx, key, token, lease).Result()
		},
		"lock.unlock": func(ctx context.Context, key, token string) (any, error) {
			return release.Run(ctx, db, []string{key}, token).Result()
		},
		"queue.push": func(ctx context.Context, queue, job string) (any, error) {
			return db.RPush(ctx, queue, job).Result()
		},
		"queue.take": func(ctx context.Context, queue, _ string) (any, error) {
			return orEmpty(db.BLMove(ctx, queue, queue+":taken", "LEFT", "RIGHT", time.Second))
		},
		"queue.taken": func(ctx context.Context, queue, _ string) (any, error) {
			return db.LRange(ctx, queue+":taken", 0, -1).Result()
		},
		"topic.subscribe": func(ctx context.Context, channel, _ string) (any, error) {
			go listen(db.Subscribe(ctx, channel))
			return nil, nil
		},
		"topic.publish": func(ctx context.Context, channel, message string) (any, error) {
			return db.Publish(ctx, channel, message).Result()
		},
		"topic.heard": heard,
		"scan": func(ctx context.Context, pattern, _ string) (any, error) {
			return scanGoRedis(ctx, db, pattern)
		},
		"size": func(ctx context.Context, _, _ string) (any, error) {
			return db.DBSize(ctx).Result()
		},
		"check": func(ctx context.Context, prefix, _ string) (any, error) {
			return nil, checkGoRedis(ctx, db, prefix)
		},
	}, nil
}

func orEmpty(command *redis.StringCmd) (string, error) {
	if errors.Is(command.Err(), redis.Nil) {
		return "", nil
	}
	return command.Result()
}

func listen(subscription *redis.PubSub) {
	for message := range subscription.Channel() {
		messages.Store(message.Channel, message.Payload)
	}
}

func incrementWatched(ctx context.Context, db redis.UniversalClient, key string) (int, error) {
	var next int
	increment := func(tx *redis.Tx) error {
		count, err := tx.Get(ctx, key).Int()
		if err != nil && !errors.Is(err, redis.Nil) {
			return err
		}
		next = count + 1
		_, err = tx.TxPipelined(ctx, func(pipe redis.Pipeliner) error { return pipe.Set(ctx, key, next, 0).Err() })
		return err
	}
	for {
		if err := db.Watch(ctx, increment, key); !errors.Is(err, redis.TxFailedErr) {
			return next, err
		}
	}
}

func scanGoRedis(ctx context.Context, db redis.UniversalClient, pattern string) (keys []string, err error) {
	var lock sync.Mutex
	scan := func(ctx context.Context, node *redis.Client) error {
		lock.Lock()
		defer lock.Unlock()
		found := node.Scan(ctx, 0, pattern, 50).Iterator()
		for found.Next(ctx) {
			keys = append(keys, found.Val())
		}
		return found.Err()
	}
	if cluster, ok := db.(*redis.ClusterClient); ok {
		err = cluster.ForEachMaster(ctx, scan)
	} else {
		err = scan(ctx, db.(*redis.Client))
	}
	return keys, err
}

func checkGoRedis(ctx context.Context, db redis.UniversalClient, prefix string) error {
	pipe := db.Pipeline()
	for number := range 20 {
		pipe.Set(ctx, fmt.Sprint(prefix, number), number, time.Hour)
	}
	last := pipe.Get(ctx, prefix+"19")
	pipe.HSet(ctx, prefix+"map", "field", 1)
	expiry := pipe.HExpire(ctx, prefix+"map", time.Hour, "field", "missing")
	pipe.ZAdd(ctx, prefix+"ranks", redis.Z{Score: 1.5, Member: "ann"})
	ranks := pipe.ZRangeWithScores(ctx, prefix+"ranks", 0, -1)
	stream := prefix + "stream"
	pipe.XGroupCreateMkStream(ctx, stream, "group", "0")
	pipe.XAdd(ctx, &redis.XAddArgs{Stream: stream, Values: []string{"a", "1"}})
	if _, err := pipe.Exec(ctx); err != nil {
		return err
	}
	read := db.XReadGroup(ctx, &redis.XReadGroupArgs{Group: "group", Consumer: "ann", Streams: []string{stream, ">"}})
	return errors.Join(
		expect("GET", "19", last.Val(), last.Err()),
		expect("HEXPIRE", "[1 -2]", expiry.Val(), expiry.Err()),
		expect("ZRANGE", "[{1.5 ann}]", ranks.Val(), ranks.Err()),
		expect("XREADGROUP", "1", len(read.Val()), read.Err()),
		// The parsers of these replies are strict.
		db.XInfoStreamFull(ctx, stream, 0).Err(),
		db.XInfoGroups(ctx, stream).Err(),
		db.ClientInfo(ctx).Err(),
		db.Command(ctx).Err(),
	)
}
