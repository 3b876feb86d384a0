package integration

import (
	"context"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// outgoingKey returns a function that calls another service, and returns the key that arrives there.
func outgoingKey(t *testing.T) func(context.Context) string {
	bank := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { io.WriteString(w, r.Header.Get("Idempotency-Key")) }))
	client := &http.Client{Transport: &holdfast.Transport{}}
	return func(ctx context.Context) string {
		response := check.Must(client.Do(request(ctx, bank, "")))
		defer response.Body.Close()
		return string(check.Must(io.ReadAll(response.Body)))
	}
}

func TestAGinContextGivesChildKeys(t *testing.T) {
	call := outgoingKey(t)
	engine := gin.New()
	engine.POST("/", func(c *gin.Context) {
		c.String(200, "%s %v", call(holdfast.WithStep(c, "charge")), keys.IsChild(strings.Trim(call(context.WithoutCancel(c.Copy())), `"`)))
	})
	address := serve(t, protection(store.Client(t), holdfast.Options{}).Handler(http.HandlerFunc(engine.ServeHTTP)))
	check.Equal(t, post(address, "k"), "200 executed "+keys.Quote(keys.Child("k", "charge"))+" true")
}

func TestASecondCallOfOneURLWithAGinContextAsksForAStep(t *testing.T) {
	bank, outgoing := serve(t, holdfast.Response{}), &http.Client{Transport: &holdfast.Transport{}}
	engine := gin.New()
	engine.POST("/", func(c *gin.Context) {
		textOf(outgoing.Do(request(c, bank, "")))
		_, err := outgoing.Do(request(c.Request.Context(), bank, ""))
		c.String(200, "%v", err != nil && strings.Contains(err.Error(), "WithStep"))
	})
	check.Equal(t, post(serve(t, protection(store.Client(t), holdfast.Options{}).Handler(http.HandlerFunc(engine.ServeHTTP))), "k"), "200 executed true")
}

func TestALostExecutionIsLoggedAndARequestWithoutAKeyIsNot(t *testing.T) {
	call := outgoingKey(t)
	charge := func(ctx context.Context) { call(holdfast.WithStep(ctx, "charge")) }
	keyless := serve(t, protection(store.Client(t), holdfast.Options{}).Handler(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		charge(r.Context())
	})))
	for name, c := range map[string]struct {
		work     func(outer context.Context)
		warnings int
	}{
		"the context from before the middleware": {charge, 1},
		"a new context on another goroutine": {func(context.Context) {
			var group sync.WaitGroup
			group.Go(func() { charge(context.Background()) })
			group.Wait()
		}, 1},
		"a request without a key at the same time": {func(context.Context) { post(keyless, "") }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			client, logs := logging(t)
			m := protection(client, holdfast.Options{})
			address := serve(t, http.HandlerFunc(func(w http.ResponseWriter, outer *http.Request) {
				m.Handler(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { c.work(outer.Context()) })).ServeHTTP(w, outer)
			}))
			for range 2 {
				check.Equal(t, post(address, keys.New()), "200 executed")
			}
			check.Equal(t, []int{logs.count("no child key"), logs.count("a random key")}, []int{c.warnings, c.warnings})
		})
	}
}

func TestNotNowOfAnInnerOperationWithAnotherContext(t *testing.T) {
	client := store.Client(t)
	outer, _ := client.Do(t.Context(), job("order"), func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
		inner, err := client.Do(t.Context(), job("mail"), func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
			return holdfast.Response{}, holdfast.ErrNotNow
		})
		return inner.Response, err
	})
	check.Equal(t, outer.Verdict, holdfast.Unknown)
}

func TestAKeyOfALibraryIsLoggedIfARetryMayRun(t *testing.T) {
	bank := serve(t, http.NotFoundHandler())
	for repeatable, want := range map[bool][]int{true: {0, 0, 1, 1}, false: {0, 0, 0, 0}} {
		client, logs := logging(t)
		order := job(keys.New())
		order.Repeatable = repeatable
		check.Must(client.Do(t.Context(), order, func(ctx context.Context, e *holdfast.Execution) (holdfast.Response, error) {
			for i, key := range []string{e.ChildKey("charge"), keys.UUID(e.ChildKey("tip")), keys.New(), keys.New()} {
				check.Must(new(holdfast.Transport).RoundTrip(request(ctx, bank, key))).Body.Close()
				check.Equal(t, logs.count("has a key of its own"), want[i])
			}
			return holdfast.Response{}, nil
		}))
	}
}
