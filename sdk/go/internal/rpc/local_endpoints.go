package rpc

import (
	"sync"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// Names may contain ids. At least this many of the latest are kept.
const localGeneration = 1024

// localEndpoints has the endpoints that are known to be local. Their Reserves stay with a silent region for one send: if
// the region has only paused, it grants one copy of a request, and another region would grant the next without a flag.
type localEndpoints struct {
	mu           sync.Mutex
	newer, older map[endpoint]bool
}

type endpoint struct{ tenant, name string }

func (l *localEndpoints) has(e endpoint) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.newer[e] || l.older[e]
}

// A local grant has epoch 0. A flagged one shows nothing: any endpoint that fails open may get it in an outage.
func (l *localEndpoints) recordGrant(e endpoint, granted *pb.Granted) {
	if granted != nil && !granted.PossibleDuplicate {
		l.record(e, granted.Fencing.GetEpoch() == 0)
	}
}

func (l *localEndpoints) record(e endpoint, isLocal bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !isLocal {
		delete(l.newer, e)
		delete(l.older, e)
		return
	}
	if l.newer == nil || len(l.newer) >= localGeneration {
		l.older, l.newer = l.newer, map[endpoint]bool{}
	}
	l.newer[e] = true
}
