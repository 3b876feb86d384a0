package integration

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/go-chi/chi/v5"
	echo4 "github.com/labstack/echo/v4"
	"github.com/labstack/echo/v5"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/check"
)

// outerWriter stands for the writer of middleware that logs or measures.
type outerWriter struct{ http.ResponseWriter }

func (w outerWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func TestRouters(t *testing.T) {
	var charges atomic.Int32
	charge := func(r *http.Request) string { return fmt.Sprint(holdfast.FromContext(r.Context()).Key, charges.Add(1)) }
	echoWith := func(used ...echo.MiddlewareFunc) http.Handler {
		e := echo.New()
		e.Use(used...)
		e.POST("/pay/:id", func(c *echo.Context) error { return c.String(201, charge(c.Request())) })
		e.POST("/fail", func(*echo.Context) error { return echo.ErrBadGateway })
		return e
	}
	renderErrors := func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c *echo.Context) error {
			if err := next(c); err != nil {
				c.Echo().HTTPErrorHandler(c, err)
			}
			return nil
		}
	}
	echo4With := func(used ...echo4.MiddlewareFunc) http.Handler {
		e := echo4.New()
		e.Use(used...)
		e.POST("/pay/:id", func(c echo4.Context) error { return c.String(201, charge(c.Request())) })
		e.POST("/fail", func(echo4.Context) error { return echo4.ErrBadGateway })
		return e
	}
	renderErrors4 := func(next echo4.HandlerFunc) echo4.HandlerFunc {
		return func(c echo4.Context) error {
			if err := next(c); err != nil {
				c.Error(err)
			}
			return nil
		}
	}
	for name, mount := range map[string]func(*holdfast.Middleware) http.Handler{
		"chi": func(m *holdfast.Middleware) http.Handler {
			router := chi.NewRouter()
			router.Use(m.Handler)
			router.Post("/pay/{id}", func(w http.ResponseWriter, r *http.Request) { http.Error(w, charge(r), http.StatusCreated) })
			router.Post("/fail", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(502) })
			return router
		},
		"gin": func(m *holdfast.Middleware) http.Handler {
			outer, engine := gin.New(), gin.New()
			engine.POST("/pay/:id", func(c *gin.Context) {
				c.Status(201)
				c.Stream(func(w io.Writer) bool { return check.Must(io.WriteString(w, charge(c.Request))) == 0 })
			})
			engine.POST("/fail", func(c *gin.Context) { c.Status(502) })
			outer.Any("/*path", gin.WrapH(m.Handler(http.HandlerFunc(engine.ServeHTTP))))
			return outer
		},
		"around echo": func(m *holdfast.Middleware) http.Handler { return m.Handler(echoWith()) },
		"echo": func(m *holdfast.Middleware) http.Handler {
			return echoWith(echo.WrapMiddleware(m.Handler), renderErrors)
		},
		"echo with late errors": func(m *holdfast.Middleware) http.Handler { return echoWith(echo.WrapMiddleware(m.Handler)) },
		"echo with late errors behind a writer": func(m *holdfast.Middleware) http.Handler {
			return echoWith(echo.WrapMiddleware(func(next http.Handler) http.Handler {
				return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { m.Handler(next).ServeHTTP(outerWriter{w}, r) })
			}))
		},
		"around echo 4": func(m *holdfast.Middleware) http.Handler { return m.Handler(echo4With()) },
		"echo 4": func(m *holdfast.Middleware) http.Handler {
			return echo4With(echo4.WrapMiddleware(m.Handler), renderErrors4)
		},
		"echo 4 with late errors": func(m *holdfast.Middleware) http.Handler { return echo4With(echo4.WrapMiddleware(m.Handler)) },
		"echo 4 with late errors behind a writer": func(m *holdfast.Middleware) http.Handler {
			return echo4With(echo4.WrapMiddleware(func(next http.Handler) http.Handler {
				return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { m.Handler(next).ServeHTTP(outerWriter{w}, r) })
			}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			charges.Store(0)
			address := serve(t, mount(protection(store.Client(t), holdfast.Options{StreamAfter: time.Hour})))
			check.Equal(t, post(address+"/pay/1", "k"), "201 executed k1")
			check.Equal(t, post(address+"/pay/1", "k"), "201 replayed k1")
			check.Equal(t, post(address+"/pay/2", "k"), "409 key-reused")
			for _, verdict := range []string{"executed", "replayed"} {
				check.Equal(t, strings.Fields(post(address+"/fail", "f"))[:2], []string{"502", verdict})
			}
		})
	}
}

func TestHeadersOfOuterMiddlewareAreNotReplayed(t *testing.T) {
	handler := protection(store.Client(t), holdfast.Options{}).Handler(holdfast.Response{Status: 201})
	for origin, verdict := range []string{"executed", "replayed"} {
		w := httptest.NewRecorder()
		w.Header().Set("Access-Control-Allow-Origin", fmt.Sprint(origin))
		handler.ServeHTTP(w, request(t.Context(), "/", "k"))
		check.Equal(t, w.Header().Get("Idempotency-Status"), verdict)
		check.Equal(t, w.Header().Values("Access-Control-Allow-Origin"), []string{fmt.Sprint(origin)})
	}
}

