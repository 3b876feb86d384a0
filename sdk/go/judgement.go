package holdfast

import (
	"net/http"
	"strconv"

	"google.golang.org/grpc/codes"
)

// judgement is what the response of an HTTP handler means for its key, unless the handler sets a disposition.
type judgement struct {
	disposition Disposition
	// The type of a gRPC-Web response whose status is still to be read from its body, or "".
	unreadWebType string
}

// judge is called when a response begins. outer has the headers from before the handler.
func (x *exchange) judge(status int, header, outer http.Header, body *upload) judgement {
	// The retry with the whole body would get the answer to half of it, for as long as the key is kept. And an
	// importer has had effects by then, even if its 5xx have none.
	if body.brokeBefore(status) {
		return judgement{disposition: x.dispositionOfUnknownEffect()}
	}
	j := judgement{disposition: x.judgeAnswer(answer{status: status, invitesRetry: header.Get("Retry-After") != ""})}
	kind := webTypeOf(status, header)
	if kind == "" {
		return j
	}
	if code, ok := webCodeOfHeader(header); ok {
		j.disposition = x.judgeCall(callEnd{code: code, fields: header})
	} else if !isCompressed(header, outer) {
		j.unreadWebType = kind
	}
	return j
}

// judgeBody is called if the whole body of the response is known.
func (x *exchange) judgeBody(j judgement, body []byte) judgement {
	if j.unreadWebType == "" {
		return j
	}
	if end, ok := webEndOfBody(j.unreadWebType, body); ok {
		j.disposition = x.judgeCall(end)
	}
	return judgement{disposition: j.disposition}
}

// callEnd is how a gRPC or gRPC-Web call has ended.
type callEnd struct {
	code   codes.Code
	fields http.Header // The headers or trailers that have the code.
	// The code follows a message of the response, or is the refusal of a service that the handler has called. In both
	// cases the handler may have had an effect.
	followsWork bool
}

func (x *exchange) judgeCall(end callEnd) Disposition {
	a := answerOfCode(end.code)
	// RetryInfo does not count, because a handler that returns the error of a provider copies it.
	_, err := strconv.ParseUint(end.fields.Get(pushbackHeader), 10, 63)
	a.invitesRetry, a.isPassedOn = err == nil, end.followsWork
	return x.judgeAnswer(a)
}

func (x *exchange) judgeAnswer(a answer) Disposition {
	a.hasCredentials = a.status == http.StatusUnauthorized && credentialsOf(x.header) != ""
	a.isPassedOn = a.isPassedOn || x.execution.hasReceived(a.status)
	disposition := x.dispositionOf(a)
	if disposition == storeFailure && x.execution.hasReceipt() {
		return Lapse
	}
	return disposition
}

// mayStorePanic is false for a handler that has chosen another ending, or has a receipt.
func (x *exchange) mayStorePanic(isCall bool) bool {
	chosen := x.execution.Disposition()
	return (chosen == Store || chosen == ByOutcome && x.storesPanic(isCall)) && !x.execution.hasReceipt()
}
