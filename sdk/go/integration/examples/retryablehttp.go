// Package examples has recipes for callers of a protected service. The tests of the package integration run them.
package examples

import (
	"net/http"

	"github.com/hashicorp/go-retryablehttp"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/keys"
)

// WithOneKey returns a client whose tries share one key, because the Transport is above the retry loop. As the
// transport of retrying.HTTPClient it would make a new key for each try, and the service would execute each.
func WithOneKey(retrying *retryablehttp.Client) *http.Client {
	// Only retryablehttp retries. Two loops would multiply their sends.
	return &http.Client{Transport: &holdfast.Transport{Base: &retryablehttp.RoundTripper{Client: retrying}, Attempts: 1}}
}

// SetKey is for code that calls retryablehttp's own Do. Call it once, before Do.
func SetKey(request *retryablehttp.Request, step string) {
	key := keys.New()
	// With a random key, the next attempt of a protected request or job would repeat the call.
	if execution := holdfast.FromContext(request.Context()); execution != nil {
		key = execution.ChildKey(step)
	}
	request.Header.Set("Idempotency-Key", keys.Quote(key))
}
