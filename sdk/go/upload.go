package holdfast

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"sync/atomic"
)

// upload is a request body that can still break while the handler runs, because only its compared part was
// buffered. A nil upload stands for a body that has arrived whole.
type upload struct {
	io.ReadCloser
	caller  context.Context
	failure atomic.Pointer[error]
}

// watchUpload replaces the body of r. It needs the caller's own context in r.
func watchUpload(r *http.Request) *upload {
	if !hasBody(r) {
		return nil
	}
	u := &upload{ReadCloser: r.Body, caller: r.Context()}
	r.Body = u
	return u
}

func (u *upload) Read(p []byte) (int, error) {
	n, err := u.ReadCloser.Read(p)
	if err != nil && err != io.EOF && !errors.Is(err, http.ErrBodyReadAfterClose) {
		u.failure.CompareAndSwap(nil, new(err))
	}
	return n, err
}

// brokeBefore is called when a response with this status begins. A limit of the application is no break: every retry
// would meet it too.
func (u *upload) brokeBefore(status int) bool {
	if u == nil || u.failure.Load() == nil {
		return false
	}
	err := *u.failure.Load()
	if _, isLimit := errors.AsType[*http.MaxBytesError](err); isLimit {
		return false
	}
	// The limits of frameworks have errors of their own. But many handlers answer 413 whatever the error is.
	_, isOfNetwork := errors.AsType[net.Error](err)
	return status != http.StatusRequestEntityTooLarge || isOfNetwork || errors.Is(err, io.ErrUnexpectedEOF) || u.caller.Err() != nil
}
