package integration

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/holdfasttest"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

func TestDoRecordsAfterItsContextHasEnded(t *testing.T) {
	client := store.Client(t)
	ctx, cancel := context.WithCancel(t.Context())
	check.Equal(t, outcome(client.Do(ctx, job("k"), func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
		cancel()
		return holdfast.JSON(201, 1)
	})), "executed 1")
	check.Equal(t, outcome(client.Do(t.Context(), job("k"), nil)), "replayed 1")
	check.Equal(t, outcome(client.Do(t.Context(), holdfast.Operation{Key: "k", Request: 8}, nil)), "key-reused")
	check.Equal(t, outcome(client.Do(ctx, job("other"), nil)), "deadline-passed, definite: true")

	grant := check.Must(client.Reserve(t.Context(), job("other"))).Grant
	check.Equal(t, outcome(grant.Complete(ctx, holdfast.Response{Body: []byte("2")})), "executed 2")
	check.Equal(t, grant.Extend(t.Context(), time.Second), holdfast.ErrStale)
}

func TestOnlyNotNowLeavesTheRetryUnflagged(t *testing.T) {
	t.Parallel()
	client := store.Client(t)
	endings := map[string]func() error{
		"not-now": func() error { return fmt.Errorf("busy: %w", holdfast.ErrNotNow) },
		"error":   func() error { return io.EOF },
		"panic":   func() error { panic("bug") },
	}
	for key, end := range endings {
		func() {
			defer func() { check.Equal(t, recover() != nil, key == "panic") }()
			op := holdfast.Operation{Key: key, Request: 7, Lease: 3 * time.Second, Repeatable: true}
			_, err := client.Do(t.Context(), op, func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
				return holdfast.Response{}, end()
			})
			check.Equal(t, err, end())
		}()
	}
	for key := range endings {
		grant := check.Must(client.Reserve(t.Context(), holdfast.Operation{Key: key, Request: 7, Wait: check.Patience, Repeatable: true})).Grant
		check.Equal(t, []any{key, grant.Number, grant.PossibleDuplicate}, []any{key, 2, key != "not-now"})
	}
}

func TestADefiniteErrorWithinAnEffectIsNotOneOfTheOperation(t *testing.T) {
	client := store.Client(t)
	result, err := client.Do(t.Context(), job("k"), func(ctx context.Context, _ *holdfast.Execution) (holdfast.Response, error) {
		_, err := client.Lookup(ctx, "", "a b")
		return holdfast.Response{}, err
	})
	check.Equal(t, []any{result.Verdict, outcome(result, err)}, []any{holdfast.Unknown, "key-invalid, definite: false"})
}

func TestNotNowOfAnInnerOperationDoesNotReleaseTheOuterKey(t *testing.T) {
	client := store.Client(t)
	outer, err := client.Do(t.Context(), job("order"), func(ctx context.Context, e *holdfast.Execution) (holdfast.Response, error) {
		inner, err := client.Do(ctx, job(e.ChildKey("mail")), func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
			return holdfast.Response{}, holdfast.ErrNotNow
		})
		check.Equal(t, inner.Verdict, holdfast.Released)
		return holdfast.Response{}, fmt.Errorf("charged, but not mailed: %w", err)
	})
	check.Equal(t, []any{outer.Verdict, errors.Is(err, holdfast.ErrNotNow)}, []any{holdfast.Unknown, true})
}

func TestInvalidAndOversizedCallsFailAlone(t *testing.T) {
	client, huge := store.Client(t), strings.Repeat("x", 2<<20)
	check.Equal(t, outcome(client.Do(t.Context(), job("\xff"), nil)), "input-invalid, definite: true")
	check.Equal(t, outcome(client.Do(t.Context(), job("a b"), nil)), "key-invalid, definite: true")
	check.Equal(t, outcome(client.Do(t.Context(), holdfast.Operation{Key: "k", Request: huge}, nil)), "body-too-large, definite: true")
	check.Equal(t, outcome(client.Do(t.Context(), job("k"), respond(huge))), "executed "+huge)
	check.Equal(t, outcome(client.Do(t.Context(), job("k"), nil)), "replay-unavailable")
}

