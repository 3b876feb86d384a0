package holdfast

import (
	"context"
	"net/http"
	"slices"
	"strings"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// A credential with one of these words in its name signs one delivery, and its receiver needs it.
var signatureWords = []string{"signature", "sig", "hmac"}

// keepDelivery gives the store the delivery of a webhook that has not completed its key, because its sender may give up
// before the key is resolved. It reports whether the store has taken the event over, so that the sender is to get a 2xx.
// It does nothing for other requests.
func (x *exchange) keepDelivery() (acknowledge bool) {
	if x.delivery == nil {
		return false
	}
	headers := x.keptHeaders()
	if !fitsNode(headers) {
		x.warn("the delivery of a webhook is not kept, because it has too many headers")
		return false
	}
	client := x.m.client
	defer client.tasks.add(nil)()
	ctx, cancel := context.WithTimeout(context.Background(), x.RecordTimeout)
	defer cancel()
	request := &pb.KeepRequest{
		Reserve:  x.call.request(),
		Delivery: &pb.Request{Method: x.method, Path: x.target, Headers: headers, Body: x.delivery.bytes},
	}
	var response pb.KeepResponse
	if failure := client.cluster.Invoke(ctx, "Reservations/Keep", request, &response); failure != nil {
		if client.advice.TakeTurn("delivery with " + failure.Code) {
			client.log.Warn("the delivery of a webhook was not kept", "endpoint", x.source.Endpoint, "error", errorOf(ctx, failure))
		}
		return false
	}
	return response.Acknowledge
}

// keptHeaders has the header with the event's id whatever its name is, since a redelivery would otherwise have no key.
func (x *exchange) keptHeaders() []*pb.Header {
	id := strings.ToLower(x.Key.header)
	kept := lines(x.header, func(name string) bool {
		return name != id && (!nameOf(name).isSecret || isSignature(name))
	})
	for _, value := range x.header.Values(id) {
		kept = append(kept, &pb.Header{Name: id, Value: []byte(value)})
	}
	return kept
}

// acknowledge answers the sender of an event that the store has taken over.
func (x *exchange) acknowledge(w http.ResponseWriter) {
	x.mark(w.Header(), Kept, completion{})
	Response{}.ServeHTTP(w, nil)
}

// postponesEvent reports whether a refusal leaves an event for later, which may be after its sender's last retry.
func (r *Refusal) postponesEvent() bool {
	return slices.Contains([]string{CodeInProgress, CodeOutcomeUnknown, CodeRateLimited, CodeQuotaExceeded}, r.Code)
}

func isSignature(name string) bool {
	return slices.ContainsFunc(wordsOf(name), func(word string) bool { return slices.Contains(signatureWords, word) })
}
