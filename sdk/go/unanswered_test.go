package holdfast

import (
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"testing"

	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// loopWarnings returns a function that counts the warnings about a retry loop.
func loopWarnings(t *testing.T) func() int {
	var logs strings.Builder
	log.SetOutput(&logs)
	t.Cleanup(func() { log.SetOutput(os.Stderr) })
	return func() int { return strings.Count(logs.String(), "retry loop") }
}

func TestOnlyARepeatedRequestWithoutAFinalAnswerIsLogged(t *testing.T) {
	long := strings.Repeat("7", maxComparedBytes+1)
	for name, c := range map[string]struct {
		answers  []any
		bodies   []string
		warnings int
	}{
		"an error":          {[]any{io.EOF}, []string{"7", "7", "7"}, 1},
		"a 5xx":             {[]any{504, 201}, []string{"7", "8", "7"}, 1},
		"no body":           {[]any{504}, []string{"", ""}, 1},
		"after a redirect":  {[]any{"307\nLocation: /moved", io.EOF, 201}, []string{"7", "7"}, 1},
		"two equal orders":  {[]any{201}, []string{"7", "7"}, 0},
		"a refusal":         {[]any{429}, []string{"7", "7"}, 0},
		"a stored 5xx":      {[]any{"500\nIdempotency-Status: executed"}, []string{"7", "7"}, 0},
		"another body":      {[]any{io.EOF}, []string{"7", "8"}, 0},
		"a body over limit": {[]any{io.EOF}, []string{long, long}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			warnings, base := loopWarnings(t), &scriptedBase{answers: c.answers}
			transport := &Transport{Base: base, Attempts: 1}
			for _, body := range c.bodies {
				send(t.Context(), transport, "POST", strings.NewReader(body))
				check.Equal(t, base.bodies[len(base.bodies)-1], body)
			}
			check.Equal(t, warnings(), c.warnings)
			check.Equal(t, base.keys[0] != base.keys[len(base.keys)-1], true)
		})
	}
}

func TestStreamsChildKeysAndForgottenRequestsAreNotLogged(t *testing.T) {
	warnings, transport := loopWarnings(t), &Transport{Base: &scriptedBase{answers: []any{io.EOF}}, Attempts: 1}
	for range 2 {
		send(t.Context(), transport, "POST", io.MultiReader(strings.NewReader("7")))
		send((&Execution{Attempt: Attempt{Key: "k"}}).attach(t.Context()), transport, "POST", http.NoBody)
	}
	for i := range maxUnanswered + 2 {
		send(t.Context(), transport, "POST", strings.NewReader(fmt.Sprint(i%(maxUnanswered+1))))
	}
	check.Equal(t, []int{warnings(), len(transport.unanswered.requests)}, []int{0, maxUnanswered})
}

func TestTheTextOfAnErrorYieldsOnlyAKeyThatItShows(t *testing.T) {
	dice := check.Dice(t)
	for range rounds {
		noise := check.Text(dice, 4, keyHeader+" ", `"`, ": holdfast: ", "\n", keys.New())
		e := &Error{Code: "connection-lost", Message: noise, key: keys.Quote(keys.New()), showsKey: dice.IntN(2) == 0}
		check.Equal(t, KeyOf(e), e.key)
		check.Equal(t, KeyOf(errors.New(noise+e.Error()+noise)), map[bool]string{true: e.key}[e.showsKey])
	}
	check.Equal(t, KeyOf(nil), "")
}
