package holdfast

import (
	"bufio"
	"context"
	"net"
	"net/http"
	"reflect"
	"strings"
)

// wrapper is what the writers of the middleware share.
type wrapper struct {
	http.ResponseWriter
	ctx context.Context // That of the handler.
}

// Unwrap lets an [http.ResponseController] set deadlines.
func (w wrapper) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// CloseNotify is for Gin, whose streams panic without it.
func (w wrapper) CloseNotify() <-chan bool {
	closed := make(chan bool, 1)
	context.AfterFunc(w.ctx, func() { closed <- true })
	return closed
}

func (w wrapper) controller() *http.ResponseController {
	return http.NewResponseController(w.ResponseWriter)
}

// isInsideEcho reports whether the middleware was mounted with echo.WrapMiddleware. Echo answers the error of a handler
// only after all middleware has returned, so there a handler that writes nothing has not answered 200.
func (w wrapper) isInsideEcho() bool {
	for outer := w.ResponseWriter; outer != nil; {
		if isFrom(outer, "github.com/labstack/echo") {
			return true
		}
		wrapping, ok := outer.(interface{ Unwrap() http.ResponseWriter })
		if !ok {
			break
		}
		outer = wrapping.Unwrap()
	}
	return false
}

// progress is what the writer of a framework such as Gin says about its response.
type progress struct {
	status  int
	written bool
}

// outerProgress returns the zero value if the outer writer says nothing.
func (w wrapper) outerProgress() progress {
	outer, ok := w.ResponseWriter.(interface {
		Status() int
		Written() bool
	})
	if !ok {
		return progress{}
	}
	return progress{outer.Status(), outer.Written()}
}

// isFrom reports whether value points to a type of a module, without a dependency on that.
func isFrom(value any, module string) bool {
	t := reflect.TypeOf(value)
	return t != nil && t.Kind() == reflect.Pointer && strings.HasPrefix(t.Elem().PkgPath(), module)
}

// statusWriter passes a response on as it comes, and notes its status.
type statusWriter struct {
	wrapper
	status       int
	beforeHeader func() // Optional.
}

func (w *statusWriter) WriteHeader(status int) {
	if !isInformational(status) {
		w.begin(status)
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *statusWriter) Write(p []byte) (int, error) {
	w.begin(http.StatusOK)
	return w.ResponseWriter.Write(p)
}

func (w *statusWriter) Flush() { w.FlushError() }

func (w *statusWriter) FlushError() error {
	w.begin(http.StatusOK)
	return w.controller().Flush()
}

func (w *statusWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) { return w.controller().Hijack() }

func (w *statusWriter) begin(status int) {
	if w.status == 0 {
		if w.status = status; w.beforeHeader != nil {
			w.beforeHeader()
		}
	}
}

func isInformational(status int) bool {
	return status/100 == 1 && status != http.StatusSwitchingProtocols
}
