package holdfast

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/rpc"
)

// FencingToken grows with each grant of a key. The target of an effect refuses one below another that it has seen.
type FencingToken struct{ Epoch, Sequence uint64 }

// ParseFencingToken reads the value of a Holdfast-Fencing-Token header.
func ParseFencingToken(text string) (FencingToken, error) {
	var t FencingToken
	epoch, sequence, _ := strings.Cut(text, ".")
	t.Epoch, _ = strconv.ParseUint(epoch, 10, 64)
	t.Sequence, _ = strconv.ParseUint(sequence, 10, 64)
	if t.String() != text {
		return FencingToken{}, fmt.Errorf("holdfast: %.50q is not a fencing token such as 1.42", text)
	}
	return t, nil
}

func (t FencingToken) String() string { return fmt.Sprintf("%d.%d", t.Epoch, t.Sequence) }

// Compare returns -1 if t is older than other, 1 if it is newer, and 0 if they are equal.
func (t FencingToken) Compare(other FencingToken) int {
	return cmp.Or(cmp.Compare(t.Epoch, other.Epoch), cmp.Compare(t.Sequence, other.Sequence))
}

// Checkpoint is the progress of an attempt, for the next one.
type Checkpoint struct {
	Name string
	Data []byte
}

// Attempt is what the store states about a grant.
type Attempt struct {
	Tenant, Key string
	Number      int // From 1.
	// PossibleDuplicate means that an earlier attempt may have been executed: look for its effect first.
	PossibleDuplicate bool
	// Holds means that no retry runs if this attempt ends without an outcome, until the key is resolved.
	Holds   bool
	Fencing FencingToken
	// LastCheckpoint is that of earlier attempts, or nil. After an erasure it has its name and no data.
	LastCheckpoint *Checkpoint
	// Token names the grant in calls of the store.
	Token string
	// Lease is the length of a whole lease.
	Lease time.Duration
}

// Grant is the permission to execute. Call [Grant.Start] before the effect, and [Grant.Complete] after it. A grant that
// is neither completed nor released lapses, and the policy decides what follows.
type Grant struct {
	Attempt
	client      *Client
	kind        pb.WorkKind
	retention   time.Duration
	traceparent string
	omitted     string // The value of omittedHeader, or empty.
	// A lost send of this call is granted anew if it arrives after the release. Nil if no send was lost.
	lostReserve *pb.ReserveRequest
	isQuiet     atomic.Bool // No warning says that the key will be held, or no further one.

	mu                sync.Mutex
	startBy, finishBy time.Time
}

func (c *Client) newGrant(tenant, key string, granted *pb.Granted, sent time.Time) *Grant {
	g := &Grant{
		Tenant: tenant, Key: key, Number: int(granted.Attempt), PossibleDuplicate: granted.PossibleDuplicate, Holds: granted.Holds,
		Fencing: FencingToken{granted.Fencing.GetEpoch(), granted.Fencing.GetSequence()},
		Token:   granted.Token, Lease: duration(granted.LeaseMs),
		client:   c,
		startBy:  sent.Add(duration(granted.StartWithinMs)),
		finishBy: sent.Add(duration(granted.FinishWithinMs)),
	}
	if checkpoint := granted.Checkpoint; checkpoint != nil {
		g.LastCheckpoint = &Checkpoint{checkpoint.Name, checkpoint.Data}
	}
	return g
}

// Start returns an [*Error] with the code grant-late if the effect may no longer begin, as after a pause of the
// process. Release the grant then.
func (g *Grant) Start() error {
	if until(g.startBy) == 0 || g.Remaining() == 0 {
		return &Error{Code: "grant-late", Message: "the grant was not started in time: retry with the same key", Retryable: true}
	}
	return nil
}

// Remaining returns the time until the grant has to be completed or extended.
func (g *Grant) Remaining() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return until(g.finishBy)
}

// Complete records the response, also after the lease has expired. It ignores the end of ctx, because the effect has
// happened; [Config.Timeout] limits it. After an error it is safe to call it again.
//
// Of a response that the store refuses as too large, only the status is stored.
func (g *Grant) Complete(ctx context.Context, response Response) (Result, error) {
	done := g.complete(context.WithoutCancel(ctx), response.encode(anyHeader))
	return done.result(response), done.err
}

