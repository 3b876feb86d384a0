package receipts

import (
	"encoding/base64"
	"net/http"
	"os"
	"strings"
	"testing"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/check"
)

func TestStatementsAreThoseOfThePythonPackage(t *testing.T) {
	python := string(check.Must(os.ReadFile("../../python/src/holdfast_client/_receipt_table.py")))
	for _, statement := range []string{Schema, labelSQL, lockSQL, enterSQL, sealSQL, isSealedSQL, hasEndedSQL, readSQL, writeSQL, terminateSQL} {
		if !strings.Contains(python, `"""`+statement+`"""`) {
			t.Errorf("it lacks %s", statement)
		}
	}
}

func TestTokensAndHeadersRoundTrip(t *testing.T) {
	dice := check.Dice(t)
	encode := func(number byte, value string) string { return string([]byte{number<<3 | 2, byte(len(value))}) + value }
	for range 2000 {
		text, epoch := check.Text(dice, 30, "a", "\x80", "\xff", "é", `"`), dice.Uint64N(2)
		header := http.Header{"Link": {text, "second"}}
		check.Equal(t, check.Must(decodeHeader(encodeHeader(header))), header)

		parse := func(claims string) (row, error) {
			signed := base64.RawURLEncoding.EncodeToString([]byte("\x01" + claims + strings.Repeat("m", macBytes)))
			return rowOf(holdfast.Attempt{Token: "1.2." + signed, Fencing: holdfast.FencingToken{Epoch: epoch}})
		}
		claims := "\x08\x96\x01" + encode(homeField, "eu") + encode(regionField, "us") + encode(fingerprintField, encode(digestField, text))
		r := check.Must(parse(claims))
		check.Equal(t, r.values[2:4], []any{[]byte(text), []string{"eu@us", "eu"}[epoch]})
		_, err := parse(claims[:dice.IntN(len(claims))])
		check.Equal(t, err != nil, true)
		if r, err := parse(check.Damage(dice, claims)); err == nil {
			check.Equal(t, len(r.label), 63)
		}
	}
}
