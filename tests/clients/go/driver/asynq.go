package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hibiken/asynq"
	"github.com/redis/go-redis/v9"
)

func withAsynq(mode string, addresses []string) (client, error) {
	db := connectGoRedis(mode, addresses)
	producer := asynq.NewClientFromRedisClient(db)
	inspector := asynq.NewInspectorFromRedisClient(db)
	var start sync.Once
	handled := make(chan string, 10000)
	return client{
		"tasks.push": func(ctx context.Context, queue, job string) (any, error) {
			_, err := producer.EnqueueContext(ctx, asynq.NewTask(job, nil), asynq.Queue(untagged(queue)), asynq.Retention(time.Hour))
			return nil, err
		},
		"tasks.take": func(_ context.Context, queue, _ string) (job any, err error) {
			start.Do(func() {
				err = worker(db, untagged(queue)).Start(asynq.HandlerFunc(func(_ context.Context, task *asynq.Task) error {
					handled <- task.Type()
					return nil
				}))
			})
			for len(handled) > 0 {
				job = <-handled
			}
			return job, err
		},
		// A task whose worker has missed a reply stays active for a minute or two, until asynq recovers it.
		"tasks.taken": func(_ context.Context, queue, _ string) (any, error) {
			active, errActive := allPages(inspector.ListActiveTasks, untagged(queue))
			completed, errCompleted := allPages(inspector.ListCompletedTasks, untagged(queue))
			return slices.Concat(active, completed), errors.Join(errActive, errCompleted)
		},
		"check": func(ctx context.Context, prefix, _ string) (any, error) {
			return nil, checkAsynq(ctx, db, prefix)
		},
	}, nil
}

func allPages(list func(string, ...asynq.ListOption) ([]*asynq.TaskInfo, error), queue string) (jobs []string, err error) {
	for page := 1; ; page++ {
		tasks, err := list(queue, asynq.Page(page))
		if len(tasks) == 0 {
			return jobs, err
		}
		for _, task := range tasks {
			jobs = append(jobs, task.Type)
		}
	}
}

// untagged removes the braces from a name, as asynq adds its own.
func untagged(queue string) string {
	return strings.Trim(queue, "{}")
}

func worker(db redis.UniversalClient, queue string) *asynq.Server {
	return asynq.NewServerFromRedisClient(db, asynq.Config{
		Queues:                   map[string]int{queue: 1},
		LogLevel:                 asynq.WarnLevel,
		DelayedTaskCheckInterval: 500 * time.Millisecond,
		RetryDelayFunc:           func(int, error, *asynq.Task) time.Duration { return 0 },
	})
}

// A unique task is scheduled, fails once, and is retried.
func checkAsynq(ctx context.Context, db redis.UniversalClient, queue string) error {
	producer := asynq.NewClientFromRedisClient(db)
	task := asynq.NewTask("mail", nil, asynq.Queue(queue), asynq.Unique(time.Hour), asynq.ProcessIn(100*time.Millisecond))
	if _, err := producer.Enqueue(task); err != nil {
		return err
	}
	if _, err := producer.Enqueue(task); !errors.Is(err, asynq.ErrDuplicateTask) {
		return fmt.Errorf("a duplicate task got %v", err)
	}
	info, err := asynq.NewInspectorFromRedisClient(db).GetQueueInfo(queue)
	if err != nil {
		return err
	}
	retried := make(chan struct{})
	server := worker(db, queue)
	defer server.Shutdown()
	err = server.Start(asynq.HandlerFunc(func(ctx context.Context, _ *asynq.Task) error {
		if retries, _ := asynq.GetRetryCount(ctx); retries == 0 {
			return errors.New("the first attempt fails")
		}
		close(retried)
		return nil
	}))
	if err != nil {
		return err
	}
	select {
	case <-retried:
		return expect("scheduled tasks", "1", info.Scheduled, nil)
	case <-ctx.Done():
		return errors.New("the task was never retried")
	}
}
