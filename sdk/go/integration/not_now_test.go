package integration

import (
	"context"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

const notNowAnswer = "503 released the request was not executed: retry later with the same key"

func TestAHandlerThatStatesItsEndingAndFailsIsObeyed(t *testing.T) {
	client := store.Client(t)
	tooEarly := fmt.Errorf("the order is unknown: %w", holdfast.ErrNotNow)
	stateAndPanic := func(d holdfast.Disposition) gin.HandlerFunc {
		return func(c *gin.Context) {
			holdfast.FromContext(c).SetDisposition(d)
			panic("bug")
		}
	}
	innerNotNow := func(ctx context.Context) error {
		_, err := client.Do(ctx, job(keys.New()), func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
			return holdfast.Response{}, tooEarly
		})
		return err
	}
	const runs = "201 executed flagged: false"
	for name, test := range map[string]struct {
		fail         gin.HandlerFunc
		first, retry string
	}{
		"panic":                {func(*gin.Context) { panic(tooEarly) }, notNowAnswer, runs},
		"panic after a status": {func(c *gin.Context) { c.String(201, "paid"); panic(tooEarly) }, notNowAnswer, runs},
		"error":                {func(c *gin.Context) { c.Abort(); c.Error(tooEarly) }, notNowAnswer, runs},
		"error with a status":  {func(c *gin.Context) { c.AbortWithError(500, tooEarly) }, notNowAnswer, runs},
		"inner job":            {func(c *gin.Context) { panic(innerNotNow(c)) }, "500", "409 in-progress"},
		"released":             {stateAndPanic(holdfast.Release), "500 released", runs},
		"stored":               {stateAndPanic(holdfast.Store), "500 executed", "500 replayed handler-failed"},
	} {
		t.Run(name, func(t *testing.T) {
			engine := gin.Default()
			engine.Use(gzip.Gzip(gzip.BestSpeed), inGin(client, hooks(signedEvents))).POST("/hooks", func(c *gin.Context) {
				if holdfast.FromContext(c).Number == 1 {
					test.fail(c)
				}
			}, func(c *gin.Context) { c.String(201, "flagged: %v", holdfast.FromContext(c).PossibleDuplicate) })
			address, id := serve(t, engine), keys.New()
			check.Equal(t, []string{sendEvent(address, id), sendEvent(address, id)}, []string{test.first, test.retry})
		})
	}
}

func TestNotNowInvitesARetry(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{})
	address := serve(t, m.Handler(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(holdfast.ErrNotNow) })))
	conn := serveCharges(t, m, func(context.Context, any) (any, error) { return nil, holdfast.ErrNotNow })
	for range 2 {
		response := check.Must(http.DefaultClient.Do(request(t.Context(), address, "a")))
		response.Body.Close()
		check.Equal(t, []string{response.Status, response.Header.Get("Retry-After")}, []string{"503 Service Unavailable", "1"})
		check.Equal(t, invoke(t.Context(), conn, "Charge", "b", ""), "Unavailable [released] the request was not executed: retry later with the same key")
	}
}

func TestAJobThatReleasesItsKeyAndPanicsRunsAgain(t *testing.T) {
	client, op := store.Client(t), job("k")
	op.Lease = time.Hour
	func() {
		defer func() { check.Equal(t, recover(), any("bug")) }()
		client.Do(t.Context(), op, func(_ context.Context, e *holdfast.Execution) (holdfast.Response, error) {
			e.SetDisposition(holdfast.Release)
			panic("bug")
		})
	}()
	check.Equal(t, check.Must(client.Lookup(t.Context(), "", "k")).State, pb.KeyState_KEY_STATE_RELEASED)
}
