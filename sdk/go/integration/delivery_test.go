package integration

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

const event = `{"paid":"€5"}`

var signedEvents = holdfast.GitHubWebhook("secret")

func hooks(source holdfast.KeySource) holdfast.Options {
	return holdfast.Options{Key: source, Endpoint: func(*http.Request) string { return "hooks" }, Wait: -1}
}

func sendEvent(address, id string) string {
	r := check.Must(http.NewRequest("POST", address+"/hooks?from=a%20b", strings.NewReader(event)))
	mac := hmac.New(sha256.New, []byte("secret"))
	mac.Write([]byte(event))
	r.Host, r.Header = "shop.example", http.Header{
		"X-Github-Delivery": {id}, "X-Event-Key": {id}, "X-Hub-Signature-256": {fmt.Sprintf("sha256=%x", mac.Sum(nil))},
		"Authorization": {"Bearer 1"}, "Cookie": {"a=1"},
	}
	return send(r)
}

func keyOfEvent(id string) string { return check.Must(keys.Scoped("hooks", "github:"+id)) }

func failWith(status int) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) }
}

func TestAFailedDeliveryIsKeptWithoutItsCredentials(t *testing.T) {
	plain := func(handler http.HandlerFunc) func(*holdfast.Client, holdfast.Options) http.Handler {
		return func(c *holdfast.Client, o holdfast.Options) http.Handler { return protection(c, o).Handler(handler) }
	}
	for name, mount := range map[string]func(*holdfast.Client, holdfast.Options) http.Handler{
		"status": plain(failWith(500)),
		"panic": plain(func(_ http.ResponseWriter, r *http.Request) {
			io.Copy(io.Discard, r.Body)
			panic("bug")
		}),
		"error in Gin": func(c *holdfast.Client, o holdfast.Options) http.Handler {
			engine := gin.New()
			engine.Use(renderGinErrors, inGin(c, o)).POST("/hooks", func(c *gin.Context) { c.Error(io.EOF) })
			return engine
		},
	} {
		for id, source := range map[string]holdfast.KeySource{
			"x-github-delivery": signedEvents, "x-event-key": holdfast.UnverifiedWebhookHeader("github", "X-Event-Key"),
		} {
			t.Run(name+"/"+id, func(t *testing.T) {
				client := store.Client(t)
				sendEvent(serve(t, mount(client, hooks(source))), "7")
				kept := check.Must(client.Lookup(t.Context(), "", keyOfEvent("7"))).GetDelivery()
				check.Equal(t, []string{kept.GetMethod(), kept.GetPath(), string(kept.GetBody())}, []string{"POST", "/hooks?from=a%20b", event})
				for name, isKept := range map[string]bool{"host": true, id: true, "x-hub-signature-256": true, "authorization": false, "cookie": false} {
					has := slices.ContainsFunc(kept.Headers, func(line *pb.Header) bool { return line.Name == name })
					check.Equal(t, fmt.Sprint(name, has), fmt.Sprint(name, isKept))
				}
			})
		}
	}
}

func TestTheSenderOfAnEventThatWasHeldForAnHourGetsASuccess(t *testing.T) {
	t.Parallel()
	data := filepath.Join(t.TempDir(), "data")
	// faketime passes no signal on, so the node is started with its library.
	preload := strings.TrimSpace(output(exec.Command("faketime", "-f", "+0", "printenv", "LD_PRELOAD")))
	start := func(offset string) (node *exec.Cmd, address string, client *holdfast.Client, service string) {
		node = program("dev", "--listen", "127.0.0.1:0", "--health-listen", "127.0.0.1:0", "--data-dir", data)
		node.Env = append(os.Environ(), "LD_PRELOAD="+preload, "FAKETIME="+offset, "FAKETIME_DONT_FAKE_MONOTONIC=1")
		address = background(t, node, `serves .* on (\S+)\n`)[0]
		client = connect(t, holdfast.Config{Nodes: []string{address}, Tenant: "shop"})
		options := hooks(signedEvents)
		options.Lease = time.Second
		return node, address, client, serve(t, protection(client, options).Handler(failWith(500)))
	}
	node, _, client, service := start("+0")
	check.Equal(t, sendEvent(service, "7"), "500 unknown")
	awaitState(t, client, keyOfEvent("7"), pb.KeyState_KEY_STATE_OUTCOME_UNKNOWN)
	check.Equal(t, sendEvent(service, "7"), "409 outcome-unknown")
	check.OK(t, client.Close())
	check.OK(t, node.Process.Signal(syscall.SIGTERM))
	check.OK(t, node.Wait())

	_, address, _, service := start("+2h")
	check.Eventually(t, func() bool {
		// The node refuses the command until it has noticed the jump.
		program("ctl", "--address", "http://"+address, "clock", "accept", "--actor", "test", "--reason", "test").Run()
		return sendEvent(service, "7") == "200 kept"
	})
}

func TestFailuresInARowPauseOnlyWorkThatNoStrangerSends(t *testing.T) {
	fail := func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
		return holdfast.Response{}, io.EOF
	}
	webhook := func(source holdfast.KeySource) func(*holdfast.Client, string) string {
		return func(c *holdfast.Client, id string) string {
			return sendEvent(serve(t, protection(c, hooks(source)).Handler(failWith(500))), id)
		}
	}
	for name, c := range map[string]struct {
		attempt func(*holdfast.Client, string) string
		last    string
	}{
		"job": {func(c *holdfast.Client, id string) string { return outcome(c.Do(t.Context(), job(id), fail)) }, "rate-limited"},
		"job of a request": {func(c *holdfast.Client, id string) string {
			return post(serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				fmt.Fprint(w, outcome(c.Do(r.Context(), job(id), fail)))
			})), "")
		}, "200 EOF"},
		"job of a job": {func(c *holdfast.Client, id string) string {
			outer := holdfast.Operation{Key: "outer" + id, Request: 7, Endpoint: "outer" + id}
			return outcome(c.Do(t.Context(), outer, func(ctx context.Context, _ *holdfast.Execution) (holdfast.Response, error) {
				return holdfast.Response{Body: []byte(outcome(c.Do(ctx, job(id), fail)))}, nil
			}))
		}, "executed EOF"},
		"signed webhook":     {webhook(signedEvents), "429 rate-limited"},
		"unverified webhook": {webhook(holdfast.UnverifiedWebhookHeader("github", "X-Event-Key")), "500 unknown"},
	} {
		client, results := store.Client(t), []string{}
		for id := range 8 {
			results = append(results, c.attempt(client, fmt.Sprint(id)))
		}
		check.Equal(t, name+": "+results[7], name+": "+c.last)
	}
}
