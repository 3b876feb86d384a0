package holdfast

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

const rounds = 2000

func TestKeyHeadersRoundTripAndYieldOnlyValidKeys(t *testing.T) {
	dice := check.Dice(t)
	for range rounds {
		key := check.Text(dice, 4, "a", `"`, `\`, ",", ".", "hf1.", "hf1.eu.7.018f3c2e-7b1a-7c3d-9e4f-0123456789ab", " ", "é")
		parsed, _ := keys.FromHeader(keys.Quote(key))
		check.Equal(t, parsed == key, keys.Validate(key) == nil)
		if parsed, err := keys.FromHeader(check.Damage(dice, keys.Quote(key))); err == nil {
			check.OK(t, keys.Validate(keys.Child(parsed, key)))
			check.OK(t, keys.Validate(check.Must(keys.Scoped(key, parsed))))
		}
	}
}

func TestBodyKeysDifferExactlyIfTheirValuesDo(t *testing.T) {
	dice, valuesOf := check.Dice(t), map[string][2]string{}
	text := func() string {
		return check.Text(dice, 2, ":", "%3A", "/", "~", "1", `\`, `\ud800`, "\ufffd", "😀", "<")
	}
	for range rounds {
		name, values := text(), [2]string{text(), text()}
		pointer := "/" + strings.NewReplacer("~", "~0", "/", "~1").Replace(name)
		source := BodyKey("order", pointer+"/0", pointer+"/1")
		body := string(check.Must(json.MarshalIndent(map[string]any{name: values}, "", " ")))
		key := source.read(nil, []byte(strings.ReplaceAll(body, "😀", `\uD83D\ude00`))).key
		check.Equal(t, key, check.Must(keys.FromParts("order", values[0], values[1])))
		check.Equal(t, cmp.Or(valuesOf[key], values), values)
		valuesOf[key] = values
		if damaged := []byte(check.Damage(dice, body)); source.read(nil, damaged).refusal == nil {
			check.Equal(t, json.Valid(damaged), true)
		}
	}
}

func TestABodyKeyInAnotherCaseIsRefused(t *testing.T) {
	for _, body := range []string{`{"ID":7}`, `{"id":1,"Id":7}`} {
		check.Equal(t, BodyKey("order", "/id").read(nil, []byte(body)).result(), "key-invalid")
	}
}

func TestOnlyTheSignedBodyIsAccepted(t *testing.T) {
	dice, now, source := check.Dice(t), time.Unix(1_800_000_000, 0), StripeWebhook("old", "new")
	for range rounds {
		body, age := check.Text(dice, 9, "a", ".", "1"), dice.Int64N(800)-400
		mac := hmac.New(sha256.New, []byte("new"))
		fmt.Fprintf(mac, "%d.%s", now.Unix()-age, body)
		line := fmt.Sprintf("t=%d,v1=%s,v1=%x", now.Unix()-age, check.Text(dice, 5, "0", "z", ",", "="), mac.Sum(nil))
		accepts := func(line, body string) bool {
			return source.verify(http.Header{"Stripe-Signature": {line}}, []byte(body), now) == nil
		}
		check.Equal(t, accepts(line, body), -300 <= age && age <= 300)
		other := check.Damage(dice, body)
		check.Equal(t, other != body && (accepts(line, other) || accepts(check.Damage(dice, line), other)), false)
	}
}

func TestDatesPausesAndFencingTokensRoundTrip(t *testing.T) {
	dice := check.Dice(t)
	for range rounds {
		date := time.Unix(dice.Int64N(1<<37), 0).UTC()
		text := date.Format(http.TimeFormat)
		parsed, ok := parseFixdate(text)
		check.Equal(t, ok && parsed.Equal(date), true)
		damaged := check.Damage(dice, text)
		parsed, ok = parseFixdate(damaged)
		check.Equal(t, ok && parsed.Equal(date), damaged == text)

		seconds := dice.Uint64() >> dice.IntN(64)
		check.Equal(t, retryAfter(fmt.Sprint(seconds)), time.Duration(min(seconds, 1<<32-1))*time.Second)
		check.Equal(t, retryAfter(damaged) >= 0, true)

		token := FencingToken{seconds, dice.Uint64()}
		check.Equal(t, check.Must(ParseFencingToken(token.String())), token)
		damaged = check.Damage(dice, token.String())
		other, err := ParseFencingToken(damaged)
		check.Equal(t, err == nil && other.Compare(token) == 0, damaged == token.String())
	}
}

func TestStoredCallsRoundTrip(t *testing.T) {
	const method = "/holdfast.v1.Queries/GetContract"
	dice := check.Dice(t)
	for range rounds {
		sent := &pb.Contract{Policy: check.Text(dice, 6, "a", "%", "%41", " ", "+", "\n", "é")}
		failed := check.Must(status.New(codes.Code(1+dice.IntN(16)), sent.Policy).WithDetails(sent))
		_, ended, _ := decodeCall(method, check.Must(encodeCall(nil, failed)))
		check.Equal(t, proto.Equal(ended.Proto(), failed.Proto()), true)

		envelope := check.Must(encodeCall(sent, nil))
		reply, _, _ := decodeCall(method, envelope)
		check.Equal(t, reply.(*pb.Contract).Policy, sent.Policy)
		envelope.Body = envelope.Body[:dice.IntN(len(envelope.Body))]
		_, _, refusal := decodeCall(method, envelope)
		check.Equal(t, refusal.Code, CodeStoreRefused)
	}
}

func TestInvalidSettingsAreNamed(t *testing.T) {
	nodes := []string{"127.0.0.1:1"}
	for part, config := range map[string]Config{
		"no node":   {},
		"HOST:PORT": {Nodes: []string{"127.0.0.1"}},
		"https://":  {Nodes: []string{"http://127.0.0.1:1"}, TLS: &tls.Config{}},
		"hfat_":     {Nodes: nodes, Token: "secret"},
		"as Token":  {Nodes: nodes, TokenFile: "hfat_secret"},
		"Timeout":   {Nodes: nodes, Timeout: 30},
	} {
		if _, err := NewClient(config); err == nil || !strings.Contains(err.Error(), part) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", part, err)
		}
	}
	for part, options := range map[string]Options{
		"Stage":     {Stage: "on"},
		"Retention": {Retention: 3600},
		"OnFailure": {OnFailure: Store},
		"Pointers":  {Key: BodyKey("order", "id")},
		"header":    {Key: HeaderKey("a b")},
		"secret":    {Key: StandardWebhook("whsec_")},
	} {
		if _, err := NewMiddleware(nil, options); err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("%s: %v", part, err)
		}
	}
}
