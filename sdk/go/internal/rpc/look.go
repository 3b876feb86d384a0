package rpc

import (
	"context"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/retry"
)

const (
	// So many connections have to fail before a look ends early. Behind a balancer, a new one may reach the dead node again.
	lookConnections = 8
	// A look lasts for this many waits, which add up to the time limit of a send. They are counted, and not measured, so a
	// pause of this process takes one wait from the look, and not all of its time.
	lookWaits = 12
	// The pause after a failed connection is this part of a wait. A proxy may be restarting, or limiting a rate.
	pausesPerWait = 8
)

func (f finding) isSilence() bool { return f == foundRefused || f == foundSilent }

// look finds out whether a node can be heard at an address. A failed call does not show that: its connection may be the
// only thing that broke. So a look asks for the topology on new connections, and all callers share it.
type look struct {
	began time.Time
	done  chan struct{} // Closed when the next two fields are set.
	found finding
	ended time.Time
	// A send has begun during this look. Without a renewal, it would end with a finding as old as itself.
	needsRenewal bool
}

// showsOutage reports whether a look has found an outage, and nothing has contradicted that.
func (l *look) showsOutage(heardAt time.Time) bool {
	return l != nil && (l.found == foundUnhealthy || l.found.isSilence() && heardAt.Before(l.began))
}

// stands is true for as long again as it took to find an outage. Otherwise each request would wait for a look of its own.
// A pause of the process can stretch a look, so it stands for limit at most.
func (l *look) stands(heardAt, now time.Time, limit time.Duration) bool {
	return l.showsOutage(heardAt) && now.Sub(l.ended) < min(l.ended.Sub(l.began), limit)
}

func (l *look) endedWithin(d time.Duration) bool { return l != nil && time.Since(l.ended) < d }

// findingAt returns a finding that stands, and renews it in the background. Without one, it waits for a look.
func (c *Cluster) findingAt(ctx context.Context, n *node) finding {
	asked := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	for {
		last, running := n.lastLook, c.startLook(n)
		if last.stands(n.heardAt, time.Now(), c.sendLimit()) {
			return last.found
		}
		c.mu.Unlock()
		select {
		case <-running.done:
		case <-ctx.Done():
		}
		c.mu.Lock()
		if ctx.Err() != nil {
			return foundUnknown
		}
		// A renewal may still hang when the store has returned. Its silence is void then.
		if !running.found.isSilence() || running.showsOutage(n.heardAt) || !running.began.Before(asked) {
			return running.found
		}
	}
}

// startLook needs c.mu. It returns the look that runs at a node.
func (c *Cluster) startLook(n *node) *look {
	if n.runningLook != nil {
		return n.runningLook
	}
	l, connections := &look{began: time.Now(), done: make(chan struct{})}, lookConnections
	if n.lastLook.showsOutage(n.heardAt) && n.lastLook.endedWithin(c.sendLimit()) {
		connections = 1
	}
	n.runningLook = l
	isOnlyAddress := len(c.view.callable()) == 1
	go func() {
		found := greetInTurn(c.ctx, connections, c.sendLimit(), isOnlyAddress, func(ctx context.Context) finding { return c.greet(ctx, n) })
		c.mu.Lock()
		defer c.mu.Unlock()
		l.found, l.ended = found, time.Now()
		n.lastLook, n.runningLook = l, nil
		if l.needsRenewal && l.showsOutage(n.heardAt) {
			c.startLook(n)
		}
		close(l.done)
	}()
	return l
}

// greetInTurn opens one connection after the other, until a node answers that can serve calls, or so many have all ended.
// At the only address, which may be a balancer, each wait adds one while they hang. At several addresses, those handshakes
// would keep busy nodes from recovering.
func greetInTurn(ctx context.Context, unopened int, limit time.Duration, isOnlyAddress bool, greet func(context.Context) finding) (best finding) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results, open, wait := make(chan finding, unopened+lookWaits), 0, limit/lookWaits
	next := func() <-chan time.Time {
		unopened, open = unopened-1, open+1
		go func() { results <- greet(ctx) }()
		return time.After(wait)
	}
	for waits, waited := 0, next(); open > 0 && best != foundHealthy; {
		select {
		case found := <-results:
			if best, open = max(best, found), open-1; open == 0 && unopened > 0 && best != foundHealthy {
				if found != foundUnhealthy {
					retry.Sleep(ctx, wait/pausesPerWait)
				}
				waited = next()
			}
		case <-waited:
			if waits++; waits == lookWaits {
				return max(best, foundSilent)
			}
			if waited = time.After(wait); isOnlyAddress {
				waited = next()
			}
		}
	}
	return best
}

// greet asks for the topology in a new session, which has a connection of its own. If a healthy node answers, later sends
// take that session: through a balancer, the older one may lead to a node that is dead or cut off.
func (c *Cluster) greet(ctx context.Context, n *node) finding {
	ctx, cancel := context.WithTimeout(ctx, c.sendLimit())
	defer cancel()
	c.mu.Lock()
	s := c.newSessionAt(n)
	c.mu.Unlock()
	defer s.leave()
	if failure := s.admit(ctx); failure != nil {
		return findingOf(failure)
	}
	switch topology, failure := readTopology(ctx, target{node: n, session: s}); {
	// Only the fake in an application's test refuses a request for the topology in this way. The same refusal of the
	// session is no outage: it comes from a node that shuts down.
	case failure != nil && failure.isUnavailable():
		return foundUnhealthy
	case failure != nil:
		return findingOf(failure)
	case topology.Healthy != nil && !*topology.Healthy:
		return foundUnhealthy
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	// Nothing would close the session of a node that has left the region.
	if slices.Contains(c.view.nodes, n) {
		n.retire()
		s.users.Add(1)
		n.session = s
	}
	return foundHealthy
}

// findingOf judges a connection that has brought no topology.
func findingOf(failure *Failure) finding {
	switch {
	// A proxy that blocks the topology may pass other calls to a healthy store.
	case failure.causedByProcess || failure.isFromNode || failure.isRefusal():
		return foundUnknown
	case failure.foundNoListener:
		return foundRefused
	default:
		return foundSilent
	}
}
