package holdfast

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// upload is a request body that can still break while the handler runs, because only its compared part was
// buffered. A nil upload stands for a body that has arrived whole.
type upload struct {
	io.ReadCloser
	caller  context.Context
	failure atomic.Pointer[error]

	mu     sync.Mutex
	hash   hash.Hash // Of what was read. Nil if the request is only observed.
	unread int64     // Of the declared length. A JSON decoder stops before it sees io.EOF.
	sawEOF bool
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

// hashUpload is watchUpload for a request whose retries are compared with all of it.
func hashUpload(r *http.Request) *upload {
	u := watchUpload(r)
	u.hash, u.unread = sha256.New(), r.ContentLength
	return u
}

// digest returns that of the whole body, or "" if the body was not read to its end.
func (u *upload) digest() string {
	if u == nil {
		return ""
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.sawEOF && u.unread != 0 {
		return ""
	}
	return fmt.Sprintf("%x", u.hash.Sum(nil))
}

// compareUpload reads the whole body of a retry, and refuses it unless it has the digest of the first request.
func (x *exchange) compareUpload(w http.ResponseWriter, r *http.Request, stored string) *Refusal {
	var mu sync.Mutex
	isOver := false
	// The writer must not be used after the handler has returned.
	end := func(then func()) {
		mu.Lock()
		defer mu.Unlock()
		if !isOver {
			isOver = true
			then()
		}
	}
	interrupt := func() { http.NewResponseController(w).SetReadDeadline(time.Unix(1, 0)) }
	defer time.AfterFunc(x.WorkLimit, func() { end(interrupt) }).Stop()
	defer end(func() {})
	digest := sha256.New()
	var err error
	for deadline := time.Now().Add(x.WorkLimit); err == nil && time.Now().Before(deadline); {
		_, err = io.CopyN(digest, r.Body, 32<<10)
	}
	switch {
	case err != io.EOF:
		return unreadable
	case fmt.Sprintf("%x", digest.Sum(nil)) != stored:
		return keyReused()
	default:
		return nil
	}
}

func (u *upload) Read(p []byte) (int, error) {
	n, err := u.ReadCloser.Read(p)
	if err != nil && err != io.EOF && !errors.Is(err, http.ErrBodyReadAfterClose) {
		u.failure.CompareAndSwap(nil, new(err))
	}
	if u.hash != nil {
		u.mu.Lock()
		defer u.mu.Unlock()
		u.hash.Write(p[:n])
		u.unread, u.sawEOF = u.unread-int64(n), u.sawEOF || err == io.EOF
	}
	return n, err
}

// uploadState is what a handler has met in the body of its request.
type uploadState int

const (
	uploadIntact uploadState = iota
	uploadFailed             // Reading has failed, perhaps at a size limit of a framework.
	uploadCut                // The connection has failed.
)

func (u *upload) state() uploadState {
	if u == nil || u.failure.Load() == nil {
		return uploadIntact
	}
	err := *u.failure.Load()
	// A limit of the application is no break: every retry would meet it too.
	if _, isLimit := errors.AsType[*http.MaxBytesError](err); isLimit {
		return uploadIntact
	}
	if _, isOfNetwork := errors.AsType[net.Error](err); isOfNetwork || errors.Is(err, io.ErrUnexpectedEOF) || u.caller.Err() != nil {
		return uploadCut
	}
	return uploadFailed
}

// addTo withholds the response to a body that was cut, unless its handler has chosen to store it. Many handlers answer
// any error as if it were a size limit, and the retry with the whole body must not get that.
func (s uploadState) addTo(facts *pb.EndRequest, chosen Disposition) {
	if s != uploadIntact {
		facts.Interruption = cmp.Or(facts.Interruption, pb.Interruption_INTERRUPTION_UPLOAD)
	}
	if s == uploadCut && chosen != Store {
		facts.Response = nil
	}
}
