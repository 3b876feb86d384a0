package holdfast

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/running"
	"holdfast.invalid/holdfast/keys"
)

// Disposition is what happens to a key when its execution ends.
type Disposition int32

const (
	// ByOutcome leaves it to the status of the response, or to the error of the function of [Client.Do].
	ByOutcome Disposition = iota
	// Store stores the response for every retry.
	Store
	// Release states that nothing was executed, so that a retry is.
	Release
	// Lapse states that the outcome is unknown: the lease expires, and the policy decides.
	Lapse
)

// Execution is a started attempt whose lease is extended, and whose outcome is recorded, for the application. It is safe
// for concurrent use.
type Execution struct {
	Attempt
	grant       *Grant
	request     *exchange  // Nil for a job.
	outer       *Execution // That of outer middleware or an outer job, or nil.
	tracing     http.Header
	disposition atomic.Int32
	renewal     *renewal
	work        atomic.Pointer[running.Work]
	stopped     chan struct{} // Closed when the work has returned or panicked.
	hasPanicked bool          // Set before that.
	ended       chan struct{} // Closed when the outcome is known.
	markEnded   func()
	settled     func() // Lets a shutdown go on.
	// Of a [Transport]: the error statuses that it has received, and the keys of its unnamed calls that run or have succeeded.
	received, calls sync.Map
	// The child keys that a service has refused for the first time in this attempt, unless that is the first.
	refusedKeys sync.Map
}

// step is the place of a context within an execution.
type step struct {
	execution *Execution
	key       string // That of the execution, or a child key within [WithStep].
	// What a child key was made of.
	parent, name string
}

type stepKey struct{}

// FromContext returns the execution of a request or job, or nil if it runs unprotected. ctx may be a *gin.Context.
func FromContext(ctx context.Context) *Execution { return stepOf(ctx).execution }

// WithStep names one call of another service: a [Transport] sends the step's child key. Within another step the key is
// a child of that step's key. Without an execution it returns ctx, and logs a warning if ctx may have lost one.
func WithStep(ctx context.Context, name string) context.Context {
	outer := stepOf(ctx)
	if outer.execution == nil {
		running.WarnIfLost(ctx, "a step gets no child key, because its context has no execution: pass that of the request or job")
		return ctx
	}
	return context.WithValue(ctx, stepKey{}, outer.child(name))
}

// ChildKey returns the key for the call of another service in one step. It is the same in every attempt.
func (e *Execution) ChildKey(step string) string { return keys.Child(e.Key, step) }

// Propagate returns the headers for such a call: child key, fencing token, and the caller's correlation id and trace.
func (e *Execution) Propagate(step string) http.Header { return e.headers(e.ChildKey(step)) }

// Checkpoint stores a checkpoint for the next attempt. After [ErrStale] the work should stop.
func (e *Execution) Checkpoint(ctx context.Context, name string, data []byte) error {
	return e.grant.Checkpoint(ctx, name, data)
}

// Remaining returns what is left of the lease. At zero another attempt may be running.
func (e *Execution) Remaining() time.Duration { return e.grant.Remaining() }

// SetDisposition is for applications that know more than their response shows. It also applies after a panic.
func (e *Execution) SetDisposition(d Disposition) { e.disposition.Store(int32(d)) }

// Disposition returns what was set last.
func (e *Execution) Disposition() Disposition { return Disposition(e.disposition.Load()) }

// execute starts a grant, or releases it. Exactly one of record and end ends the execution.
func (g *Grant) execute(workLimit time.Duration, caller http.Header) (*Execution, error) {
	if err := g.Start(); err != nil {
		g.drop()
		return nil, err
	}
	e := &Execution{Attempt: g.Attempt, grant: g, tracing: http.Header{}, stopped: make(chan struct{}), ended: make(chan struct{})}
	e.markEnded = sync.OnceFunc(func() { close(e.ended) })
	for _, name := range []string{"Correlation-Id", "Traceparent", "Tracestate"} {
		if value := caller.Get(name); value != "" {
			e.tracing.Set(name, value)
		}
	}
	e.renewal = renew(g, workLimit)
	e.settled = g.client.tasks.add(e.renewal.extendToLimit)
	return e, nil
}

// run calls work, and then died if work panics or ends its goroutine. The panic goes on with its own stack.
func (e *Execution) run(ctx context.Context, work func(context.Context), died func()) {
	e.hasPanicked = true
	defer func() {
		if close(e.stopped); e.hasPanicked {
			died()
		}
	}()
	running.Run(ctx, &e.grant.client.advice, func(ctx context.Context) {
		e.work.Store(running.Of(ctx))
		work(ctx)
	})
	e.hasPanicked = false
}

func (e *Execution) noteReceived(status int) {
	for ; e != nil && status >= http.StatusBadRequest; e = e.outer {
		e.received.Store(uint32(status), true)
	}
}

func (e *Execution) receivedStatuses() (statuses []uint32) {
	for status := range e.received.Range {
		statuses = append(statuses, status.(uint32))
	}
	slices.Sort(statuses)
	return statuses
}

// hasReceipt reports whether a worker can complete the key. A stored failure would displace its response.
func (e *Execution) hasReceipt() bool {
	return e.work.Load() != nil && e.work.Load().HasReceipt.Load()
}

func (e *Execution) attach(ctx context.Context) context.Context {
	return context.WithValue(ctx, stepKey{}, step{execution: e, key: e.Key})
}

// shield returns the context of a handler. It ends with that of the caller, but not before the outcome is known or the
// work limit has passed: a caller that hangs up must not leave half an effect.
func (e *Execution) shield(caller context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(e.attach(context.WithoutCancel(caller)))
	stop := context.AfterFunc(caller, func() {
		select {
		case <-e.ended:
		case <-time.After(e.renewal.left()):
		}
		cancel()
	})
	return ctx, func() {
		stop()
		cancel()
	}
}

func (e *Execution) headers(key string) http.Header {
	header := http.Header{keyHeader: {keys.Quote(key)}, "Holdfast-Fencing-Token": {e.Fencing.String()}}
	maps.Copy(header, e.tracing.Clone())
	return header
}

func stepOf(ctx context.Context) step {
	s, _ := running.Value(ctx, stepKey{}).(step)
	return s
}

func isClosed(signal <-chan struct{}) bool {
	select {
	case <-signal:
		return true
	default:
		return false
	}
}
