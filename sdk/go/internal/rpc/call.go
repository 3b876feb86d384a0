package rpc

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/retry"
	"holdfast.invalid/holdfast/keys"
)

// Answer is the answer to a call.
type Answer struct {
	*pb.SessionAnswer
	Sent time.Time // Leases count from here: before the send that was answered.
	// HasLostSend means that an earlier send failed as indefinite, and may still take effect.
	HasLostSend bool
}

// route says where the sends of a call may go.
type route struct {
	slot         *uint64
	call         *pb.SessionCall // Without it, the call is no call of a session, and needs no place.
	isNewRequest bool
	wait         time.Duration // How long the store may wait for another attempt.
	ownRegion    bool
	isReserve    bool
	isLocal      bool        // It reserves a key of one of the localEndpoints.
	mayMove      bool        // A late send may be given up for another node.
	busy         *node       // It gets the next send: it has answered as overloaded or in progress, or the call moves there.
	isInProgress func() bool // Whether the last answer says that another attempt runs. It is set if wait is.
	failing      *failingCall
	beganSoundly bool // The first node of the call had not failed since it last worked.
}

// target is where one send goes.
type target struct {
	node    *node
	session *session
	seen    *uint64
	wait    time.Duration
	// The node had failed a call since it last worked.
	wasFailing bool
	// With patience, the send first waits for a place of this kind, and has to pass that to [session.call].
	patience *patience
	kind     kind
}

// Millis rounds a duration up to the unit and the range of the API.
func Millis(d time.Duration) uint32 {
	return uint32((min(max(d, 0), math.MaxUint32*time.Millisecond) + time.Millisecond - 1) / time.Millisecond)
}

type newRequestKey struct{}

// NewRequest is the context of the calls that middleware makes for a request that has not begun. They wait only briefly
// for a node that is behind.
func NewRequest() context.Context {
	return context.WithValue(context.Background(), newRequestKey{}, true)
}

// Call sends a call on a key. All sends have the same nonce or token, so the store counts them as one.
func (c *Cluster) Call(ctx context.Context, tenant, key string, call *pb.SessionCall) (Answer, *Failure) {
	var a Answer
	reserve := call.GetReserve()
	r := route{slot: new(keys.Slot(tenant, key)), wait: time.Duration(reserve.GetWaitMs()) * time.Millisecond}
	r.call, r.isReserve, r.isNewRequest = call, reserve != nil, ctx.Value(newRequestKey{}) != nil
	reserved := endpoint{tenant, reserve.GetEndpoint()}
	r.isLocal = r.isReserve && c.local.has(reserved)
	// A send that is given up may still arrive, even after later calls. A late copy of another call would replace a
	// newer checkpoint or lease, or claim the key again.
	r.mayMove = r.isReserve || endsGrant(call) || call.GetLookup() != nil
	r.isInProgress = func() bool { return a.GetReserve().GetInProgress() != nil }
	if ctx.Value(failsOpenKey{}) != nil {
		r.failing = &failingCall{cluster: c}
		c.openCalls.Add(1)
		defer c.openCalls.Add(-1)
	}
	failure := c.resend(ctx, r, func(ctx context.Context, to target) (failure *Failure) {
		if reserve != nil {
			reserve.Seen, reserve.WaitMs = to.seen, new(Millis(to.wait))
		}
		a.Sent = time.Now()
		a.SessionAnswer, failure = to.session.call(ctx, call, to.kind)
		a.HasLostSend = a.HasLostSend || failure != nil && !failure.Definite
		epoch := cmp.Or(a.GetReserve().GetEpoch(), a.GetEnd().GetEpoch(), a.GetComplete().GetEpoch(), a.GetRelease().GetEpoch(),
			a.GetExtend().GetEpoch(), a.GetCheckpoint().GetEpoch(), a.GetLookup().GetEpoch(),
			a.GetClaim().GetEpoch(), a.GetResolve().GetEpoch(), a.GetWithdraw().GetEpoch())
		c.mu.Lock()
		defer c.mu.Unlock()
		if epoch != nil && !c.view.applyEpoch(epoch, to.node.far) {
			c.markStale()
		}
		return failure
	})
	if failure != nil && r.failing != nil {
		failure.failingSince = r.failing.since
	}
	c.local.recordGrant(reserved, a.GetReserve().GetGranted())
	if len(c.config.OtherRegions) > 0 {
		c.recent.keep(call, a.SessionAnswer)
	}
	return a, failure
}

// Invoke calls a method that sessions do not carry, such as "Queries/GetContract".
func (c *Cluster) Invoke(ctx context.Context, method string, request, response proto.Message) *Failure {
	// gRPC would report this like a broken connection.
	if _, failure := encode(request); failure != nil {
		return failure
	}
	// A cursor means nothing in another region.
	_, ownRegion := request.(*pb.ListKeysRequest)
	query, mayMove := request.(*pb.GetContractRequest)
	failure := c.resend(ctx, route{ownRegion: ownRegion, mayMove: mayMove}, func(ctx context.Context, to target) *Failure {
		return to.invoke(ctx, method, request, response)
	})
	if contract, ok := response.(*pb.Contract); ok && failure == nil {
		c.local.record(endpoint{query.GetTenant(), query.GetEndpoint()}, contract.Consistency == "local" && contract.OnLapse != "hold")
	}
	return failure
}

