package integration

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/holdfastgin"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

type userKey struct{}

// inGin has a lease for which no retry can wait.
func inGin(client *holdfast.Client, options holdfast.Options) gin.HandlerFunc {
	options.Lease = time.Hour
	return holdfastgin.Middleware(protection(client, options))
}

func renderGinErrors(c *gin.Context) {
	if c.Next(); len(c.Errors) > 0 {
		c.String(502, "failed")
	}
}

func TestAFailureInGinIsNeitherRepeatedNorSentAsASuccess(t *testing.T) {
	protect := inGin(store.Client(t), holdfast.Options{Wait: 500 * time.Millisecond})
	compress := gzip.Gzip(gzip.BestSpeed)
	panics := func(*gin.Context) { panic("bug") }
	panicsLate := func(c *gin.Context) {
		c.String(201, "paid")
		panic("the commit failed")
	}
	addsError := func(c *gin.Context) {
		c.Status(201)
		c.Error(io.EOF)
	}
	refuses := func(c *gin.Context) {
		c.Status(401)
		c.Error(io.EOF)
	}
	for name, test := range map[string]struct {
		chain        gin.HandlersChain
		fail         gin.HandlerFunc
		first, retry string
	}{
		"after the response":    {gin.HandlersChain{protect}, panicsLate, "500", "409 in-progress"},
		"under gzip":            {gin.HandlersChain{compress, protect}, panics, "500 executed", "500 replayed handler-failed"},
		"late under gzip":       {gin.HandlersChain{compress, protect}, panicsLate, "500", "409 in-progress"},
		"with gzip inside":      {gin.HandlersChain{protect, compress}, panics, "500", "409 in-progress"},
		"mounted twice":         {gin.HandlersChain{protect, protect}, panicsLate, "500", "409 in-progress"},
		"error rendered late":   {gin.HandlersChain{renderGinErrors, protect}, addsError, "502 executed failed", "500 replayed handler-failed"},
		"error rendered inside": {gin.HandlersChain{protect, renderGinErrors}, addsError, "502 executed failed", "502 replayed failed"},
		"error with a status":   {gin.HandlersChain{renderGinErrors, protect}, refuses, "502 released failed", "201 executed flagged: false"},
	} {
		t.Run(name, func(t *testing.T) {
			engine := gin.Default()
			engine.Use(test.chain...).POST("/", func(c *gin.Context) {
				if e := holdfast.FromContext(c); e.Number == 1 {
					test.fail(c)
				} else {
					c.String(201, "flagged: %v", e.PossibleDuplicate)
				}
			})
			address := serve(t, engine)
			key := keys.New()
			check.Equal(t, []string{post(address, key), post(address, key)}, []string{test.first, test.retry})
		})
	}
}

func TestGinBehavesTheSameWithAndWithoutTheMiddleware(t *testing.T) {
	handlers := map[string]gin.HandlerFunc{
		"json":     func(c *gin.Context) { c.JSON(201, gin.H{"a": 1}) },
		"status":   func(c *gin.Context) { c.Status(202) },
		"redirect": func(c *gin.Context) { c.Redirect(303, "/json") },
		"abort":    func(c *gin.Context) { c.AbortWithStatus(403) },
		"bind":     func(c *gin.Context) { c.BindJSON(new(int)) },
		"error":    func(c *gin.Context) { c.Error(io.EOF) },
		"event":    func(c *gin.Context) { c.SSEvent("paid", 1) },
		"stream": func(c *gin.Context) {
			c.Stream(func(w io.Writer) bool { return check.Must(io.WriteString(w, "a")) == 0 })
		},
		"value": func(c *gin.Context) {
			c.Request = c.Request.WithContext(context.WithValue(c.Request.Context(), userKey{}, 7))
		},
		"no route":  nil,
		"forwarded": nil,
	}
	for name, handler := range behaviours {
		handlers[name] = gin.WrapF(handler)
	}
	start := func(used ...gin.HandlerFunc) func(string) []any {
		seen := make(chan string, 1)
		engine := gin.New()
		engine.Use(func(c *gin.Context) {
			isFirst := c.Request.Method == "POST" && c.Request.URL.EscapedPath() == c.Request.RequestURI
			if c.Next(); isFirst {
				ctx := c.Request.Context()
				seen <- fmt.Sprint(c.Writer.Status(), c.Writer.Size(), ctx.Value(userKey{}), c.FullPath() == "/value" && ctx.Err() != nil)
			}
		}, gin.Recovery(), renderGinErrors).Use(used...)
		for name, handler := range handlers {
			if handler != nil {
				engine.POST(name, handler)
			}
		}
		engine.POST("forwarded", func(c *gin.Context) {
			c.Request.URL.Path = "/json"
			engine.HandleContext(c)
		})
		address := serve(t, engine)
		return func(name string) []any {
			got := observe(http.DefaultClient, address+"/"+name, keys.New())
			got.Verdict = ""
			return []any{got, check.Receive(t, seen)}
		}
	}
	bare := start()
	for _, stage := range []holdfast.Stage{holdfast.StageStrict, holdfast.StageObserve, holdfast.StageOff} {
		wrapped := start(inGin(store.Client(t), holdfast.Options{Stage: stage}))
		for name := range handlers {
			t.Run(fmt.Sprint(name, " ", stage), func(t *testing.T) { check.Equal(t, wrapped(name), bare(name)) })
		}
	}
}

