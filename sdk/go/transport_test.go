package holdfast

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// scriptedBase answers without a network, so the tests run on simulated time. Its last answer repeats.
type scriptedBase struct {
	answers      []any // An error, or a status with header lines.
	keys, bodies []string
}

func (b *scriptedBase) RoundTrip(r *http.Request) (*http.Response, error) {
	answer := b.answers[min(len(b.keys), len(b.answers)-1)]
	b.keys, b.bodies = append(b.keys, r.Header.Get(keyHeader)), append(b.bodies, string(check.Must(io.ReadAll(cmp.Or[io.ReadCloser](r.Body, http.NoBody)))))
	if err, ok := answer.(error); ok {
		return nil, err
	}
	return http.ReadResponse(bufio.NewReader(strings.NewReader(fmt.Sprint("HTTP/1.1 ", answer, "\n\n"))), r)
}

func send(ctx context.Context, transport *Transport, method string, body io.Reader) string {
	response, err := (&http.Client{Transport: transport}).Do(check.Must(http.NewRequestWithContext(ctx, method, "http://127.0.0.1:80/pay?a", body)))
	if failure, ok := errors.AsType[*Error](err); ok {
		return fmt.Sprint("definite: ", failure.Definite)
	}
	defer check.Must(response, err).Body.Close()
	return response.Status
}

func TestTransportRetriesWithTheSameKeyAndBody(t *testing.T) {
	refused := &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
	for _, c := range []struct {
		answers []any
		result  string
		sends   int
		pause   time.Duration
	}{
		{[]any{503, io.EOF, 201}, "201", 3, 0},
		{[]any{500}, "500", 4, 0},
		{[]any{409}, "409", 1, 0},
		{[]any{"409\nRetry-After: 7", 201}, "201", 2, 7 * time.Second},
		{[]any{"429\nRetry-After: 61"}, "429", 1, 0},
		{[]any{"500\nIdempotency-Status: replayed"}, "500", 1, 0},
		{[]any{"500\nStripe-Should-Retry: false"}, "500", 1, 0},
		{[]any{"307\nLocation: /moved", 201}, "201", 2, 0},
		{[]any{refused}, "definite: true", 4, 0},
		{[]any{io.EOF, refused}, "definite: false", 4, 0},
		{[]any{500, refused}, "definite: false", 4, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			t.Log(c)
			base, began := &scriptedBase{answers: c.answers}, time.Now()
			check.Equal(t, send(t.Context(), &Transport{Base: base}, "POST", strings.NewReader("7")), c.result)
			check.Equal(t, time.Since(began).Truncate(time.Second), c.pause)
			check.Equal(t, base.keys, slices.Repeat([]string{keys.Quote(check.Must(keys.FromHeader(base.keys[0])))}, c.sends))
			check.Equal(t, base.bodies, slices.Repeat([]string{"7"}, c.sends))
		})
	}
}

func TestTransportSendsOnceWithoutKeyOrRepeatableBody(t *testing.T) {
	base := &scriptedBase{answers: []any{503}}
	send(t.Context(), &Transport{Base: base}, "PUT", strings.NewReader("1"))
	send(t.Context(), &Transport{Base: base}, "POST", io.MultiReader(strings.NewReader("2")))
	check.Equal(t, []any{base.keys[0], base.bodies}, []any{"", []string{"1", "2"}})
}

func TestTransportStopsWhenItsBudgetIsSpent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		base := &scriptedBase{answers: []any{"503\nRetry-After: 1"}}
		transport := &Transport{Base: base}
		var returned atomic.Int32
		for range 1000 {
			go func() {
				send(t.Context(), transport, "POST", http.NoBody)
				returned.Add(1)
			}()
			synctest.Wait()
		}
		// The full budget of 100, and a fifth of the 999 calls after the first.
		check.Equal(t, 1000-returned.Load(), 299)
	})
}

func TestTransportSendsChildKeys(t *testing.T) {
	base := &scriptedBase{answers: []any{201}}
	ctx := (&Execution{Key: "order-7"}).attach(t.Context())
	for _, ctx := range []context.Context{ctx, WithStep(ctx, "a"), WithStep(WithStep(ctx, "a"), "b")} {
		send(ctx, &Transport{Base: base}, "POST", http.NoBody)
	}
	a := keys.Child("order-7", "a")
	check.Equal(t, base.keys, []string{keys.Quote(keys.Child("order-7", "POST http://127.0.0.1/pay")), keys.Quote(a), keys.Quote(keys.Child(a, "b"))})
}