func (t target) invoke(ctx context.Context, method string, request, response proto.Message) *Failure {
	if err := t.session.conn.Invoke(t.session.authorized(ctx), "/holdfast.v1."+method, request, response); err != nil {
		return t.session.failureOf(err)
	}
	t.session.heard()
	return nil
}

// resend repeats send until it succeeds or may not be repeated. The failure is definite only if all sends were.
func (c *Cluster) resend(caller context.Context, r route, send func(context.Context, target) *Failure) *Failure {
	ctx, cancel := context.WithTimeout(caller, c.config.Timeout+r.wait)
	defer cancel()
	c.Budget.Earn()
	c.overloadBudget.Earn()
	var tried []*node
	var denied *Failure
	var overload *Failure
	waitUntil, definite, hasNewCredentials := time.Now().Add(r.wait), true, false
	mayWait := false
	deadline, _ := ctx.Deadline()
	var leastLeft time.Duration
	if r.isReserve {
		leastLeft = min(c.sendLimit(), time.Until(deadline)) / 2
	}
	for isFirst := true; ; isFirst = false {
		to := c.pick(r, tried)
		if isFirst {
			r.beganSoundly = !to.wasFailing
		}
		if mayWait {
			to.wait = max(time.Until(waitUntil), 0)
		}
		if r.call != nil {
			to.kind, to.patience = kindOf(r.call, to.wait), &patience{c.config.SendTimeout + to.wait, deadline, leastLeft, r.isNewRequest}
		}
		sent := time.Now()
		failure := r.failing.watch(to, len(tried), deadline, func() *Failure { return c.sendWatched(ctx, r, tried, to, send) })
		if failure == nil {
			c.noteAnswer(r, to.node)
			if mayWait || time.Until(waitUntil) <= 0 || !r.isInProgress() {
				return nil
			}
			// A node that waits looks like a silent one, so only one that has just responded may.
			mayWait, r.busy = true, to.node
			continue
		}
		mayWait = false
		// Answers during a long wait for a place would make a node that has stopped since then look busy.
		placed := sent.Add(max(time.Since(sent)-c.config.SendTimeout-to.wait, 0))
		failure = c.attributeToLoad(failure, to.node, placed)
		r.failing.record(failure, sent)
		refused := failure.isRefusal()
		definite = definite && failure.Definite
		failure = failure.withDefinite(definite)
		failure.Refused = refused
		if failure.Refused {
			denied = failure
		}
		// A caller that leaves says nothing about the node.
		if caller.Err() != nil {
			return failure
		}
		if failure.Code == "unauthenticated" && !hasNewCredentials {
			token, err := c.reloadToken()
			if err != nil {
				failure.Message += " (the previous token was sent: " + err.Error() + ")"
			}
			// A proxy may add the token, and have a newer one for the next session.
			if hasNewCredentials = failure.endedSession || err == nil && token != to.session.token; hasNewCredentials {
				continue
			}
		}
		tried = append(tried, to.node)
		// A send that moves is dropped, never released: a grant that it gets is the one that the next send returns.
		if r.busy = failure.movesTo; r.busy != nil {
			continue
		}
		budget, needed := &c.Budget, time.Duration(0)
		// Other nodes would forward the call to the same leader, and other regions have their own load.
		if failure.isOverload() {
			overload = failure
			r.busy = to.node
			r.ownRegion = true
			if r.isReserve {
				budget, needed = &c.overloadBudget, leastLeft
			}
		}
		pause, addsNoLoad, leavesRefusal := c.noteFailure(r, tried, failure, placed)
		isFree := addsNoLoad && overload == nil || leavesRefusal
		// A call that got no place has waited for as long as it may.
		if !failure.Retryable || failure.gotNoPlace || len(tried) >= c.config.Attempts || !retry.Fits(ctx, pause+needed) ||
			!isFree && !budget.Spend() || !retry.Sleep(ctx, pause) {
			// Another node that is down must not turn refused credentials into an outage, which may fail open.
			if denied != nil && failure.unresponsive {
				return denied.withDefinite(definite)
			}
			// The overload is the cause, whatever has become of the resend.
			if overload != nil && failure.Retryable && !failure.Refused {
				return overload.withDefinite(definite)
			}
			return failure
		}
	}
}

func (c *Cluster) pick(r route, tried []*node) target {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.startProbes()
	to := c.targetAt(c.view.pick(r, tried))
	if position := c.view.partitionOf(r.slot).position; position > 0 && !to.node.far {
		to.seen = &position
	}
	return to
}

// targetAt needs c.mu. Its result has to be passed to sendOnce.
func (c *Cluster) targetAt(n *node) target {
	if n.session == nil || n.session.ctx.Err() != nil || n.session.token != c.token {
		n.retire()
		n.session = c.newSessionAt(n)
	}
	n.session.users.Add(1)
	return target{node: n, session: n.session, wasFailing: n.isFailing}
}