func TestGinScopesKeysByItsOwnAuthentication(t *testing.T) {
	client, logs := logging(t)
	engine := gin.Default()
	engine.Use(gin.BasicAuth(gin.Accounts{"ann": "1", "bob": "1"}), inGin(client, holdfast.Options{
		Scope: func(r *http.Request) string { return holdfastgin.Context(r).GetString(gin.AuthUserKey) },
	}))
	engine.POST("/", func(c *gin.Context) {
		// This drops the values of the request's context.
		c.Request = c.Request.WithContext(context.WithValue(c, userKey{}, 7))
		c.String(201, "%s %d", c.GetString(gin.AuthUserKey), holdfast.FromContext(c.Request.Context()).Number)
	})
	address := serve(t, engine)
	for _, c := range [][2]string{{"ann", "201 executed ann 1"}, {"bob", "201 executed bob 1"}, {"ann", "201 replayed ann 1"}, {"eve", "401"}} {
		r := request(t.Context(), address, "k")
		r.SetBasicAuth(c[0], "1")
		check.Equal(t, send(r), c[1])
	}
	check.Equal(t, logs.count("WARN"), 0)
}

func TestAnEngineIsRefusedAsAHandler(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{})
	defer func() {
		message, _ := recover().(string)
		check.Equal(t, strings.Contains(message, "holdfastgin.Middleware"), true)
	}()
	m.Handler(gin.Default())
}

func TestNoHandlerRunsBehindGinsRecovery(t *testing.T) {
	silent := gin.CustomRecovery(func(*gin.Context, any) {})
	for name, recovery := range map[string]gin.HandlerFunc{"default": gin.Recovery(), "silent": silent} {
		t.Run(name, func(t *testing.T) {
			client, logs := logging(t)
			protect, key := inGin(client, holdfast.Options{}), keys.New()
			wrong, mended := gin.New(), gin.New()
			wrong.POST("/", protect, recovery, func(c *gin.Context) {
				t.Error("the handler has run")
				c.String(200, "paid")
				panic("the commit failed")
			})
			mended.POST("/", recovery, protect, func(c *gin.Context) { c.String(201, "paid") })
			check.Equal(t, post(serve(t, wrong), key), "500 released")
			check.Equal(t, logs.count("mount gin.Recovery before"), 1)
			check.Equal(t, post(serve(t, mended), key), "201 executed paid")
		})
	}
}

func TestAPanicThatOtherMiddlewareAnswersTooLateIsNoSuccess(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{Lease: time.Hour, Wait: 100 * time.Millisecond})
	recovering := func(w http.ResponseWriter, next func()) {
		defer func() {
			if recover() != nil {
				w.WriteHeader(500)
			}
		}()
		next()
	}
	pay := func(w http.ResponseWriter) {
		io.WriteString(w, "paid")
		panic("the commit failed")
	}
	engine := gin.New()
	engine.Use(holdfastgin.Middleware(m), func(c *gin.Context) { recovering(c.Writer, c.Next) })
	engine.POST("/", func(c *gin.Context) { pay(c.Writer) })
	plain := m.Handler(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { recovering(w, func() { pay(w) }) }))
	for name, handler := range map[string]http.Handler{"gin": engine, "plain": plain} {
		t.Run(name, func(t *testing.T) {
			address, key := serve(t, handler), keys.New()
			check.Equal(t, []string{post(address, key), post(address, key)}, []string{"500", "409 in-progress"})
		})
	}
}