func TestHowAHandlerEnds(t *testing.T) {
	for name, c := range map[string]struct {
		handler func(http.ResponseWriter)
		verdict holdfast.Verdict
		retry   string
	}{
		"a panic after an unflushed response": {func(w http.ResponseWriter) {
			w.WriteHeader(201)
			panic("the commit failed")
		}, "died", "409 in-progress"},
		"a body below its length":    {func(w http.ResponseWriter) { w.Header().Set("Content-Length", "9") }, "unknown", "409 outcome-unknown"},
		"a panic without a response": {func(http.ResponseWriter) { panic("bug") }, "executed", "500 replayed handler-failed"},
		"a panic within a stream": {func(w http.ResponseWriter) {
			w.Header().Set("Content-Type", "text/event-stream")
			io.WriteString(w, "data: booking\n\n")
			panic("nothing is booked")
		}, "died", "409 outcome-unknown"},
		"a panic within a long body": {func(w http.ResponseWriter) {
			w.Write(make([]byte, 1<<20))
			panic("nothing is booked")
		}, "died", "409 outcome-unknown"},
		"a hijacked connection": {func(w http.ResponseWriter) {
			conn, _, err := w.(http.Hijacker).Hijack()
			check.Must(conn, err).Close()
		}, "unknown", "409 in-progress"},
	} {
		t.Run(name, func(t *testing.T) {
			events := make(chan holdfast.Event, 2)
			m := protection(store.Client(t), holdfast.Options{Wait: -1, OnVerdict: func(e holdfast.Event) { events <- e }})
			address := serve(t, m.Handler(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { c.handler(w) })))
			check.Equal(t, observe(http.DefaultClient, address, "k").Broken, true)
			check.Equal(t, check.Receive(t, events).Verdict, c.verdict)
			check.Equal(t, post(address, "k"), c.retry)
		})
	}
}

func TestAHandlerThatWorksOnAfterAFlush(t *testing.T) {
	for _, c := range []struct {
		status int
		length string
		retry  string
	}{{201, "4", "201 replayed paid"}, {201, "", "409 in-progress"}, {503, "4", "503 replayed paid"}} {
		// The handler ends only if the end of its caller reaches it: after the record, or after the work limit.
		options := holdfast.Options{Wait: -1, StreamAfter: time.Millisecond}
		if c.length == "" {
			options.WorkLimit = time.Millisecond
		}
		ended := make(chan error, 1)
		address := serve(t, protection(store.Client(t), options).Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			holdfast.Response{Status: c.status, Header: http.Header{"Content-Length": strings.Fields(c.length)}, Body: []byte("paid")}.ServeHTTP(w, r)
			w.(http.Flusher).Flush()
			<-r.Context().Done()
			ended <- r.Context().Err()
		})))
		first := request(t.Context(), address, "k")
		first.Close = true
		response := check.Must(http.DefaultClient.Do(first))
		check.Equal(t, post(address, "k"), c.retry)
		response.Body.Close()
		check.Equal(t, check.Receive(t, ended), context.Canceled)
	}
}

func TestRequestsAboveTheLimitAreRefused(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{MaxProtected: 1})
	address := serve(t, m.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, post("http://"+r.Host, "inner"))
	})))
	check.Equal(t, post(address, "a"), "200 executed 503 gateway-overloaded")
	check.Equal(t, post(address, "b"), "200 executed 503 gateway-overloaded")
}

func TestARetriedRequestChargesAnotherServiceOnce(t *testing.T) {
	m, outgoing := protection(store.Client(t), holdfast.Options{Repeatable: true}), &http.Client{Transport: &holdfast.Transport{}}
	var charges atomic.Int32
	bank := serve(t, m.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		check.Must(holdfast.ParseFencingToken(r.Header.Get("Holdfast-Fencing-Token")))
		fmt.Fprint(w, charges.Add(1))
	})))
	shop := serve(t, m.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		charged := check.Must(outgoing.Do(request(holdfast.WithStep(r.Context(), "charge"), bank, "")))
		defer charged.Body.Close()
		if holdfast.FromContext(r.Context()).Number < 3 {
			w.WriteHeader(500)
		}
		io.Copy(w, charged.Body)
	})))
	response := check.Must(outgoing.Post(shop, "text/plain", strings.NewReader("7")))
	defer response.Body.Close()
	check.Equal(t, []any{response.StatusCode, string(check.Must(io.ReadAll(response.Body)))}, []any{200, "1"})
}

func TestTrafficReachesTheInventoryAndCloseLeavesNoGoroutine(t *testing.T) {
	client := store.Client(t)
	address := serve(t, protection(client, holdfast.Options{}).Handler(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		json.NewDecoder(r.Body).Decode(new(any))
	})))
	for _, key := range []string{"k", "k", "a b", "", ""} {
		post(address+"/pay", key)
	}
	check.OK(t, client.Close())
	var inventory struct {
		Tables map[string]struct{ Rows []map[string]any }
	}
	check.OK(t, json.Unmarshal([]byte(output(program("governance", "inventory", "--output", "json", "--address", "http://"+store.Address))), &inventory))
	shown := func(table, columns string) (rows []string) {
		for _, row := range inventory.Tables[table].Rows {
			if row["tenant"] == client.Tenant() {
				rows = append(rows, os.Expand(columns, func(name string) string { return fmt.Sprint(row[name]) }))
			}
		}
		return slices.Sorted(slices.Values(rows))
	}
	check.Equal(t, shown("endpoints", "$endpoint $with_key $without_key $repeated_without_key"), []string{"POST /pay 3 2 1"})
	check.Equal(t, shown("verdicts", "$verdict $requests"), []string{"executed 1", "key-invalid 1", "no-key 2", "replayed 1"})
	check.Equal(t, shown("clients", "$client_version $requests $retries"), []string{"Go-http-client/1.1 5 2"})

	// This covers the clients of all earlier tests too.
	ours, stacks := regexp.MustCompile(`holdfast\.invalid/holdfast(\.|/internal/(rpc|traffic))|golang.org/grpc`), make([]byte, 1<<20)
	check.Eventually(t, func() bool { return !ours.Match(stacks[:runtime.Stack(stacks, true)]) })
}
