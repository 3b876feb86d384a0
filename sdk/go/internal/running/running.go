// Package running knows the protected work of this process. It finds that work from a context, and notices a context
// that has lost it.
package running

import (
	"context"
	"maps"
	"net/http"
	"reflect"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"

	"holdfast.invalid/holdfast/internal/advice"
)

// Of a deeper stack only the innermost frames are searched.
const maxFrames = 512

// Work is one call of a protected handler or function.
type Work struct {
	Advice *advice.Log
	// HasReceipt is set while a call of the package receipts runs, and stays set if that succeeds.
	HasReceipt atomic.Bool
}

type (
	workKey    struct{}
	requestKey struct{}
)

var (
	mu     sync.Mutex
	counts = map[*advice.Log]int{} // Of running work, for each client that has some.

	runName = runtime.FuncForPC(reflect.ValueOf(Run).Pointer()).Name()
)

// Run calls protected work.
func Run(ctx context.Context, log *advice.Log, call func(context.Context)) {
	work := &Work{Advice: log}
	count(log, 1)
	defer count(log, -1)
	call(context.WithValue(ctx, workKey{}, work))
}

// Of returns the work of a context, or nil.
func Of(ctx context.Context) *Work {
	work, _ := Value(ctx, workKey{}).(*Work)
	return work
}

// MarkRequest marks the context of a request that has reached a middleware. Without an execution, it has not lost one.
func MarkRequest(ctx context.Context) context.Context {
	return context.WithValue(ctx, requestKey{}, true)
}

// WarnIfLost is called with a context that has no execution. It logs the message if the caller is within protected
// work, or may be: some runs, and the context is not that of a request.
func WarnIfLost(ctx context.Context, message string) {
	mu.Lock()
	logs := slices.Collect(maps.Keys(counts))
	mu.Unlock()
	if len(logs) == 0 || IsOfRequest(ctx) && !IsOnStack() {
		return
	}
	for _, log := range logs {
		log.WithStack(message)
	}
}

// IsOnStack reports whether this goroutine is within [Run], whichever contexts were passed on the way.
func IsOnStack() bool { return hasFrame(runName) }

// IsPanicking reports whether the caller is within a deferred call that a panic has started, even after recover.
func IsPanicking() bool { return hasFrame("runtime.gopanic") }

func hasFrame(function string) bool {
	var callers [maxFrames]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])])
	for {
		frame, more := frames.Next()
		if frame.Function == function {
			return true
		}
		if !more {
			return false
		}
	}
}

// IsOfRequest reports whether a context is that of a request to an HTTP or gRPC server.
func IsOfRequest(ctx context.Context) bool {
	_, isCall := grpc.Method(ctx)
	return isCall || Value(ctx, requestKey{}) != nil || Value(ctx, http.ServerContextKey) != nil
}

func count(log *advice.Log, change int) {
	mu.Lock()
	defer mu.Unlock()
	counts[log] += change
	if counts[log] == 0 {
		delete(counts, log)
	}
}
