package holdfast

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

const closeTimeout, lastExtensionTimeout = 10 * time.Second, 2 * time.Second

// Shutdown waits until running executions are recorded, sends the last traffic report, and closes the client. Call it
// after the servers have stopped.
//
// If ctx ends first, it returns an error, up to 4 s later. The executions that are left keep their keys for their work
// limit, so that no retry runs beside them.
func (c *Client) Shutdown(ctx context.Context) error {
	defer c.cluster.Close()
	if c.reporter != nil {
		defer c.reporter.Stop()
	}
	left := c.tasks.wait(ctx)
	if len(left) == 0 {
		return nil
	}
	last, cancel := context.WithTimeout(context.Background(), lastExtensionTimeout)
	defer cancel()
	var extensions sync.WaitGroup
	for _, task := range left {
		if task.abandon != nil {
			extensions.Go(func() { task.abandon(last) })
		}
	}
	extensions.Wait()
	return fmt.Errorf("holdfast: closed with unfinished work: %w", ctx.Err())
}

// Close is [Client.Shutdown] with a limit of 10 s.
func (c *Client) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	return c.Shutdown(ctx)
}

// tasks is the work that a shutdown waits for. Unlike a WaitGroup it may grow during the wait.
type tasks struct {
	mu      sync.Mutex
	running map[*task]struct{}
}

type task struct {
	done    chan struct{}
	abandon func(context.Context) // Optional. Called if the shutdown stops waiting.
}

func (t *tasks) add(abandon func(context.Context)) (done func()) {
	added := &task{make(chan struct{}), abandon}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.running == nil {
		t.running = map[*task]struct{}{}
	}
	t.running[added] = struct{}{}
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.running, added)
		close(added.done)
	}
}

func (t *tasks) start(work func()) {
	done := t.add(nil)
	go func() {
		defer done()
		work()
	}()
}

// wait returns the tasks that still run when ctx ends.
func (t *tasks) wait(ctx context.Context) []*task {
	for {
		t.mu.Lock()
		left := slices.Collect(maps.Keys(t.running))
		t.mu.Unlock()
		if len(left) == 0 || ctx.Err() != nil {
			return left
		}
		select {
		case <-left[0].done:
		case <-ctx.Done():
		}
	}
}