func TestMoreCallersThanASessionCarriesExecuteEachKeyOnce(t *testing.T) {
	client := connect(t, holdfast.Config{Nodes: []string{store.Address}, SendTimeout: check.Patience, Timeout: check.Patience})
	var callers sync.WaitGroup
	var effects atomic.Int32
	for i := range 1500 {
		callers.Go(func() {
			op := holdfast.Operation{Key: fmt.Sprint(i % 250), Request: holdfast.Digest{1}, Wait: check.Patience, Lease: time.Hour}
			result, err := client.Do(t.Context(), op, func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
				effects.Add(1)
				return holdfast.JSON(201, i%250)
			})
			if string(result.Body) != op.Key {
				t.Error(outcome(result, err))
			}
		})
	}
	callers.Wait()
	check.Equal(t, effects.Load(), 250)
	check.Equal(t, len(maps.Collect(client.Keys(t.Context(), "", pb.KeyState_KEY_STATE_COMPLETED))), 250)
}

func TestTheOldFilterForKeysInProgressIsRefused(t *testing.T) {
	client := store.Client(t)
	names := func(list iter.Seq2[*pb.KeySummary, error]) (listed []string) {
		for key, err := range list {
			check.OK(t, err)
			listed = append(listed, key.GetKey())
		}
		return listed
	}
	check.Must(client.Do(t.Context(), job("completed"), respond("paid")))
	check.Must(client.Do(t.Context(), job("running"), func(ctx context.Context, _ *holdfast.Execution) (holdfast.Response, error) {
		check.Equal(t, names(client.KeysInProgress(ctx, "")), []string{"running"})
		check.Equal(t, names(client.Keys(ctx, "", pb.KeyState_KEY_STATE_COMPLETED)), []string{"completed"})
		failure := maps.Collect(client.Keys(ctx, "", pb.KeyState_KEY_STATE_HELD))[nil]
		check.Equal(t, failure != nil && strings.Contains(failure.Error(), "in_progress"), true)
		return holdfast.JSON(201, 1)
	}))
}

func TestAGrantWhoseAnswerIsHeldBack(t *testing.T) {
	for fault, want := range map[string]string{
		"connection lost": "executed 1",
		"node lost":       "unreachable, definite: false",
		"caller gone":     "deadline-passed, definite: false",
	} {
		t.Run(fault, func(t *testing.T) {
			l, client, direct := linked(t)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			l.answers.Lock()
			result := make(chan string, 1)
			go func() { result <- outcome(client.Do(ctx, job("k"), respond("1"))) }()
			awaitState(t, direct, "k", pb.KeyState_KEY_STATE_HELD)
			if fault == "caller gone" {
				cancel()
				defer awaitState(t, direct, "k", pb.KeyState_KEY_STATE_RELEASED)
				defer l.answers.Unlock()
			} else {
				l.down.Store(fault == "node lost")
				l.cut()
				l.answers.Unlock()
			}
			check.Equal(t, check.Receive(t, result), want)
			check.Equal(t, check.Must(direct.Lookup(t.Context(), "", "k")).Attempt, 1)
		})
	}
}

func TestTLSAndTokens(t *testing.T) {
	secured := holdfasttest.New(t, "--tls", "--auth")
	path := func(name string) string { return filepath.Join(secured.DataDir, name) }
	token := output(program("ctl", "--address", "unix:"+path("admin.sock"), "token", "create", "shop", "--role", "service", "--tenant", "shop", "--expires", "1d"))
	unknown, roots := "hfat_"+strings.Repeat("A", 43), x509.NewCertPool()
	roots.AppendCertsFromPEM(check.Must(os.ReadFile(path("tls/ca.pem"))))
	own := []tls.Certificate{check.Must(tls.LoadX509KeyPair(path("tls/client.pem"), path("tls/client.key")))}
	mutual := &tls.Config{RootCAs: roots, Certificates: own}
	open := func(config holdfast.Config) *holdfast.Client {
		config.Nodes, config.Tenant, config.Attempts = []string{secured.Address}, cmp.Or(config.Tenant, "shop"), 1
		return connect(t, config)
	}
	try := func(client *holdfast.Client) string {
		return outcome(client.Do(t.Context(), job(keys.New()), respond("1")))
	}

	check.Equal(t, try(open(holdfast.Config{TLS: mutual, Token: token})), "executed 1")
	check.Equal(t, try(open(holdfast.Config{TLS: mutual, Token: token, Tenant: "another"})), "forbidden, definite: true")
	check.Equal(t, try(open(holdfast.Config{Token: token})), "unreachable, definite: true")
	check.Equal(t, try(open(holdfast.Config{TLS: &tls.Config{Certificates: own}, Token: token})), "unreachable, definite: true")
	// The alert races with the first writes of the client.
	for range 20 {
		check.Equal(t, try(open(holdfast.Config{TLS: &tls.Config{RootCAs: roots}, Token: token})), "unauthenticated, definite: true")
	}
	// A node that is down does not turn the refusal into an outage, which may fail open.
	degraded := connect(t, holdfast.Config{
		Nodes: []string{secured.Address}, OtherRegions: []string{deadNode(t)}, Attempts: 2, TLS: &tls.Config{RootCAs: roots},
	})
	for range 3 {
		check.Equal(t, try(degraded), "unauthenticated, definite: true")
	}

	file := filepath.Join(t.TempDir(), "token")
	check.OK(t, os.WriteFile(file, []byte(unknown), 0o600))
	client := open(holdfast.Config{TLS: mutual, TokenFile: file})
	check.Equal(t, try(client), "unauthenticated, definite: true")
	check.OK(t, os.WriteFile(file, []byte(token), 0o600))
	check.Equal(t, try(client), "executed 1")
}

