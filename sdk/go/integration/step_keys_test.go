package integration

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// walk runs attempts of a job that makes one call twice. The provider answers the step's first keys with statuses, any
// further one with 201, and replays all. The result has the numbers of the keys that each attempt has sent.
func walk(t *testing.T, statuses string, attempts int, isNamed bool, body func() io.Reader) string {
	var mu sync.Mutex
	var seen []string
	provider := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		step, number := "fee", 1
		if !isNamed {
			step = "POST http://" + r.Host + "/pay"
		}
		for name := step; number < 99 && r.Header.Get("Idempotency-Key") != keys.Quote(keys.Child("a", name)); number++ {
			name = fmt.Sprint(step, "#", number+1)
		}
		answer := append(strings.Fields(statuses), "201")[number-1]
		w.Header().Set("Idempotency-Status", "executed")
		w.Header().Set("Idempotency-Outcome", answer)
		if slices.Contains(seen, fmt.Sprint(number)) {
			w.Header().Set("Idempotent-Replayed", "true")
		}
		seen = append(seen, fmt.Sprint(number)+strings.TrimPrefix(fmt.Sprint(len(check.Must(io.ReadAll(r.Body)))), "4"))
		w.WriteHeader(check.Must(strconv.Atoi(strings.Replace(answer, "unknown", "400", 1))))
	}))
	client, caller := store.Client(t), &http.Client{Transport: &holdfast.Transport{}}
	for range attempts {
		client.Do(t.Context(), job("a"), func(ctx context.Context, _ *holdfast.Execution) (holdfast.Response, error) {
			if isNamed {
				ctx = holdfast.WithStep(ctx, "fee")
			}
			for range 2 {
				textOf(caller.Do(check.Must(http.NewRequestWithContext(ctx, "POST", provider+"/pay", body()))))
			}
			return holdfast.Response{}, holdfast.ErrNotNow
		})
		mu.Lock()
		seen = append(seen, "/")
		mu.Unlock()
	}
	return strings.Join(seen, " ")
}

func TestAStepTakesANewKeyOnlyAfterAnEarlierAttemptWasRefused(t *testing.T) {
	text := func() io.Reader { return strings.NewReader("five") }
	for statuses, want := range map[string]string{
		"400 404 422": "1 1 / 1 2 1 2 / 1 2 3 1 2 3 / 1 2 3 4 1 2 3 4 /",
		"400 500":     "1 1 / 1 2 1 2 / 1 2 1 2 / 1 2 1 2 /",
		"409":         "1 1 / 1 1 / 1 1 / 1 1 /",
		"unknown":     "1 1 / 1 1 / 1 1 / 1 1 /",
	} {
		check.Equal(t, walk(t, statuses, 4, true, text), want)
	}
	check.Equal(t, walk(t, "400 400", 2, false, text), "1 1 / 1 2 1 2 /")
	check.Equal(t, walk(t, "400", 2, true, func() io.Reader { return io.MultiReader(text()) }), "1 1 / 1 1 /")
	check.Equal(t, strings.HasSuffix(walk(t, strings.Repeat("400 ", 20), 17, true, text), " 14 15 16 /"), true)
}
