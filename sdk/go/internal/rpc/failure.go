package rpc

import (
	"context"
	"errors"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// Failure says why a send or a call has no outcome.
type Failure struct {
	Code, Message string
	Definite      bool
	Retryable     bool
	RetryAfter    time.Duration
	// Refused means that a node or a proxy rejects the call. That is no outage, even if another send had no answer.
	Refused bool

	leader       uint64
	unresponsive bool
	movesTo      *node // The send was given up for this node.
	// The send timed out on a connection that received nothing meanwhile. The node may be answering on a newer one.
	connectionSilent bool
	// The send timed out behind other calls of its session, which the node is still answering.
	isBehind bool
	// This client refused the call as overloaded, after its wait for a place.
	gotNoPlace bool
	// The session of the send had been open, and takes no further call.
	endedSession    bool
	isFromNode      bool      // A node has reported it, and not this client or a proxy.
	causedByProcess bool      // This process lacked a file or a port for the connection.
	foundNoListener bool      // The system refused the connection.
	failingSince    time.Time // When a call that fails open began to fail.
}

func (f *Failure) Error() string { return f.Code + ": " + f.Message }

// IsForeign reports whether something other than the store has rejected the call. It is not resent, but a later one may
// reach the store.
func (f *Failure) IsForeign() bool { return f.Code == "status-foreign" && !f.Retryable }

// isRefusal judges the failure of one send.
func (f *Failure) isRefusal() bool {
	return f.Code == "unauthenticated" || f.Code == "forbidden" || f.Definite && !f.Retryable
}

// isTemporary reports whether the call may succeed later, if only with other credentials.
func (f *Failure) isTemporary() bool {
	return f.Retryable || f.IsForeign() || f.Code == "unauthenticated" || f.Code == "forbidden"
}

// isUnavailable reports whether a node has said that it cannot serve the call now, for another reason than load.
func (f *Failure) isUnavailable() bool {
	return f.isFromNode && f.Definite && f.Code == "store-unavailable"
}

func (f *Failure) isOverload() bool { return f.Code == "overloaded" }

// asOverload returns the same failure, with the load of its node as the cause. The pause is the one that nodes request.
func (f *Failure) asOverload() *Failure {
	return &Failure{Code: "overloaded", Message: "the node is behind, and answers other calls (" + f.Message + ")",
		Definite: f.Definite, Retryable: true, RetryAfter: 200 * time.Millisecond}
}

func (f *Failure) withDefinite(definite bool) *Failure {
	changed := *f
	changed.Definite = definite
	return &changed
}

var errClosed = &Failure{Code: "client-closed", Message: "the client was closed"}

func connectionFailure(code, message string) *Failure {
	return &Failure{Code: code, Message: message, Retryable: true, unresponsive: true}
}

// failureOfContext returns the indefinite failure for a context that has ended.
func failureOfContext(ctx context.Context) *Failure {
	if failure, ok := errors.AsType[*Failure](context.Cause(ctx)); ok {
		return failure.withDefinite(false)
	}
	return connectionFailure("deadline-passed", "no response in time: "+ctx.Err().Error())
}

func failureOfAnswer(f *pb.Failure) *Failure {
	return &Failure{
		Code: f.Code, Message: f.Message, Definite: f.Definite, leader: f.Leader, isFromNode: true,
		Retryable: f.RetryAfterMs > 0, RetryAfter: time.Duration(f.RetryAfterMs) * time.Millisecond,
	}
}

func failureOfStatus(err error) *Failure {
	s := status.Convert(err)
	failure := &Failure{Message: s.Message()}
	for _, detail := range s.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			if detail.Domain == "holdfast" {
				failure.Code, failure.Definite = detail.Reason, detail.Metadata["definite"] == "true"
			}
		case *errdetails.RetryInfo:
			failure.Retryable, failure.RetryAfter = true, detail.RetryDelay.AsDuration()
		}
	}
	if failure.isFromNode = failure.Code != ""; failure.isFromNode {
		return failure
	}
	switch s.Code() {
	case codes.InvalidArgument, codes.Unimplemented, codes.PermissionDenied, codes.Unauthenticated:
		return &Failure{Code: "status-foreign", Message: err.Error(), Definite: true}
	case codes.DeadlineExceeded:
		return connectionFailure("deadline-passed", s.Message())
	default:
		return connectionFailure("connection-lost", s.Message())
	}
}
