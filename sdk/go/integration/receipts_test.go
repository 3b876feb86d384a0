package integration

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/receipts"
)

// postgres runs a server on a socket, and returns the address for a user who is no superuser.
func postgres(t *testing.T) string {
	found := check.Must(filepath.Glob("/usr/lib/postgresql/*/bin/initdb"))
	initdb := check.Must(exec.LookPath(append(found, "initdb")[0]))
	// The path of a socket has to be short.
	folder := check.Must(os.MkdirTemp("", "postgres"))
	t.Cleanup(func() { os.RemoveAll(folder) })
	var owner *syscall.Credential
	if os.Geteuid() == 0 {
		account := check.Must(user.Lookup("postgres"))
		owner = &syscall.Credential{Uid: uint32(check.Must(strconv.Atoi(account.Uid))), Gid: uint32(check.Must(strconv.Atoi(account.Gid)))}
		check.OK(t, os.Chown(folder, int(owner.Uid), int(owner.Gid)))
	}
	command := func(name string, arguments ...string) *exec.Cmd {
		c := exec.Command(filepath.Join(filepath.Dir(initdb), name), arguments...)
		c.Dir, c.SysProcAttr = folder, &syscall.SysProcAttr{Credential: owner}
		return c
	}
	output(command("initdb", "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", "--no-locale", "data"))
	background(t, command("postgres", "-F", "-D", "data", "-k", folder, "-h", "", "-p", "5432"), "ready to accept")
	address := "sslmode=disable dbname=postgres port=5432 host=" + folder
	db := check.Must(sql.Open("pgx", address+" user=postgres"))
	defer db.Close()
	check.Must(db.Exec("CREATE USER shop; CREATE SCHEMA AUTHORIZATION shop; SET ROLE shop; CREATE TABLE orders (tenant text, attempt int);" + receipts.Schema))
	return address + " user=shop"
}

// shop has one key, "k", in a tenant of its own.
type shop struct {
	*testing.T
	db      *sql.DB
	options *sql.TxOptions
	client  *holdfast.Client
	worker  *receipts.Worker
	address string
	logs    *journal
}

func TestReceipts(t *testing.T) {
	t.Parallel()
	address := postgres(t)
	for driver, level := range map[string]sql.IsolationLevel{"pgx": sql.LevelSerializable, "postgres": sql.LevelDefault} {
		db := check.Must(sql.Open(driver, address))
		defer db.Close()
		for name, test := range map[string]func(shop){
			"a retry gets the receipt":                shop.retryGetsReceipt,
			"a second transaction is an error":        shop.secondTransactionIsAnError,
			"a failure does not displace a receipt":   shop.failureKeepsReceipt,
			"a paused attempt is fenced":              shop.pausedAttemptIsFenced,
			"an attempt with the lock is ended":       shop.lockHolderIsEnded,
			"an error page is not stored":             shop.errorPageIsNotStored,
			"the worker completes and prunes":         shop.workerCompletesAndPrunes,
			"the worker spares what it cannot decide": shop.workerSpares,
			"a worker in Python reads the receipt":    shop.pythonCompletes,
			"work calls Commit":                       sealedBy(commitsItself),
			"work sends COMMIT":                       sealedBy(sends("COMMIT", nil)),
			"work sends ROLLBACK":                     sealedBy(sends("ROLLBACK", nil)),
			"work sends ROLLBACK and fails":           sealedBy(sends("ROLLBACK", holdfast.ErrNotNow)),
			"work sends ROLLBACK and panics":          shop.panicIsSealed,
			"work calls Rollback and fails":           shop.rollbackIsNotSealed,
			"a Gin context has the execution":         shop.ginContextHasReceipt,
			"a lost execution is logged":              shop.lostExecutionIsLogged,
		} {
			t.Run(driver+"/"+name, func(t *testing.T) {
				client, logs := logging(t)
				worker := &receipts.Worker{Client: client, DB: db, Name: "test", Endpoints: []string{"POST /held"}, Since: time.Unix(0, 0)}
				test(shop{t, db, &sql.TxOptions{Isolation: level}, client, worker, address, logs})
			})
		}
	}
}

func (s shop) retryGetsReceipt() {
	s.lose("POST /regranted", func(ctx context.Context) { check.Must(s.order(ctx, func() {})) })
	s.retry("POST /regranted", "executed 1", "1")
}

func (s shop) pausedAttemptIsFenced() {
	s.lose("POST /held", func(ctx context.Context) {
		s.recover(receipts.Released)
		_, err := s.order(ctx, func() {})
		check.Equal(s, err, receipts.ErrFenced)
	})
	s.retry("POST /held", "executed 3", "3")
}

func (s shop) lockHolderIsEnded() {
	s.lose("POST /regranted", func(ctx context.Context) {
		_, err := s.order(ctx, func() { s.retry("POST /regranted", "executed 2", "2") })
		check.Equal(s, err != nil, true)
		check.Equal(s, string(check.Must(s.order(ctx, nil)).Body), "2")
	})
	s.retry("POST /regranted", "replayed 2", "2")
}

func (s shop) errorPageIsNotStored() {
	address := serve(s.T, protection(s.client, holdfast.Options{}).Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, err := receipts.Transact(r.Context(), s.db, nil, func(*sql.Tx) (holdfast.Response, error) { return holdfast.Response{}, io.EOF })
		http.Error(w, err.Error(), 400)
	})))
	check.Equal(s, post(address, "k"), "400 unknown EOF")
	check.Equal(s, post(address, ""), "400 EOF")
}

