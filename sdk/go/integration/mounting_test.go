package integration

import (
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/go-chi/chi/v5"
	echo4 "github.com/labstack/echo/v4"
	middleware4 "github.com/labstack/echo/v4/middleware"
	"github.com/labstack/echo/v5"
	"github.com/labstack/echo/v5/middleware"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

func TestOfNestedMiddlewareTheFirstApplies(t *testing.T) {
	client, logs := logging(t)
	outer := protection(client, holdfast.Options{Wait: -1})
	scoped := protection(client, holdfast.Options{Scope: func(*http.Request) string { return "ann" }})
	named := protection(client, holdfast.Options{Wait: -1, Endpoint: func(*http.Request) string { return "POST /held" }})
	router := chi.NewRouter()
	router.Use(outer.Handler)
	router.With(outer.Handler, scoped.Handler, named.Handler).Handle("/pay", holdfast.Response{Status: 201})
	router.Post("/batch", func(w http.ResponseWriter, r *http.Request) {
		outer.Handler(holdfast.Response{}).ServeHTTP(w, request(r.Context(), "/other", "b"))
	})
	address := serve(t, router)
	check.Equal(t, post(address+"/pay", "k"), "201 executed")
	check.Equal(t, post(address+"/pay", "k"), "201 replayed")
	check.Equal(t, logs.count("the policy of this endpoint does not apply"), 1)
	check.Equal(t, post(address+"/batch", "b"), "409 executed key-reused")
}

func TestOnlyCookiesThatAReplayLacksAreLogged(t *testing.T) {
	client, logs := logging(t)
	m := protection(client, holdfast.Options{})
	for warnings, own := range []http.Header{nil, {"Set-Cookie": {"session=secret"}}} {
		address := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Add("Set-Cookie", "outer=1")
			m.Handler(holdfast.Response{Header: own}).ServeHTTP(w, r)
		}))
		check.Equal(t, post(address, keys.New()), "200 executed")
		check.Equal(t, []int{logs.count("set-cookie"), logs.count("secret")}, []int{warnings, 0})
	}
}

func deliver(t *testing.T, address, secret string) string {
	mac := hmac.New(sha256.New, []byte(secret))
	check.Must(io.Copy(mac, request(t.Context(), address, "").Body))
	r := request(t.Context(), address, "")
	r.Header.Set("X-GitHub-Delivery", "event")
	r.Header.Set("X-Hub-Signature-256", fmt.Sprintf("sha256=%x", mac.Sum(nil)))
	return send(r)
}

func TestReceiversInASubrouterOfChi(t *testing.T) {
	client, logs := logging(t)
	m := protection(client, holdfast.Options{
		Key: holdfast.GitHubWebhook("s"), Endpoint: func(r *http.Request) string { return r.Method + " " + r.Pattern },
	})
	routes := func(router chi.Router) {
		router.Use(m.Handler)
		router.Handle("/billing", holdfast.Response{})
		router.Handle("/mail", holdfast.Response{})
	}
	router := chi.NewRouter()
	router.Route("/group", func(sub chi.Router) { sub.Group(routes) })
	router.Route("/use", routes)
	address := serve(t, router)
	check.Equal(t, deliver(t, address+"/group/billing", "s"), "200 executed")
	check.Equal(t, deliver(t, address+"/group/mail", "s"), "200 executed")
	check.Equal(t, logs.count("WARN"), 0)

	check.Equal(t, deliver(t, address+"/use/billing", "s"), "200 executed")
	check.Equal(t, logs.count("named by a wildcard"), 1)
	check.Equal(t, deliver(t, address+"/use/mail", "s"), "200 replayed")
}

func TestASignedWebhookNeedsAnEndpointName(t *testing.T) {
	_, err := holdfast.NewMiddleware(store.Client(t), holdfast.Options{Key: holdfast.GitHubWebhook("s")})
	check.Equal(t, strings.Contains(fmt.Sprint(err), "keeps its present name"), true)
}

func TestAnEventThatBelongsToNoHostNameIsReplayed(t *testing.T) {
	client := store.Client(t)
	released := holdfast.Operation{Key: check.Must(keys.Scoped("POST /", "github:event")), Request: make(holdfast.Digest, sha256.Size)}
	check.Must(client.Do(t.Context(), released, respond("earlier")))
	m := protection(client, holdfast.Options{Key: holdfast.GitHubWebhook("s"), Endpoint: func(*http.Request) string { return "POST /" }})
	check.Equal(t, deliver(t, serve(t, m.Handler(holdfast.Response{})), "s"), "200 replayed earlier")
}

