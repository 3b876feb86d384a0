package holdfast

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/retry"
)

const minRenewalPause = 5 * time.Millisecond

// renewal extends the lease of a grant until it is stopped, but not after its limit. Work that takes longer loses its
// key, like that of a failed process.
type renewal struct {
	grant   *Grant
	limit   atomic.Pointer[time.Time]
	steps   atomic.Uint64 // Counts the starts and the ends of extensions, so it is odd during one.
	stop    context.CancelFunc
	stopped chan struct{} // Closed when no extension is in flight any more.
}

func renew(grant *Grant, limit time.Duration) *renewal {
	ctx, stop := context.WithCancel(grant.client.cluster.Context())
	r := &renewal{grant: grant, stop: stop, stopped: make(chan struct{})}
	r.setLimit(limit)
	go r.run(ctx)
	return r
}

func (r *renewal) setLimit(limit time.Duration) { r.limit.Store(new(time.Now().Add(limit))) }

func (r *renewal) left() time.Duration { return time.Until(*r.limit.Load()) }

func (r *renewal) run(ctx context.Context) {
	defer close(r.stopped)
	g := r.grant
	// Under a stale grant the work continues, since it cannot be aborted safely, and its outcome is reported.
	for err := error(nil); err != ErrStale; err = r.extend(g.Lease, "") {
		// After a third of the lease there is time for two more tries and a slow answer.
		pause := g.Remaining() - g.Lease*2/3
		if err != nil {
			if pause = cmp.Or(g.Remaining(), g.Lease) / 3; g.client.cluster.Budget.Spend() {
				pause /= 3
			}
		}
		if !retry.Sleep(ctx, max(pause, minRenewalPause)) {
			return
		}
		if r.left() <= 0 {
			r.reportTimeout()
			return
		}
	}
}

func (r *renewal) extend(lease time.Duration, cause string) error {
	r.steps.Add(1)
	defer r.steps.Add(1)
	return r.grant.extend(context.Background(), lease, cause)
}

// reportTimeout leaves the end of the lease where it is. After a failure the key lapses without its cause.
func (r *renewal) reportTimeout() {
	const cause = "timeout"
	if r.grant.Holds {
		r.grant.warnOfHold(cause)
	}
	if left := r.grant.Remaining(); left > 0 {
		r.extend(max(left, minLease), cause)
	}
}

// watch returns a function that reports whether an extension has been in flight since this call.
func (r *renewal) watch() (hasExtended func() bool) {
	before := r.steps.Load()
	return func() bool { return before%2 == 1 || r.steps.Load() != before }
}

// stopAndWait waits for an extension in flight, which would replace a lease that is set next.
func (r *renewal) stopAndWait() {
	r.stop()
	<-r.stopped
}

// extendToLimit makes the lease last for work that may continue, even if this process ends.
func (r *renewal) extendToLimit(ctx context.Context) {
	lease := min(r.left(), maxLease)
	if lease <= max(r.grant.Remaining(), minLease) {
		return
	}
	r.stop()
	select {
	case <-r.stopped:
	case <-ctx.Done():
	}
	if err := r.grant.Extend(ctx, lease); err != nil && err != ErrStale {
		r.grant.client.log.Warn("the lease of an unfinished execution was not extended", "error", err)
	}
}
