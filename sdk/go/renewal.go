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
	for err := error(nil); err != ErrStale; err = g.Extend(context.Background(), g.Lease) {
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
			g.warnIfHolds(causeTimeout)
			r.report(context.Background(), causeTimeout)
			return
		}
	}
}

// endWith sets a last lease. It waits for an extension in flight, which would replace that.
func (r *renewal) endWith(ctx context.Context, lease time.Duration, cause string) error {
	r.stop()
	r.grant.warnIfHolds(cause)
	select {
	case <-r.stopped:
		return r.grant.extend(ctx, lease, cause)
	case <-ctx.Done():
		return abandoned(ctx, true)
	}
}

// runOut is like endWith, and leaves the end of the lease where it is.
func (r *renewal) runOut(ctx context.Context, cause string) {
	r.stop()
	r.grant.warnIfHolds(cause)
	select {
	case <-r.stopped:
		r.report(ctx, cause)
	case <-ctx.Done():
	}
}

// report ignores a failure: the key lapses without its cause.
func (r *renewal) report(ctx context.Context, cause string) {
	if left := r.grant.Remaining(); left > 0 {
		r.grant.extend(ctx, max(left, minLease), cause)
	}
}

// extendToLimit makes the lease last for work that may continue, even if this process ends.
func (r *renewal) extendToLimit(ctx context.Context) {
	if lease := min(r.left(), maxLease); lease > max(r.grant.Remaining(), minLease) {
		if err := r.endWith(ctx, lease, ""); err != nil && err != ErrStale {
			r.grant.client.log.Warn("the lease of an unfinished execution was not extended", "error", err)
		}
	}
}
