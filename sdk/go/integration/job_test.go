package integration

import (
	"context"
	"fmt"
	"math/big"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

type money struct {
	cents    int
	currency string
}

func TestRequestsThatDifferInWhatJSONLosesAreAMismatch(t *testing.T) {
	type order struct {
		sync.Mutex
		At     time.Time
		Header *pb.Header
		Prices map[string][]money
	}
	client, logs := logging(t)
	for key, requestOf := range map[string]func(int) any{
		"unexported": func(n int) any { return money{n, "EUR"} },
		"nested": func(n int) any {
			return &order{Header: &pb.Header{}, Prices: map[string][]money{"a": {{n, "EUR"}}, "b": {{1, "EUR"}}}}
		},
		"big":   func(n int) any { return *big.NewInt(int64(n)) },
		"bytes": func(n int) any { return string([]byte{0xf0 + byte(n)}) },
		"id":    func(n int) any { return int64(1)<<62 + int64(n) },
	} {
		t.Run(key, func(t *testing.T) {
			pay := func(n int) (holdfast.Result, error) {
				return client.Do(t.Context(), holdfast.Operation{Key: key, Request: requestOf(n)}, respond("paid"))
			}
			check.Equal(t, outcome(pay(7)), "executed paid")
			check.Equal(t, outcome(pay(8)), "key-reused")
			check.Equal(t, outcome(pay(7)), "replayed paid")
			check.Equal(t, len(check.Must(pay(7)).Header), 0)
		})
	}
	check.Equal(t, logs.count("WARN"), 0)
}

func TestAJobThatFailsReportsTheTypeOfItsError(t *testing.T) {
	client, logs := logging(t)
	client.Do(t.Context(), job("order-7"), func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
		return holdfast.Response{}, fmt.Errorf("mail: %w", &net.AddrError{Addr: "ada@example.com"})
	})
	check.Equal(t, check.Must(client.Lookup(t.Context(), "", "order-7")).Cause, "exception net.AddrError")
	check.Equal(t, []int{logs.count("WARN"), logs.count(`key=order-7 cause="exception net.AddrError"`)}, []int{1, 1})
}

// 0.3.0 treats money like an empty struct.
func TestUnexportedFieldsDoNotChangeTheFingerprint(t *testing.T) {
	client := store.Client(t)
	for key, requests := range map[string][]any{"old-first": {struct{}{}, money{7, "EUR"}}, "new-first": {money{7, "EUR"}, struct{}{}}} {
		for i, want := range []string{"executed paid", "replayed paid"} {
			check.Equal(t, outcome(client.Do(t.Context(), holdfast.Operation{Key: key, Request: requests[i]}, respond("paid"))), want)
		}
	}
}

func TestAFieldThatCannotBeComparedIsAnErrorUnlessItIsTagged(t *testing.T) {
	type refund struct {
		Order string
		cents int
	}
	type message struct {
		Cents      int
		deliveries int `json:"-"`
	}
	client := store.Client(t)
	for _, request := range []any{refund{"a", 100}, []*refund{{"a", 100}}, struct{ cents *int }{}} {
		_, err := client.Do(t.Context(), holdfast.Operation{Key: "k", Request: request}, nil)
		check.Equal(t, strings.Contains(err.Error(), ".cents, so different requests"), true)
	}
	for i, want := range []string{"executed paid", "replayed paid"} {
		check.Equal(t, outcome(client.Do(t.Context(), holdfast.Operation{Key: "k", Request: message{7, i}}, respond("paid"))), want)
	}
}

func TestAFailedJobIsHeldUnlessItIsRepeatable(t *testing.T) {
	client := store.Client(t)
	for _, c := range []struct {
		op   holdfast.Operation
		want string
	}{
		{holdfast.Operation{Key: "default"}, "outcome-unknown"},
		{holdfast.Operation{Key: "repeatable", Repeatable: true}, "executed paid"},
		{holdfast.Operation{Key: "critical", Repeatable: true, Endpoint: "POST /held"}, "outcome-unknown"},
	} {
		c.op.Request, c.op.Lease, c.op.Wait = 7, time.Second, 10*time.Second
		_, err := client.Do(t.Context(), c.op, func(_ context.Context, e *holdfast.Execution) (holdfast.Response, error) {
			check.Equal(t, e.Holds, c.want == "outcome-unknown")
			return holdfast.JSON(200, strings.NewReader("reading this would pay"))
		})
		check.Equal(t, strings.Contains(err.Error(), "is a stream"), true)
		result, err := client.Do(t.Context(), c.op, respond("paid"))
		if check.Equal(t, outcome(result, err), c.want); err != nil {
			check.Equal(t, []bool{strings.Contains(err.Error(), "ErrNotNow"), strings.Contains(err.Error(), "Repeatable")}, []bool{true, true})
		}
	}
}

func TestAReplayAcrossEndpointsIsLogged(t *testing.T) {
	client, logs := logging(t)
	for _, endpoint := range []string{"billing", "billing", "mail"} {
		check.Must(client.Do(t.Context(), holdfast.Operation{Key: "k", Request: holdfast.Digest{1}, Endpoint: endpoint}, respond("done")))
	}
	check.OK(t, client.Close())
	check.Equal(t, []int{logs.count("WARN"), logs.count("endpoint=mail other=billing")}, []int{1, 1})
}

func TestAResultThatCannotBeStoredCompletesItsKey(t *testing.T) {
	client, logs := logging(t)
	check.Equal(t, outcome(client.Do(t.Context(), job("k"), func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
		return holdfast.JSON(1, 7)
	})), "executed 7")
	check.Equal(t, logs.count("the store refuses a response"), 1)
	check.Equal(t, outcome(client.Do(t.Context(), job("k"), nil)), "replay-unavailable")
}
