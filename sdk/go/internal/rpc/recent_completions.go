package rpc

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

const (
	maxCompletions     = 32_768
	maxCompletionBytes = 32 << 20
	maxCompletionAge   = time.Minute
	// How much of the end of an epoch is repeated. By default a region whose replication lags so far stops granting.
	repeatedSpan  = 10 * time.Second
	epochsTimeout = 2 * time.Second
	// Completions that are sent at a time. The rest of a session stays free for new calls.
	repeatBatch = 256
)

// recentCompletions keeps the last completions, and sends them again after a failover. A region confirms a completion
// before it has replicated it, so without this the keys of its last moment are in doubt until it returns.
type recentCompletions struct {
	mu    sync.Mutex
	queue []*keptCompletion // Oldest first.
	bytes int
	turn  int
}

type keptCompletion struct {
	call             *pb.SessionCall
	size             int
	epoch            homeEpoch
	confirmed, until time.Time
	isSettled        bool
}

type homeEpoch struct {
	homePartition
	number uint64
}

// keep ignores all calls but a Complete or an End whose response is the stored one.
func (r *recentCompletions) keep(call *pb.SessionCall, answer *pb.SessionAnswer) {
	completed, stored := answer.GetComplete().GetCompleted(), answer.GetEnd().GetStored()
	if stored == nil && (completed == nil || completed.Recorded == pb.Recorded_RECORDED_LATE) {
		return
	}
	at, now := cmp.Or(answer.GetComplete().GetEpoch(), answer.GetEnd().GetEpoch()), time.Now()
	// Only its own region completes a local grant, which has epoch 0.
	if at == nil || strings.HasPrefix(cmp.Or(call.GetComplete().GetToken(), call.GetEnd().GetToken()), "0.") {
		return
	}
	// The key of an expired record may have been used again.
	expires := time.UnixMilli(int64(cmp.Or(completed.GetExpiresAtUnixMs(), stored.GetExpiresAtUnixMs())))
	age := min(maxCompletionAge, expires.Sub(now))
	kept := &keptCompletion{
		call: proto.CloneOf(call), size: proto.Size(call),
		epoch: homeEpoch{homePartition{at.Home, at.Partition}, at.Epoch}, confirmed: now, until: now.Add(age),
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.queue, r.bytes = append(r.queue, kept), r.bytes+kept.size
	for len(r.queue) > maxCompletions || r.bytes > maxCompletionBytes {
		r.bytes -= r.queue[0].size
		r.queue[0] = nil
		r.queue = r.queue[1:]
	}
}

// prune drops what is settled or too old, and returns the rest.
func (r *recentCompletions) prune(now time.Time) []*keptCompletion {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.queue = slices.DeleteFunc(r.queue, func(kept *keptCompletion) bool { return kept.isSettled || now.After(kept.until) })
	r.bytes = 0
	for _, kept := range r.queue {
		r.bytes += kept.size
	}
	return slices.Clone(r.queue)
}

func (c *Cluster) completionRound() {
	waiting := c.recent.prune(time.Now())
	if len(waiting) == 0 {
		return
	}
	n, epochs := c.currentEpochs()
	for batch := range slices.Chunk(ofEndedEpochs(waiting, epochs), repeatBatch) {
		var sends sync.WaitGroup
		for _, kept := range batch {
			sends.Go(func() { c.repeat(n, kept) })
		}
		sends.Wait()
		if !slices.ContainsFunc(batch, func(kept *keptCompletion) bool { return kept.isSettled }) {
			return
		}
	}
}

// currentEpochs asks another region, or else this one. Each round has the next node: one that is cut off has old
// epochs.
func (c *Cluster) currentEpochs() (*node, []*pb.Epoch) {
	c.recent.turn++
	for _, far := range []bool{true, false} {
		c.mu.Lock()
		nodes := slices.DeleteFunc(slices.Clone(c.view.nodes), func(n *node) bool { return n.far != far || n.standing == newNode })
		to := c.targetAt(nodes[c.recent.turn%len(nodes)])
		c.mu.Unlock()
		var response pb.EpochsResponse
		failure := c.sendOnce(c.ctx, to, epochsTimeout, func(ctx context.Context, to target) *Failure {
			return to.invoke(ctx, "Reservations/Epochs", &pb.EpochsRequest{}, &response)
		})
		if failure == nil {
			return to.node, response.Epochs
		}
	}
	return nil, nil
}

func (c *Cluster) repeat(n *node, kept *keptCompletion) {
	if time.Now().After(kept.until) {
		return
	}
	c.mu.Lock()
	to := c.targetAt(n)
	c.mu.Unlock()
	to.kind, to.patience = ofGrant, &patience{limit: c.config.SendTimeout, deadline: time.Now().Add(c.config.Timeout)}
	failure := c.sendOnce(c.ctx, to, c.config.SendTimeout, func(ctx context.Context, to target) *Failure {
		_, failure := to.session.call(ctx, &pb.SessionCall{Call: kept.call.Call}, to.kind)
		return failure
	})
	kept.isSettled = failure == nil || !failure.isTemporary()
}

// ofEndedEpochs returns the last completions of ended epochs, newest first, and settles their earlier ones.
func ofEndedEpochs(waiting []*keptCompletion, epochs []*pb.Epoch) (repeated []*keptCompletion) {
	current, last := map[homePartition]uint64{}, map[homeEpoch]time.Time{}
	for _, at := range epochs {
		current[homePartition{at.Home, at.Partition}] = at.Epoch
	}
	for _, kept := range slices.Backward(waiting) {
		if kept.epoch.number >= current[kept.epoch.homePartition] {
			continue
		}
		if last[kept.epoch].IsZero() {
			last[kept.epoch] = kept.confirmed
		}
		if kept.isSettled = last[kept.epoch].Sub(kept.confirmed) > repeatedSpan; !kept.isSettled {
			repeated = append(repeated, kept)
		}
	}
	return repeated
}
