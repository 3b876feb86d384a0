package holdfast

import (
	"context"
	"net/http"
	"slices"
	"strings"

	"holdfast.invalid/holdfast/internal/advice"
)

// holder returns the outer middleware's exchange that holds this key for this request, or nil. A request must not wait
// for itself.
func (x *exchange) holder(ctx context.Context) *exchange {
	for e := FromContext(ctx); e != nil && e.request != nil && !isClosed(e.ended); e = e.outer {
		outer := e.request
		if outer.key == x.key && outer.source.Tenant == x.source.Tenant && outer.method == x.method && outer.target == x.target {
			return outer
		}
	}
	return nil
}

// checkMounting warns of options under which a protected request may get the response of another.
func (x *exchange) checkMounting(r *http.Request) {
	if x.Endpoint != nil && strings.HasSuffix(r.Pattern, "/*") && strings.HasSuffix(x.source.Endpoint, r.Pattern) {
		x.warn("the endpoint is named by a wildcard, so all routes below it share one policy and their webhook events: " +
			"in a subrouter of chi, mount the middleware with With or Group. Retries of earlier requests then get key-reused. " +
			"For a webhook, the new name " + advice.ChangesKeys)
	}
}

// checkPolicyOfPath warns if the path of a webhook has a policy that holds keys. The store sees only the name of a
// webhook's endpoint.
func (x *exchange) checkPolicyOfPath() {
	if !x.Key.isWebhook() {
		return
	}
	pathName := endpointName(x.method + " " + x.path())
	if pathName == x.source.Endpoint {
		return
	}
	if policy := x.m.client.contracts.holdingPolicy(x.source.Tenant, pathName, x.contract, x.Stage); policy != "" {
		x.warn("the policy of a request's path is not in force for a webhook: add the endpoint's name to that policy",
			"policy", policy)
	}
}

// checkKeySource warns of a body that cannot be searched for its key.
// Otherwise only the client would learn that a key source covers an upload.
func (x *exchange) checkKeySource(refusal *Refusal) {
	if refusal != nil && strings.HasPrefix(refusal.Detail, readFrom) {
		x.warn("a body is too long, compressed or malformed, so its key cannot be read, and a protected " +
			"endpoint answers key-invalid: put a form's key field first, raise MaxRequestBytes, or " +
			"exclude the paths of uploads from this key source. On an excluded path a key in the " +
			"body is ignored, so a retry runs again, without a flag: see docs/guides/keys.md#uploads")
	}
}

// checkStoredHeaders warns if the replay of a response will lack its session, or the protection of its page.
func (x *exchange) checkStoredHeaders(header, outer http.Header) {
	isPage := strings.HasPrefix(header.Get("Content-Type"), "text/html")
	for _, name := range []string{"set-cookie", "x-frame-options", "content-security-policy"} {
		if (isPage || name == "set-cookie") && !slices.Equal(header.Values(name), outer.Values(name)) && !x.storesHeader(name) {
			x.warn("a replay will lack a header of its response: if retries need it, add it to the stored headers: " + name)
		}
	}
}