func (s shop) failureKeepsReceipt() {
	address := serve(s.T, protection(s.client, holdfast.Options{Wait: -1}).Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if check.Must(receipts.Transact(r.Context(), s.db, s.options, s.insert)); r.URL.Path == "/panics" {
			panic(http.ErrAbortHandler)
		}
		w.WriteHeader(500)
	})))
	for _, key := range []string{"panics", "fails"} {
		post(address+"/"+key, key)
		check.Equal(s, post(address+"/"+key, key), "409 in-progress")
	}
}

func (s shop) workerCompletesAndPrunes() {
	s.lose("POST /held", func(ctx context.Context) { check.Must(s.order(ctx, func() {})) })
	check.Equal(s, check.Must(s.worker.Prune(s.Context(), 0)), 0)
	s.recover(receipts.Completed)
	s.retry("POST /held", "replayed 1", "1")
	check.Equal(s, check.Must(s.worker.Prune(s.Context(), time.Hour)), 0)
	check.Equal(s, check.Must(s.worker.Prune(s.Context(), 0)), 1)
}

func (s shop) workerSpares() {
	s.lose("POST /elsewhere", func(context.Context) {})
	check.Equal(s, check.Must(s.worker.Recover(s.Context())), nil)
	s.worker.Endpoints, s.worker.DB = []string{"POST /elsewhere"}, check.Must(sql.Open("pgx", s.address))
	s.worker.DB.Close()
	s.recover(receipts.Failed)
	s.worker.Since = time.Now().Add(time.Hour)
	s.recover(receipts.Skipped)
	check.Equal(s, outcome(s.client.Do(s.Context(), operation("POST /elsewhere"), nil)), "outcome-unknown")
}

func (s shop) pythonCompletes() {
	const worker = `
import sys, datetime, psycopg, holdfast_client, holdfast_client.receipts as receipts
with holdfast_client.Client(sys.argv[1], tenant=sys.argv[2]) as client, psycopg.connect(sys.argv[3], autocommit=True) as db:
    since = datetime.datetime.fromtimestamp(0, datetime.timezone.utc)
    print(*(each.status for each in receipts.ReceiptWorker(client, "py", endpoints=["POST /held"], since=since).recover(db)))`
	python := strings.TrimSpace(output(exec.Command("../../python/check", "setup")))
	bytecode := "pycache_prefix=" + filepath.Join(python, "..", "..", "pycache")
	recoverInPython := func() string {
		return output(exec.Command(python, "-X", bytecode, "-c", worker, store.Address, s.client.Tenant(), s.address))
	}
	// It finds a transaction that holds the lock by its label.
	s.lose("POST /held", func(ctx context.Context) {
		_, err := s.order(ctx, func() { check.Equal(s, recoverInPython(), "released\n") })
		check.Equal(s, err != nil, true)
	})
	s.lose("POST /held", func(ctx context.Context) { check.Must(s.order(ctx, func() {})) })
	check.Equal(s, recoverInPython(), "completed\n")
	s.retry("POST /held", "replayed 3", "3")
}

func operation(endpoint string) holdfast.Operation {
	return holdfast.Operation{Key: "k", Request: 7, Endpoint: endpoint, Lease: time.Hour}
}

// order inserts a row and responds with the number of its attempt. It calls beforeCommit with the lock.
func (s shop) order(ctx context.Context, beforeCommit func()) (holdfast.Response, error) {
	return receipts.Transact(ctx, s.db, s.options, func(tx *sql.Tx) (holdfast.Response, error) {
		e := holdfast.FromContext(ctx)
		_, err := tx.Exec("INSERT INTO orders VALUES ($1, $2)", e.Tenant, e.Number)
		beforeCommit()
		return holdfast.Response{Status: 201, Header: http.Header{"Location": {"/reçu"}}, Body: fmt.Append(nil, e.Number)}, err
	})
}

// lose runs an attempt that does not know that its lease has expired, and that never reports an outcome.
func (s shop) lose(endpoint string, work func(context.Context)) {
	_, err := s.client.Do(s.Context(), operation(endpoint), func(ctx context.Context, e *holdfast.Execution) (holdfast.Response, error) {
		shorten := &pb.ExtendRequest{Tenant: e.Tenant, Key: e.Key, Token: e.Token, LeaseMs: 50}
		check.OK(s, dial(s.T, store.Address).Invoke(ctx, "/holdfast.v1.Reservations/Extend", shorten, &pb.ExtendResponse{}))
		check.Eventually(s, func() bool { return check.Must(s.client.Lookup(ctx, "", e.Key)).State != pb.KeyState_KEY_STATE_HELD })
		work(ctx)
		return holdfast.Response{}, io.EOF
	})
	check.Equal(s, err, io.EOF)
}

// retry also checks which attempts have an order.
func (s shop) retry(endpoint, want, orders string) {
	s.Helper()
	result, err := s.client.Do(s.Context(), operation(endpoint), func(ctx context.Context, _ *holdfast.Execution) (holdfast.Response, error) {
		return s.order(ctx, func() {})
	})
	var attempts sql.NullString
	check.OK(s, s.db.QueryRow("SELECT string_agg(attempt::text, ' ') FROM orders WHERE tenant = $1", s.client.Tenant()).Scan(&attempts))
	check.Equal(s, []string{outcome(result, err), result.Header.Get("Location"), attempts.String}, []string{want, "/reçu", orders})
}

func (s shop) recover(want receipts.Status) {
	s.Helper()
	if got := check.Must(s.worker.Recover(s.Context())); len(got) != 1 || got[0].Status != want {
		s.Fatalf("got %v, want %v", got, want)
	}
}
