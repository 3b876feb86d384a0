// Command conformance is the target nethttp of the conformance suite. sdk/conformance/README.md says what it provides.
package main

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/go-chi/chi/v5/middleware"
	_ "github.com/jackc/pgx/v5/stdlib"

	"holdfast.invalid/holdfast"
)

type config struct {
	Port           int
	Nodes          []string
	Elsewhere      []string
	CAFile         string `json:"ca_file"`
	TokenFile      string `json:"token_file"`
	RetryBudget    *bool  `json:"retry_budget"`
	Driver, Tenant string
	Database       string
	Mounts         map[string]mount
}

type mount struct {
	Profile                              holdfast.Profile
	Stage                                holdfast.Stage
	Methods                              []string
	Endpoint, Pages, Challenge, Compress string
	Key                                  struct {
		Header, Field, Name string
		Members             []string
	}
	Webhook struct {
		Sender, Receiver, Header string
		Secrets, Members         []string
	}
	InFlight        string `json:"in_flight"`
	OnFailure       string `json:"on_failure"`
	Lease           int64  `json:"lease_ms"`
	Retention       int64  `json:"retention_ms"`
	Wait            *int64 `json:"wait_ms"`
	WorkLimit       int64  `json:"work_limit_ms"`
	RequestLimit    int64  `json:"request_limit_ms"`
	Silence         int64  `json:"silence_ms"`
	RecordLimit     int64  `json:"record_limit_ms"`
	MaxRequestBytes int    `json:"max_request_bytes"`
	MaxHeldBytes    int    `json:"max_held_bytes"`
	ScopeHeader     string `json:"scope_header"`
	CallerHeader    string `json:"caller_header"`
	Repeatable      bool
	SharedKeys      bool `json:"shared_keys"`
	BodyParser      bool `json:"body_parser"`
}

var webhooks = map[string]func(...string) holdfast.KeySource{
	"stripe": holdfast.StripeWebhook, "github": holdfast.GitHubWebhook, "standard": holdfast.StandardWebhook,
}

func main() {
	var c config
	check(json.Unmarshal(must(os.ReadFile(os.Args[1])), &c))
	settings := holdfast.Config{Nodes: c.Nodes, OtherRegions: c.Elsewhere, CAFile: c.CAFile, TokenFile: c.TokenFile}
	// This client has no option for the size of its budget.
	if c.RetryBudget != nil && !*c.RetryBudget {
		settings.Attempts = 1
	}
	client := must(holdfast.NewClient(settings))
	db := must(sql.Open("pgx", c.Database))
	db.SetMaxOpenConns(10)
	db.SetMaxIdleConns(10)
	mux := http.NewServeMux()
	mux.HandleFunc("GET /ready", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("POST /bare", bare)
	mux.HandleFunc("POST /job/bare", bareJob(client, c.Tenant))
	mux.HandleFunc("POST /transaction", transaction(db))
	mux.HandleFunc("POST /run/{policy}", job(client, c))
	for name, m := range c.Mounts {
		protection := must(holdfast.NewMiddleware(client, m.options(c.Tenant)))
		mux.Handle("POST /"+name+"/bare", m.wrap(protection, http.HandlerFunc(bare)))
		mux.Handle("POST /"+name+"/transaction", m.wrap(protection, transaction(db)))
		mux.Handle("/"+name+"/", m.wrap(protection, scripted(client, c.Driver)))
	}
	stopped, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	server := &http.Server{Addr: fmt.Sprint("127.0.0.1:", c.Port), Handler: mux}
	go func() {
		if err := server.ListenAndServe(); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()
	<-stopped.Done()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	check(cmp.Or(server.Shutdown(ctx), client.Shutdown(ctx)))
}

func (m mount) options(tenant string) holdfast.Options {
	ms := func(n int64) time.Duration { return time.Duration(n) * time.Millisecond }
	o := holdfast.Options{
		Profile: m.Profile, Stage: m.Stage, Methods: m.Methods, Pages: m.Pages, Challenge: m.Challenge,
		Repeatable: m.Repeatable, SharedKeys: m.SharedKeys,
		Locked: m.InFlight == "locked", OnFailure: dispositions[m.OnFailure],
		Lease: ms(m.Lease), Retention: ms(m.Retention), WorkLimit: ms(m.WorkLimit),
		ReadTimeout: ms(m.RequestLimit), StreamAfter: ms(m.Silence), RecordTimeout: ms(m.RecordLimit),
		MaxRequestBytes: m.MaxRequestBytes, MaxBufferedBytes: m.MaxHeldBytes,
		Tenant: func(r *http.Request) string {
			if named := r.Header.Get("Conformance-Tenant"); named != "-" {
				return cmp.Or(named, tenant)
			}
			return ""
		},
	}
	if m.Endpoint != "" {
		o.Endpoint = func(*http.Request) string { return m.Endpoint }
	}
	if m.Wait != nil {
		o.Wait = cmp.Or(ms(*m.Wait), -1)
	}
	if m.ScopeHeader != "" {
		o.Scope = func(r *http.Request) string { return r.Header.Get(m.ScopeHeader) }
	}
	if m.CallerHeader != "" {
		o.Caller = func(r *http.Request) string { return r.Header.Get(m.CallerHeader) }
	}
	switch {
	case m.Key.Header != "":
		o.Key = holdfast.HeaderKey(m.Key.Header)
	case m.Key.Field != "":
		o.Key = holdfast.FormKey(m.Key.Field)
	case m.Key.Name != "":
		o.Key = holdfast.BodyKey(m.Key.Name, m.Key.Members...)
	case m.Webhook.Sender != "":
		o.Key = webhooks[m.Webhook.Sender](m.Webhook.Secrets...)
	case m.Webhook.Header != "":
		o.Key = holdfast.UnverifiedWebhookHeader(m.Webhook.Receiver, m.Webhook.Header)
	case m.Webhook.Members != nil:
		o.Key = holdfast.UnverifiedWebhookBody(m.Webhook.Receiver, m.Webhook.Members...)
	}
	return o
}

func (m mount) wrap(protection *holdfast.Middleware, handler http.Handler) http.Handler {
	switch gzip := middleware.Compress(1); {
	case m.Compress == "inside":
		return protection.Handler(gzip(handler))
	case m.Compress == "outside":
		return gzip(protection.Handler(handler))
	case m.BodyParser:
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			must(io.Copy(io.Discard, r.Body))
			protection.Handler(handler).ServeHTTP(w, r)
		})
	default:
		return protection.Handler(handler)
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