func TestAnotherRegionServesAClientWhoseNodesAreDown(t *testing.T) {
	t.Parallel()
	regions := background(t, program("demo", "--serve", "--delay", "2ms"), `JSON:\n  (\S+) on (\S+)\n  \S+ on (\S+)\n`)
	near := connect(t, holdfast.Config{Nodes: regions[1:2], Tenant: "shop"})
	dead := []string{deadNode(t), deadNode(t), deadNode(t), deadNode(t), deadNode(t)}
	far := connect(t, holdfast.Config{Nodes: dead, OtherRegions: regions[2:], Tenant: "shop"})
	for _, key := range []string{keys.New(), check.Must(near.MintKey("", regions[0]))} {
		check.Equal(t, outcome(near.Do(t.Context(), job(key), respond("1"))), "executed 1")
		check.Equal(t, outcome(far.Do(t.Context(), job(key), respond("2"))), "replayed 1")
	}
	check.Equal(t, outcome(far.Do(t.Context(), job(keys.New()), respond("3"))), "executed 3")
	// A new key has the epoch if it falls into a partition that the client has seen.
	check.Eventually(t, func() bool { return !strings.Contains(check.Must(near.MintKey("", regions[0])), ".0.") })
}

func TestAShutdownWaitsForAJobWhoseGrantIsOnItsWay(t *testing.T) {
	// The shutdown races with the start of the effect.
	for range 20 {
		l, client, direct := linked(t)
		l.answers.Lock()
		result := make(chan string, 1)
		go func() { result <- outcome(client.Do(t.Context(), job("k"), respond("1"))) }()
		awaitState(t, direct, "k", pb.KeyState_KEY_STATE_HELD)
		go l.answers.Unlock()
		check.OK(t, client.Shutdown(t.Context()))
		check.Equal(t, check.Receive(t, result), "executed 1")
	}
}

func TestAShutdownThatStopsWaitingKeepsTheKey(t *testing.T) {
	client := store.Client(t)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	check.Equal(t, outcome(client.Do(t.Context(), job("k"), func(_ context.Context, e *holdfast.Execution) (holdfast.Response, error) {
		check.Equal(t, errors.Is(client.Shutdown(ended), context.Canceled), true)
		check.Equal(t, e.Remaining() > 2*e.Lease, true)
		return holdfast.JSON(201, 1)
	})), "unrecorded 1")
	check.Equal(t, outcome(client.Do(t.Context(), job("k"), nil)), "client-closed, definite: true")
}

func TestTestsAreKeptApartOnARunningStore(t *testing.T) {
	t.Setenv("HOLDFAST_TEST_ADDRESS", store.Address)
	t.Setenv("HOLDFAST_BIN", "./missing")
	for range 2 {
		running := holdfasttest.New(t)
		check.Equal(t, check.Must(running.Client(t).Do(t.Context(), job("k"), respond("paid"))).Verdict, holdfast.Executed)
		check.OK(t, running.Close())
	}
	_, err := holdfasttest.Start("--severity", "critical")
	check.Equal(t, errors.Is(err, os.ErrNotExist), true)
}
