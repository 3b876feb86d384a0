// Package integration tests the module through its public API, against a real store.
package integration

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/holdfasttest"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

const policies = `[policy.held]
endpoints = ["POST /held", "POST /elsewhere"]
severity = "critical"

[policy.regranted]
endpoints = ["POST /regranted"]
severity = "high"
on_lapse = "regrant"

[policy.open]
endpoints = ["POST /open"]
severity = "medium"
`

var store *holdfasttest.Store

func TestMain(m *testing.M) {
	log.SetOutput(io.Discard)
	gin.SetMode(gin.ReleaseMode)
	gin.DefaultWriter = io.Discard
	gin.DefaultErrorWriter = io.Discard
	store = check.Must(holdfasttest.Start())
	defer store.Close()
	file := filepath.Join(store.DataDir, "..", "policies.toml")
	check.Must(file, os.WriteFile(file, []byte(policies), 0o600))
	output(program("ctl", "policy", "apply", "--address", "http://"+store.Address, "--actor", "test", "--reason", "test", "--shorten", file))
	m.Run()
}

func program(arguments ...string) *exec.Cmd {
	return exec.Command(os.Getenv("HOLDFAST_BIN"), arguments...)
}

func output(command *exec.Cmd) string {
	var messages bytes.Buffer
	command.Stderr = &messages
	printed, err := command.Output()
	if err != nil {
		panic(fmt.Sprintf("%v: %v\n%s%s", command, err, printed, &messages))
	}
	return string(printed)
}

// background runs a server until the test ends, and returns the groups of the pattern that shows it ready.
func background(t *testing.T, command *exec.Cmd, ready string) (groups []string) {
	file := check.Must(os.Create(filepath.Join(t.TempDir(), "log")))
	defer file.Close()
	printed := func() string { return string(check.Must(os.ReadFile(file.Name()))) }
	command.Stdout, command.Stderr, command.SysProcAttr = file, file, cmp.Or(command.SysProcAttr, &syscall.SysProcAttr{})
	command.SysProcAttr.Pdeathsig = syscall.SIGINT
	check.OK(t, command.Start())
	t.Cleanup(func() {
		command.Process.Signal(os.Interrupt)
		defer time.AfterFunc(check.Patience, func() { command.Process.Kill() }).Stop()
		if command.Wait(); t.Failed() {
			t.Log(printed())
		}
	})
	check.Eventually(t, func() bool {
		groups = regexp.MustCompile(ready).FindStringSubmatch(printed())
		return groups != nil
	})
	return groups[1:]
}

func connect(t *testing.T, config holdfast.Config) *holdfast.Client {
	config.Tenant = cmp.Or(config.Tenant, "t"+keys.New())
	client := check.Must(holdfast.NewClient(config))
	t.Cleanup(func() { client.Close() })
	return client
}

// journal has what a client has logged.
type journal struct {
	mu   sync.Mutex
	text strings.Builder
}

func (j *journal) Write(p []byte) (int, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.Write(p)
}

func (j *journal) count(text string) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	return strings.Count(j.text.String(), text)
}

func logging(t *testing.T) (*holdfast.Client, *journal) {
	logs := &journal{}
	return connect(t, holdfast.Config{Nodes: []string{store.Address}, Logger: slog.New(slog.NewTextHandler(logs, nil))}), logs
}

func job(key string) holdfast.Operation { return holdfast.Operation{Key: key, Request: 7} }

func respond(body string) func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
	return func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
		return holdfast.Response{Body: []byte(body)}, nil
	}
}

// outcome describes what Do returns.
func outcome(result holdfast.Result, err error) string {
	switch err := err.(type) {
	case nil:
		return fmt.Sprintf("%s %s", result.Verdict, result.Body)
	case *holdfast.Refusal:
		return err.Code
	case *holdfast.Error:
		return fmt.Sprint(err.Code, ", definite: ", err.Definite)
	default:
		return err.Error()
	}
}

func awaitState(t *testing.T, client *holdfast.Client, key string, state pb.KeyState) {
	t.Helper()
	check.Eventually(t, func() bool {
		record, _ := client.Lookup(t.Context(), "", key)
		return record.GetState() == state
	})
}

func protection(client *holdfast.Client, options holdfast.Options) *holdfast.Middleware {
	return check.Must(holdfast.NewMiddleware(client, options))
}

func serve(t *testing.T, handler http.Handler) string {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return server.URL
}

// request has no GetBody, so net/http never sends it again by itself.
func request(ctx context.Context, address, key string) *http.Request {
	r := check.Must(http.NewRequestWithContext(ctx, "POST", address, strings.NewReader(`{"cents":7}`)))
	if r.GetBody = nil; key != "" {
		r.Header.Set("Idempotency-Key", key)
	}
	return r
}

// post returns the status, and verdict and body or the code of a problem.
func post(address, key string) string { return send(request(context.Background(), address, key)) }

func send(r *http.Request) string {
	response, err := http.DefaultClient.Do(r)
	if err != nil {
		return "broken"
	}
	defer response.Body.Close()
	body, problem := check.Must(io.ReadAll(response.Body)), struct{ Code string }{}
	json.Unmarshal(body, &problem)
	text := fmt.Sprintln(response.StatusCode, response.Header.Get("Idempotency-Status"), cmp.Or(problem.Code, string(body)))
	return strings.Join(strings.Fields(text), " ")
}

func textOf(response *http.Response, err error) string {
	defer check.Must(response, err).Body.Close()
	return string(check.Must(io.ReadAll(response.Body)))
}

// link is a TCP proxy before a node.
type link struct {
	address  string
	listener net.Listener
	down     atomic.Bool // New connections are closed.
	answers  sync.Mutex  // While it is locked, what the node sends is held back.
	conns    sync.Map
}

func newLink(t *testing.T) *link {
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { listener.Close() })
	return &link{address: listener.Addr().String(), listener: listener}
}

func (l *link) serve(node string) {
	for {
		conn, err := l.listener.Accept()
		if err != nil {
			return
		}
		l.conns.Store(conn, nil)
		go l.pass(conn, node)
	}
}

func (l *link) pass(conn net.Conn, address string) {
	defer conn.Close()
	if l.down.Load() {
		return
	}
	node, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	go func() {
		io.Copy(node, conn)
		node.Close()
	}()
	for buffer, n := make([]byte, 1<<16), 0; err == nil; {
		n, err = node.Read(buffer)
		l.answers.Lock()
		conn.Write(buffer[:n])
		l.answers.Unlock()
	}
}

func (l *link) cut() {
	for conn := range l.conns.Range {
		conn.(net.Conn).Close()
	}
}

// deadNode returns an address at which every connection is closed.
func deadNode(t *testing.T) string {
	l := newLink(t)
	l.down.Store(true)
	go l.serve("")
	return l.address
}

// linked returns a client behind a link, and one of the same tenant without it. The link counts as another region, so
// the client does not learn the node's own address.
func linked(t *testing.T) (l *link, client, direct *holdfast.Client) {
	l, direct = newLink(t), store.Client(t)
	go l.serve(store.Address)
	client = connect(t, holdfast.Config{
		Nodes: []string{deadNode(t)}, OtherRegions: []string{l.address}, Tenant: direct.Tenant(),
		Attempts: 5, SendTimeout: check.Patience, Timeout: check.Patience, ReportPeriod: -1,
	})
	check.OK(t, client.Ping(t.Context()))
	return l, client, direct
}
