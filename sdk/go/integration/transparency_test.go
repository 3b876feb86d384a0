package integration

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/textproto"
	"strings"
	"testing"
	"time"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// observation is all that a caller sees, besides the framing of the body.
type observation struct {
	Hints           []string
	Status          int
	Verdict         string
	Header, Trailer http.Header
	Broken          bool
	Body            string
}

func observe(client *http.Client, address, key string) (o observation) {
	ctx := httptrace.WithClientTrace(context.Background(), &httptrace.ClientTrace{
		Got1xxResponse: func(code int, header textproto.MIMEHeader) error {
			o.Hints = append(o.Hints, fmt.Sprint(code, header["Link"]))
			return nil
		},
	})
	response, err := client.Do(request(ctx, address, key))
	if err != nil {
		return observation{Broken: true}
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	o = observation{o.Hints, response.StatusCode, response.Header.Get("Idempotency-Status"), response.Header, response.Trailer, err != nil, string(body)}
	maps.DeleteFunc(o.Header, func(name string, _ []string) bool {
		return strings.HasPrefix(name, "Idempoten") || name == "Holdfast-Epoch" || name == "Stripe-Should-Retry" || name == "Date"
	})
	return o
}

var behaviours = map[string]http.HandlerFunc{
	"nothing": func(http.ResponseWriter, *http.Request) {},
	"sniffed": func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "<html>") },
	"missing": http.NotFound,
	"failure": func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "down", http.StatusServiceUnavailable) },
	"panic":   func(http.ResponseWriter, *http.Request) { panic("bug") },
	"request": func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.Proto, r.RequestURI, r.ContentLength, len(r.Header), check.Must(io.ReadAll(r.Body)), r.Context().Value(http.ServerContextKey) != nil)
	},
	"headers": func(w http.ResponseWriter, _ *http.Request) {
		w.Header()["Set-Cookie"], w.Header()["Content-Type"] = []string{"a=1", "b=2"}, nil
		w.Header().Del("X-Outer")
		w.WriteHeader(201)
		w.Header().Set("X-Late", "ignored")
		w.WriteHeader(500)
		io.WriteString(w, "untyped")
	},
	"no content": func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(204)
		io.WriteString(w, "ignored")
	},
	"hints": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Link", "</a.css>")
		w.WriteHeader(103)
		w.WriteHeader(201)
	},
	"trailers": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Trailer", "X-Sum")
		io.WriteString(w, "body")
		w.Header().Set("X-Sum", "1")
		w.Header().Set(http.TrailerPrefix+"X-More", "2")
	},
	"long": func(w http.ResponseWriter, _ *http.Request) {
		for i := range 300 {
			fmt.Fprintf(w, "%1000d", i)
		}
	},
	"file": func(w http.ResponseWriter, r *http.Request) { http.ServeFile(w, r, "go.mod") },
	"events": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		w.(http.Flusher).Flush()
		io.WriteString(w, "data: 1\n\n")
	},
	"aborted": func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, "the beginning")
		w.(http.Flusher).Flush()
		panic(http.ErrAbortHandler)
	},
	"deadline": func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, http.NewResponseController(w).SetWriteDeadline(time.Time{}))
	},
	"hijacked": func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		conn, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			fmt.Fprint(w, err)
			return
		}
		io.WriteString(conn, "HTTP/1.0 202 Accepted\r\n\r\nraw")
		conn.Close()
	},
}

func TestAFirstResponseIsTheSameWithAndWithoutTheMiddleware(t *testing.T) {
	application := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { behaviours[r.URL.Path[1:]](w, r) })
	client := store.Client(t)
	for _, http2 := range []bool{false, true} {
		start := func(handler http.Handler) *httptest.Server {
			server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("X-Outer", "1")
				handler.ServeHTTP(w, r)
			}))
			server.EnableHTTP2 = http2
			server.StartTLS()
			t.Cleanup(server.Close)
			return server
		}
		bare := start(application)
		for mode, options := range map[string]holdfast.Options{
			"protected": {},
			"partial":   {MaxRequestBytes: 3},
			"observed":  {Stage: holdfast.StageObserve},
			"keyless":   {Key: holdfast.BodyKey("order", "/absent")},
		} {
			wrapped := start(protection(client, options).Handler(application))
			for name := range behaviours {
				t.Run(fmt.Sprint(name, " ", mode, " http2=", http2), func(t *testing.T) {
					got := observe(wrapped.Client(), wrapped.URL+"/"+name, keys.New())
					isMarked := (mode == "protected" || mode == "partial") && name != "panic" && (name != "hijacked" || http2)
					check.Equal(t, got.Verdict != "", isMarked)
					got.Verdict = ""
					check.Equal(t, got, observe(bare.Client(), bare.URL+"/"+name, keys.New()))
				})
			}
		}
	}
}
