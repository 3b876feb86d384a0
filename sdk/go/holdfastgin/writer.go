package holdfastgin

import (
	"bufio"
	"net"
	"net/http"
)

// What Size returns while the status can still change.
const unwritten = -1

// writer gives a writer of the middleware the methods of a gin.ResponseWriter. In Gin, WriteHeader only notes a status,
// and the last one before the body counts.
type writer struct {
	http.ResponseWriter
	pusher    http.Pusher
	status    int
	hasStatus bool // A handler has set it.
	size      int
}

func (w *writer) Status() int                 { return w.status }
func (w *writer) Size() int                   { return w.size }
func (w *writer) Written() bool               { return w.size != unwritten }
func (w *writer) Pusher() http.Pusher         { return w.pusher }
func (w *writer) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// WriteHeader ignores the -1 with which Gin renders redirects and events.
func (w *writer) WriteHeader(status int) {
	if status > 0 && !w.Written() {
		w.status, w.hasStatus = status, true
		return
	}
	// A status that comes too late may be that of a recovery, and the only sign of a panic.
	if _, isRecorder := w.ResponseWriter.(recorder); isRecorder && status >= http.StatusOK {
		w.ResponseWriter.WriteHeader(status)
	}
}

func (w *writer) WriteHeaderNow() {
	if w.Written() {
		return
	}
	w.ResponseWriter.WriteHeader(w.status)
	w.size = 0
}

func (w *writer) Write(p []byte) (int, error) {
	w.WriteHeaderNow()
	n, err := w.ResponseWriter.Write(p)
	w.size += n
	return n, err
}

func (w *writer) WriteString(text string) (int, error) { return w.Write([]byte(text)) }

func (w *writer) Flush() {
	w.WriteHeaderNow()
	http.NewResponseController(w.ResponseWriter).Flush()
}

func (w *writer) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	w.size = max(w.size, 0)
	return http.NewResponseController(w.ResponseWriter).Hijack()
}

// CloseNotify is a method of all writers of the middleware.
func (w *writer) CloseNotify() <-chan bool {
	return w.ResponseWriter.(interface{ CloseNotify() <-chan bool }).CloseNotify()
}
