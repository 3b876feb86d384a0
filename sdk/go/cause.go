package holdfast

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"strings"
)

// Why an attempt has no outcome, for an operator. A panic is not recovered, so its type is not known.
const causeTimeout, causeDisconnect, causePanic = "timeout", "disconnect", "exception panic"

// The store keeps no more of a correlation id.
const maxCorrelationIDBytes = 128

// correlationID returns the id under which the service probably logs a request, or "".
func correlationID(header http.Header) string {
	id := cmp.Or(header.Get("Correlation-Id"), header.Get("X-Correlation-Id"), header.Get("X-Request-Id"))
	if id == "" {
		_, id, _ = strings.Cut(header.Get("Traceparent"), "-")
		id, _, _ = strings.Cut(id, "-")
	}
	// Protobuf refuses to encode other bytes, which would fail the request.
	return strings.ToValidUTF8(id[:min(len(id), maxCorrelationIDBytes)], "?")
}

// causeOfError names the type of an error, behind the wrappers of fmt.Errorf. Its message may have personal data.
func causeOfError(err error) string {
	name := strings.TrimPrefix(fmt.Sprintf("%T", err), "*")
	if name == "fmt.wrapError" && errors.Unwrap(err) != nil {
		return causeOfError(errors.Unwrap(err))
	}
	return "exception " + name
}

// causeOfStatus returns "" if the application only leaves the completion to another process.
func (e *Execution) causeOfStatus(status int) string {
	if status < http.StatusBadRequest && e.Disposition() != ByOutcome {
		return ""
	}
	return fmt.Sprintf("status %d", status)
}

// warnIfHolds logs, once, why the key is about to be held.
func (g *Grant) warnIfHolds(cause string) {
	if cause != "" && g.Holds && !g.hasWarned.Swap(true) {
		g.client.log.Warn("an attempt has no outcome, so its key will be held unless a response follows",
			"tenant", g.Tenant, "key", g.Key, "cause", cause)
	}
}
