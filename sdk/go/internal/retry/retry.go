// Package retry has the pauses between resends, and their budget.
package retry

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"
)

// Attempts is the default number of sends of one call.
const Attempts = 4

const (
	firstBackoff = 100 * time.Millisecond
	maxBackoff   = 5 * time.Second

	// In resends.
	capacity        = 100
	earnedPerCall   = 0.2
	earnedPerSecond = 10
)

// Budget is a token bucket that keeps clients from multiplying the load of a failing server. Its zero value is full.
type Budget struct {
	mu     sync.Mutex
	spent  float64
	filled time.Time
}

// Earn counts the first send of a call.
func (b *Budget) Earn() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.spent = max(b.spent-earnedPerCall, 0)
}

// Spend takes one resend, and reports whether there was one.
func (b *Budget) Spend() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.refill() < 1 {
		return false
	}
	b.spent++
	return true
}

// Holds reports whether so many resends are left.
func (b *Budget) Holds(resends int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.refill() >= float64(resends)
}

func (b *Budget) refill() (left float64) {
	now := time.Now()
	b.spent, b.filled = max(b.spent-now.Sub(b.filled).Seconds()*earnedPerSecond, 0), now
	return capacity - b.spent
}

// Backoff returns the pause after so many sends. It is random: clients that failed together do not return together.
func Backoff(sends int) time.Duration {
	return rand.N(min(firstBackoff<<min(sends-1, 16), maxBackoff))
}

// Fits reports whether a pause ends before ctx does.
func Fits(ctx context.Context, pause time.Duration) bool {
	deadline, ok := ctx.Deadline()
	return ctx.Err() == nil && (!ok || pause < time.Until(deadline))
}

// Sleep pauses, and returns false if ctx ends first.
func Sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
