// Package holdfastv1 has the messages of the store's API. They are documented in proto/holdfast/v1, and written from
// there by `sdk/go/check generate`.
package holdfastv1