func TestAResponsePastTheMiddlewareIsNotStoredAsAnEmptySuccess(t *testing.T) {
	client, logs := logging(t)
	m := protection(client, holdfast.Options{})
	engine := gin.New()
	engine.Use(func(c *gin.Context) {
		m.Handler(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { c.Next() })).ServeHTTP(c.Writer, c.Request)
		c.Abort()
	})
	engine.POST("/fail", func(c *gin.Context) { c.String(502, "down") })
	engine.POST("/pay", func(c *gin.Context) { c.String(201, "paid") })
	address := serve(t, engine)
	for _, c := range [][2]string{{"fail", "502 down"}, {"fail", "409 replay-unavailable"}, {"pay", "201 paid"}, {"pay", "409 replay-unavailable"}} {
		check.Equal(t, post(address+"/"+c[0], c[0]), c[1])
	}
	check.Equal(t, logs.count("past the middleware"), 1)
}

func TestEchoSendsNoSuccessThatIsNotStored(t *testing.T) {
	// What the handlers need of the contexts of both versions.
	type echoContext interface {
		Request() *http.Request
		String(int, string) error
	}
	handle := func(c echoContext, header http.Header, notFound, tooManyRequests error) error {
		execution := holdfast.FromContext(c.Request().Context())
		switch {
		case execution.Key == "panics":
			defer panic("the commit failed")
		case execution.Key == "silent":
			return nil
		case execution.Key == "fails":
			return io.EOF
		case execution.Key == "missing":
			return notFound
		case execution.Number == 1:
			header.Set("Retry-After", "1")
			return tooManyRequests
		}
		return c.String(201, fmt.Sprint("flagged: ", execution.PossibleDuplicate))
	}
	for name, mount := range map[string]func(*holdfast.Middleware) http.Handler{
		"echo 4": func(m *holdfast.Middleware) http.Handler {
			e := echo4.New()
			e.Logger.SetOutput(io.Discard)
			e.Use(middleware4.Recover(), echo4.WrapMiddleware(m.Handler))
			e.POST("/", func(c echo4.Context) error {
				return handle(c, c.Response().Header(), echo4.ErrNotFound, echo4.ErrTooManyRequests)
			})
			return e
		},
		"echo 5": func(m *holdfast.Middleware) http.Handler {
			e := echo.New()
			e.Logger = slog.New(slog.DiscardHandler)
			e.Use(middleware.Recover(), echo.WrapMiddleware(m.Handler))
			e.POST("/", func(c *echo.Context) error {
				return handle(c, c.Response().Header(), echo.ErrNotFound, echo.ErrTooManyRequests)
			})
			return e
		},
	} {
		t.Run(name, func(t *testing.T) {
			address := serve(t, mount(protection(store.Client(t), holdfast.Options{Lease: time.Hour, Wait: 2 * time.Second})))
			for key, wants := range map[string][]string{
				"panics":  {"500", "409 in-progress"},
				"silent":  {"200 unknown", "500 replayed handler-failed"},
				"fails":   {`500 executed {"message":"Internal Server Error"}`, "500 replayed handler-failed"},
				"missing": {`404 executed {"message":"Not Found"}`, "404 replayed handler-failed"},
				"limited": {`429 released {"message":"Too Many Requests"}`, "201 executed flagged: false"},
			} {
				check.Equal(t, []string{post(address, key), post(address, key)}, wants)
			}
		})
	}
}

func TestAConsumedChunkedBodyIsLogged(t *testing.T) {
	client, logs := logging(t)
	protected := protection(client, holdfast.Options{}).Handler(holdfast.Response{})
	r := request(t.Context(), serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		protected.ServeHTTP(w, r)
	})), "k")
	r.ContentLength = -1
	check.Equal(t, send(r), "200 executed")
	check.Equal(t, logs.count("of unknown length is empty"), 1)
}

func TestACorrelationIDMayHaveAnyBytes(t *testing.T) {
	address := serve(t, protection(store.Client(t), holdfast.Options{}).Handler(holdfast.Response{Status: 201}))
	r := request(t.Context(), address, "k")
	r.Header.Set("X-Request-Id", "\xff"+strings.Repeat("ä", 100))
	check.Equal(t, send(r), "201 executed")
}
