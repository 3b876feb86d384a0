// Package check has what the tests of this module share.
package check

import (
	"fmt"
	"math/rand/v2"
	"os"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"
)

// Patience only ends a test that hangs.
const Patience = time.Minute

// Equal ends the test unless the values are deeply equal.
func Equal[T any](t testing.TB, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("\n got %.900s\nwant %.900s", fmt.Sprintf("%+v", got), fmt.Sprintf("%+v", want))
	}
}

// OK ends the test on an error.
func OK(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Must panics on an error.
func Must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Eventually polls a condition that raises no event.
func Eventually(t testing.TB, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(Patience); !holds(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the condition does not hold in time")
		}
	}
}

// Receive waits for an event.
func Receive[T any](t testing.TB, events <-chan T) (event T) {
	t.Helper()
	select {
	case event = <-events:
	case <-time.After(Patience):
		t.Fatal("the event does not happen in time")
	}
	return event
}

// Dice returns randomness whose seed a failure prints, and SEED sets.
func Dice(t testing.TB) *rand.Rand {
	seed, err := strconv.ParseUint(os.Getenv("SEED"), 10, 64)
	if err != nil {
		seed = rand.Uint64()
	}
	t.Logf("SEED=%d", seed)
	return rand.New(rand.NewPCG(seed, 0))
}

// Text joins 1 to most random pieces.
func Text(dice *rand.Rand, most int, pieces ...string) string {
	var text strings.Builder
	for range 1 + dice.IntN(most) {
		text.WriteString(pieces[dice.IntN(len(pieces))])
	}
	return text.String()
}

// Damage replaces, inserts or removes one byte.
func Damage(dice *rand.Rand, text string) string {
	at, b := dice.IntN(len(text)), string([]byte{byte(dice.Uint32())})
	return text[:at] + []string{b, b + text[at:at+1], ""}[dice.IntN(3)] + text[at+1:]
}