// newSessionAt needs c.mu.
func (c *Cluster) newSessionAt(n *node) *session {
	return newSession(c.ctx, n.address, c.token, c.currentTLS, func(at time.Time) {
		c.mu.Lock()
		defer c.mu.Unlock()
		if at.After(n.heardAt) {
			n.heardAt = at
		}
	})
}

func (c *Cluster) sendOnce(caller context.Context, to target, limit time.Duration, send func(context.Context, target) *Failure) *Failure {
	defer to.session.leave()
	ctx, cancel := context.WithTimeout(caller, limit)
	defer cancel()
	if failure := to.session.admit(ctx); failure != nil {
		return failure
	}
	received := to.session.received.Load()
	var failure *Failure
	if to.patience != nil {
		var hasWaited bool
		// The time limit begins anew. With the rest of it, a grant would arrive after its caller has left.
		if hasWaited, failure = to.session.takePlace(caller, to.kind, *to.patience); hasWaited && failure == nil {
			received = to.session.received.Load()
			ctx, cancel = context.WithTimeout(caller, limit)
			defer cancel()
		}
	}
	if failure == nil {
		failure = send(ctx, to)
	}
	if failure != nil && failure.Code == "deadline-passed" && caller.Err() == nil && c.retireIfSilent(to, received) {
		silent := *failure
		silent.connectionSilent = true
		return &silent
	}
	// A session keeps the credentials with which it was opened, so all its further calls would be refused too.
	if failure != nil && failure.Code == "unauthenticated" && to.patience != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		to.retire()
		ended := *failure
		ended.endedSession = true
		return &ended
	}
	return failure
}

// retire needs c.mu. It gives the session of a send no further one.
func (t target) retire() {
	if t.node.session == t.session {
		t.node.retire()
	}
}

// retireIfSilent reports whether a session still has this count of messages, and then gives it no further send. Through
// a load balancer, a new connection may reach another node.
func (c *Cluster) retireIfSilent(to target, received uint64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	isSilent := to.session.received.Load() == received
	if isSilent {
		to.retire()
	}
	return isSilent
}

func (c *Cluster) noteAnswer(r route, n *node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n.standing, n.suspicion = trusted, 0
	if r.slot != nil {
		n.recordWork(time.Now())
	}
}

// attributeToLoad turns the failure of a send into an overload if it has spent its time behind other calls. Otherwise
// its node would become a suspect, and its load would move to nodes that forward it there.
func (c *Cluster) attributeToLoad(failure *Failure, n *node, sent time.Time) *Failure {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if failure.gotNoPlace {
		return failure
	}
	if failure.isOverload() {
		n.refusedAt = now
		n.recordWork(now)
		return failure
	}
	mayBeOutage := failure.Retryable && !failure.isRefusal() && failure.movesTo == nil
	isBusy := failure.isBehind || !n.refusedAt.Before(sent) && !n.wasSilent(sent, now)
	if mayBeOutage && isBusy && now.Sub(sent) >= c.sendLimit()/3 {
		return failure.asOverload()
	}
	return failure
}

// noteFailure updates the view, and returns the pause before a resend: none if another node can take the call.
//
// All calls on a connection that is refused, cut or silent end together, and may be more than the budget holds. addsNoLoad
// means that the resend of such a call goes to another node, or that its node had been working when it began.
// leavesRefusal means that it goes from a node that refuses connections to any other.
func (c *Cluster) noteFailure(r route, tried []*node, failure *Failure, sent time.Time) (pause time.Duration, addsNoLoad, leavesRefusal bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	failed := tried[len(tried)-1]
	namesLeader := failure.leader != 0 && !failed.far
	if namesLeader {
		c.view.partitionOf(r.slot).leader = failure.leader
	}
	wasNodeSilent := failed.wasSilent(sent, time.Now())
	// The node works on a newer connection. If every node became a suspect for its old one, no resend would be free.
	isReconnected := failure.connectionSilent && !wasNodeSilent
	if failure.unresponsive && !isReconnected {
		c.view.suspect(failed, time.Now())
	}
	if failure.Retryable && !failure.isOverload() {
		failed.isFailing = true
	}
	isRefused := failure.Code == "unreachable" && time.Since(sent) < c.sendLimit()/3
	isBroken := isRefused || failure.Code == "connection-lost" || failure.endedSession
	isSilent := failure.unresponsive && (wasNodeSilent || isReconnected)
	if failure.unresponsive || namesLeader && !failure.isOverload() {
		c.markStale()
		// A refusal has cost no work. The last node of a region is suspect, because it fails new keys, but it still replays.
		if next := c.view.pick(r, tried); (isRefused || !next.isSuspect()) && !slices.Contains(tried, next) {
			return 0, isBroken || isSilent, isRefused
		}
	}
	// If no node can be heard, a request that fails open would only run later.
	isWorthWaiting := r.failing == nil || c.view.lastHeard(sent) != nil
	return failure.RetryAfter + retry.Backoff(len(tried)), r.beganSoundly && (isBroken || isSilent && isWorthWaiting), false
}
