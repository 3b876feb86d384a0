package holdfast

import (
	"context"
	"errors"
	"net"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/rpc"
)

// What answers in place of the store, such as a sidecar that is starting, is often gone after this time.
const foreignPause = time.Second

var (
	// ErrStale means that a grant is no longer the current one of its key.
	ErrStale = errors.New("holdfast: the grant no longer holds its key")
	// ErrNotClaimable means that a key has no unknown outcome, for example because another worker has claimed it.
	ErrNotClaimable = errors.New("holdfast: the key cannot be claimed")
	// ErrNotFound means that the store has no record of a key.
	ErrNotFound = errors.New("holdfast: the key has no record")
	// ErrNotNow is returned or wrapped by the function of [Client.Do], to state that it has executed nothing. A
	// protected gRPC handler returns it too, one of net/http panics with it, and one of Gin passes it to c.Error.
	ErrNotNow = errors.New("holdfast: not executed now")
)

// Error says why a call has no outcome, after all permitted resends.
type Error struct {
	// Code is one of docs/reference/errors/README.md, or of the client: unreachable, connection-lost, deadline-passed,
	// status-foreign, grant-late, answer-unknown, client-overloaded, client-closed.
	Code    string
	Message string
	// Definite means that the call has changed nothing, and never will. Otherwise retry with the same key.
	Definite bool
	// Retryable means that the call may succeed after RetryAfter.
	Retryable  bool
	RetryAfter time.Duration

	cause   error
	refused bool // The call was rejected, so the store is not unavailable.
	foreign bool // Something other than the store has rejected it.

	key      string // For [KeyOf].
	showsKey bool   // The text has the key. Texts end up in logs, so it does only if nothing else may reach the caller.
}

func (e *Error) Error() string {
	text := "holdfast: " + e.Code + ": " + e.Message
	if e.showsKey {
		return keyHeader + " " + e.key + ": " + text
	}
	return text
}

// Unwrap returns the error of the caller's context, of the Base of a [Transport], or of the function of [Client.Do].
func (e *Error) Unwrap() error { return e.cause }

// Timeout reports whether a time limit has ended the call.
func (e *Error) Timeout() bool {
	if cause, ok := errors.AsType[net.Error](e.cause); ok {
		return cause.Timeout()
	}
	return e.cause == nil && e.Code == "deadline-passed"
}

func (e *Error) isAccessDenied() bool { return e.Code == "unauthenticated" || e.Code == "forbidden" }

func errorOf(ctx context.Context, f *rpc.Failure) error {
	if f == nil {
		return nil
	}
	e := &Error{
		Code: f.Code, Message: f.Message, Definite: f.Definite, Retryable: f.Retryable, RetryAfter: f.RetryAfter,
		cause: ctx.Err(), refused: f.Refused, foreign: f.IsForeign(),
	}
	if e.foreign {
		e.Retryable, e.RetryAfter = true, foreignPause
	}
	return e
}

func hasCode(err error, codes ...string) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && slices.Contains(codes, e.Code)
}

func unknownAnswer() error {
	return &Error{Code: "answer-unknown", Message: "the answer has an outcome that this client does not know: update it"}
}

func abandoned(ctx context.Context, definite bool) error {
	return &Error{Code: "deadline-passed", Message: ctx.Err().Error(), Definite: definite, Retryable: true, cause: ctx.Err()}
}
