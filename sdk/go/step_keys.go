package holdfast

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"holdfast.invalid/holdfast/keys"
)

// A step has at most so many child keys, so a call that is refused for good costs a bounded number of sends.
const maxStepKeys = 16

// A service that answers with one of these has executed nothing.
var definiteRefusals = []int{http.StatusBadRequest, http.StatusNotFound, http.StatusUnprocessableEntity}

// ofCall returns the step of a request within an execution. Without [WithStep], method and URL name it.
func (s step) ofCall(r *http.Request) step {
	if s.key != s.execution.Key {
		return s
	}
	u := r.URL
	host := strings.TrimSuffix(strings.ToLower(u.Host), map[string]string{"http": ":80", "https": ":443"}[u.Scheme])
	return s.child(r.Method + " " + u.Scheme + "://" + host + cmp.Or(u.EscapedPath(), "/"))
}

func (s step) child(name string) step { return step{s.execution, keys.Child(s.key, name), s.key, name} }

// sendStep sends the call of a step, and returns the key of its last send.
//
// A service replays its refusal of an earlier attempt even after the cause is repaired. The call then moves on to the
// step's next key. Every attempt walks the same keys, so it stops at one under which the call may have been executed.
func (t *Transport) sendStep(r *http.Request, s step) (_ *http.Response, key string, _ error) {
	for number := 1; ; number++ {
		if number > 1 {
			r = r.Clone(r.Context())
			r.Header.Set(keyHeader, keys.Quote(keys.Child(s.parent, fmt.Sprintf("%s#%d", s.name, number))))
		}
		key = r.Header.Get(keyHeader)
		response, err := t.sendWithRetries(r)
		if err != nil || !isDefiniteRefusal(response) {
			return response, key, err
		}
		// A retry loop within this execution would otherwise use up the keys before anyone can repair the cause.
		if response.Header.Get("Idempotent-Replayed") != "true" {
			s.execution.refusedKeys.Store(key, true)
		}
		if _, isOwn := s.execution.refusedKeys.Load(key); isOwn || number == maxStepKeys || !isRepeatable(r) {
			return response, key, nil
		}
		if r.GetBody != nil {
			body, err := r.GetBody()
			if err != nil {
				return response, key, nil
			}
			r = r.WithContext(r.Context())
			r.Body = body
		}
		response.Body.Close()
	}
}

func isDefiniteRefusal(response *http.Response) bool {
	return slices.Contains(definiteRefusals, response.StatusCode) && response.Header.Get("Idempotency-Outcome") != unknownOutcome
}
