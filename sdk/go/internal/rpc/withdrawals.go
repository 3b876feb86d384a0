package rpc

import (
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

const (
	// As many as a client can have in flight: they may all fail together.
	maxFailedReserves = maxCalls
	maxFailedBytes    = 16 << 20
	maxFailedAge      = time.Hour
	// A send may still be on its way when the store answers again, so a key is checked in several rounds.
	withdrawalChecks = 5
	// Keys that are checked at a time. A full queue has to be checked well within a lease.
	maxCheckBatch = 128
)

// withdrawals has the Reserves that the client has given up, and whose grants it releases.
//
// A Reserve that failed as indefinite may be granted all the same. Its nonce belongs to that call alone, and the call
// has returned no grant. So a grant for this nonce was never executed, and releasing it leaves earlier attempts as they
// are.
type withdrawals struct {
	mu    sync.Mutex
	queue []*failedReserve
	bytes int
}

type failedReserve struct {
	reserve    *pb.ReserveRequest
	size       int
	until      time.Time
	checksLeft int
}

// Withdraw takes a Reserve whose call has ended, and whose request is not executed.
func (c *Cluster) Withdraw(reserve *pb.ReserveRequest) {
	w, size := &c.withdrawals, proto.Size(reserve)
	w.mu.Lock()
	defer w.mu.Unlock()
	// The first failures of an outage are the likeliest to be granted, so a full queue takes no more.
	if len(w.queue) < maxFailedReserves && w.bytes+size <= maxFailedBytes {
		reserve = proto.CloneOf(reserve)
		reserve.WaitMs = nil
		w.queue = append(w.queue, &failedReserve{reserve, size, time.Now().Add(maxFailedAge), withdrawalChecks})
		w.bytes += size
	}
}

// StartsWithdrawal reports whether a lost Reserve is withdrawn after the release of its grant. stale is nil if that has
// succeeded. A resent call is stale if a lost Reserve was granted in between. Other states do not count: after a completion
// the request has run, and a failover may bring its grant back.
func StartsWithdrawal(stale *pb.StaleToken) bool {
	return stale == nil || stale.State == pb.KeyState_KEY_STATE_HELD
}

// withdrawalRound doubles its batches until one fails as a whole, so an outage costs one call at a time.
func (c *Cluster) withdrawalRound() {
	c.withdrawals.mu.Lock()
	left := len(c.withdrawals.queue)
	c.withdrawals.mu.Unlock()
	for size := 1; left > 0; left, size = left-size, min(2*size, maxCheckBatch) {
		var checks sync.WaitGroup
		var isAnswered atomic.Bool
		for range min(left, size) {
			checks.Go(func() { isAnswered.CompareAndSwap(false, c.checkNext()) })
		}
		if checks.Wait(); !isAnswered.Load() {
			return
		}
	}
}

// checkNext returns false if the store has failed.
func (c *Cluster) checkNext() bool {
	w := &c.withdrawals
	w.mu.Lock()
	failed := w.queue[0]
	w.queue[0], w.queue = nil, w.queue[1:]
	w.mu.Unlock()
	failure := c.checkFailedReserve(failed)
	isTemporary := failure != nil && failure.isTemporary()
	w.mu.Lock()
	defer w.mu.Unlock()
	if (failure == nil || isTemporary) && failed.checksLeft > 0 && time.Now().Before(failed.until) {
		w.queue = append(w.queue, failed)
	} else {
		w.bytes -= failed.size
	}
	return !isTemporary
}

func (c *Cluster) checkFailedReserve(failed *failedReserve) *Failure {
	call := &pb.SessionCall{Call: &pb.SessionCall_Withdraw{Withdraw: failed.reserve}}
	answer, failure := c.Call(c.ctx, failed.reserve.Tenant, failed.reserve.Key, call)
	if answer.GetWithdraw().GetCompleted() {
		failed.checksLeft = 0
	} else if failure == nil {
		failed.checksLeft--
	}
	return failure
}