// Release states that nothing was executed, so that the next attempt may be. Like Extend and Checkpoint it returns
// [ErrStale] if another attempt has taken over.
func (g *Grant) Release(ctx context.Context) error {
	// Even a release that fails may have given the key to another attempt.
	g.setFinishBy(time.Time{})
	request := &pb.ReleaseRequest{Tenant: g.Tenant, Key: g.Key, Token: g.Token}
	answer, err := g.call(ctx, &pb.SessionCall{Call: &pb.SessionCall_Release{Release: request}})
	response := answer.GetRelease()
	if response.GetOutcome() != nil {
		g.withdrawLostReserve(response.GetStaleToken())
	}
	return g.check(err, response.GetReleased() != nil, response.GetStaleToken())
}

// withdrawLostReserve is called when the grant is released, or with the stale answer to that.
func (g *Grant) withdrawLostReserve(stale *pb.StaleToken) {
	if g.lostReserve != nil && rpc.StartsWithdrawal(stale) {
		g.client.cluster.Withdraw(g.lostReserve)
	}
}

// Extend restarts the lease with this length.
func (g *Grant) Extend(ctx context.Context, lease time.Duration) error {
	return g.extend(ctx, lease, "")
}

func (g *Grant) extend(ctx context.Context, lease time.Duration, cause string) error {
	// A shorter lease may be in force even if the call fails.
	if lease < g.Remaining() {
		g.setFinishBy(time.Now().Add(lease))
	}
	request := &pb.ExtendRequest{Tenant: g.Tenant, Key: g.Key, Token: g.Token, LeaseMs: rpc.Millis(lease), Cause: cause}
	answer, err := g.call(ctx, &pb.SessionCall{Call: &pb.SessionCall_Extend{Extend: request}})
	extended := answer.GetExtend().GetExtended()
	if extended != nil {
		g.setFinishBy(answer.Sent.Add(duration(extended.LeaseMs)))
	}
	return g.check(err, extended != nil, answer.GetExtend().GetStaleToken())
}

// Checkpoint stores a checkpoint for the next attempt.
func (g *Grant) Checkpoint(ctx context.Context, name string, data []byte) error {
	request := &pb.CheckpointRequest{
		Tenant: g.Tenant, Key: g.Key, Token: g.Token, Checkpoint: &pb.CheckpointData{Name: name, Data: data},
	}
	answer, err := g.call(ctx, &pb.SessionCall{Call: &pb.SessionCall_Checkpoint{Checkpoint: request}})
	// The store keeps only the checkpoints of a saga in order.
	if answer.HasLostSend && !strings.HasPrefix(name, "saga:") {
		g.client.log.Warn("a lost send of a checkpoint can replace a later one, so a retry may repeat steps without a flag",
			"checkpoint", name)
	}
	return g.check(err, answer.GetCheckpoint().GetCheckpointed() != nil, answer.GetCheckpoint().GetStaleToken())
}

// drop releases a grant that was not started.
func (g *Grant) drop() {
	if err := g.Release(context.Background()); err != nil && err != ErrStale {
		g.client.log.Warn("an unused grant was not released, and lapses", "error", err)
	}
}

func (g *Grant) call(ctx context.Context, call *pb.SessionCall) (rpc.Answer, error) {
	call.Traceparent = g.traceparent
	return g.client.call(ctx, g.Tenant, g.Key, call)
}

// retentionMs is nil if the policy has the retention.
func (g *Grant) retentionMs() *uint64 {
	if g.retention == 0 {
		return nil
	}
	return new(uint64(g.retention.Milliseconds()))
}

func (g *Grant) check(err error, done bool, stale *pb.StaleToken) error {
	if stale != nil {
		g.setFinishBy(time.Time{})
	}
	return errorOfChange(err, done, stale)
}

func (g *Grant) setFinishBy(t time.Time) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.finishBy = t
}

func errorOfChange(err error, done bool, stale *pb.StaleToken) error {
	switch {
	case err != nil || done:
		return err
	case stale != nil:
		return ErrStale
	default:
		return unknownAnswer()
	}
}

// until takes the stricter of both clocks: the monotonic one stands still during a suspend, and the wall clock can be
// set back.
func until(deadline time.Time) time.Duration {
	return max(min(time.Until(deadline), time.Until(deadline.Round(0))), 0)
}
