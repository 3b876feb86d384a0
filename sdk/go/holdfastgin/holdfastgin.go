// Package holdfastgin mounts a [holdfast.Middleware] in Gin. It is a module of its own, so that only its users depend
// on Gin.
package holdfastgin

import (
	"context"
	"net/http"
	"strings"

	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/running"
)

type contextKey struct{}

// Middleware protects the handlers that follow it. Mount it after recovery, compression and authentication, and before
// middleware that renders c.Errors: an error that is answered outside of it counts as a 500, unless the handler sets a status.
//
// If gin.Recovery follows it, protected requests get a 500, and their handlers do not run.
func Middleware(m *holdfast.Middleware) gin.HandlerFunc { return mounted{m}.handle }

// Context returns the Gin context of a request, for the functions of [holdfast.Options]. It returns nil for a request
// that has not come through [Middleware].
func Context(r *http.Request) *gin.Context {
	c, _ := r.Context().Value(contextKey{}).(*gin.Context)
	return c
}

// mounted gives the handler a name that hasInnerRecovery can find, unlike that of a closure.
type mounted struct{ *holdfast.Middleware }

func (m mounted) handle(c *gin.Context) {
	x := &exchange{c: c, request: c.Request, outer: c.Writer}
	defer x.restore()
	ctx := context.WithValue(c.Request.Context(), contextKey{}, c)
	m.Handler(x).ServeHTTP(c.Writer, c.Request.WithContext(ctx))
	// The middleware returns after a panic only if that was ErrNotNow.
	if x.ending == panicked {
		x.ending = postponed
	}
}

// hasInnerRecovery reports whether Gin's recovery follows the middleware. It can swallow a panic without a trace, and
// what the handler has written before would be stored as a success.
func hasInnerRecovery(c *gin.Context) bool {
	isInner := false
	for _, name := range c.HandlerNames() {
		if isInner && strings.Contains(name, "CustomRecoveryWithWriter") {
			return true
		}
		isInner = isInner || strings.Contains(name, "holdfastgin.mounted")
	}
	return false
}

// refuseChain answers in place of the handlers. It releases the key, so that a retry runs once the order is corrected.
func refuseChain(c *gin.Context) {
	running.Of(c).Advice.Once("protected requests get 500, since their panics would be hidden: "+
		"mount gin.Recovery before holdfastgin.Middleware", "route", c.FullPath())
	holdfast.FromContext(c).SetDisposition(holdfast.Release)
	c.AbortWithStatus(http.StatusInternalServerError)
}

// ending is how the handlers behind the middleware have ended.
type ending int

const (
	skipped ending = iota // The request was replayed or refused.
	panicked
	unanswered // They have added an error, and written nothing.
	answered
	postponed // They have stated ErrNotNow, and the middleware has answered in their place.
)

// recorder is the writer of a protected request.
type recorder interface {
	NoteError(status int)
	AnswerNotNow(err error) bool
}

// exchange is one request. request and outer are those that the middleware has found.
type exchange struct {
	c       *gin.Context
	request *http.Request
	outer   gin.ResponseWriter

	inner    *writer  // Nil if the handlers write to outer.
	recorder recorder // Nil unless the request is protected.
	ending   ending
}

// ServeHTTP runs the rest of the chain.
func (x *exchange) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	c := x.c
	c.Request = r
	if _, isOuter := w.(gin.ResponseWriter); !isOuter {
		x.inner = &writer{ResponseWriter: w, status: x.outer.Status(), size: unwritten, pusher: x.outer.Pusher()}
		c.Writer = x.inner
	}
	if x.recorder, _ = w.(recorder); x.recorder != nil {
		c.Set(running.GinKey, r.Context())
		if hasInnerRecovery(c) {
			refuseChain(c)
		}
	}
	earlierErrors := len(c.Errors)
	x.ending = panicked
	c.Next()
	x.ending = answered
	hasError := x.recorder != nil && len(c.Errors) > earlierErrors
	if hasError && x.recorder.AnswerNotNow(c.Errors.Last().Err) {
		x.ending = postponed
		return
	}
	if hasError {
		x.recorder.NoteError(x.inner.status)
	}
	switch {
	// After HandleContext, handlers write to Gin's own writer.
	case x.inner == nil || x.inner.Written() || x.outer.Written():
	case hasError:
		x.ending = unanswered
	// Without a status, the middleware tells an empty 200 from a handler that has given up.
	case x.inner.hasStatus || x.inner.status != http.StatusOK:
		w.WriteHeader(x.inner.status)
	}
}

// restore leaves the Gin context to outer middleware, once the outcome is recorded.
func (x *exchange) restore() {
	c := x.c
	// The server removes the files of a form only from its own request.
	x.request.MultipartForm = c.Request.MultipartForm
	if x.ending == skipped || x.ending == postponed {
		c.Abort()
	}
	if x.inner == nil {
		return
	}
	c.Writer = x.outer
	if x.recorder != nil {
		c.Request = c.Request.WithContext(afterwards{x.request.Context(), context.WithoutCancel(c.Request.Context())})
	}
	switch {
	case x.outer.Written(), x.ending == postponed:
	// Compression sends the current status while the panic passes, before the recovery can set one.
	case x.ending == panicked && x.recorder != nil:
		x.outer.WriteHeader(http.StatusInternalServerError)
	case x.inner.Written():
		x.outer.WriteHeaderNow()
	case x.ending != answered:
		x.outer.WriteHeader(x.inner.status)
	}
}

// afterwards has the lifetime of the caller's context, and the values of the handler's, which has ended.
type afterwards struct {
	context.Context
	values context.Context
}

func (a afterwards) Value(key any) any { return a.values.Value(key) }
