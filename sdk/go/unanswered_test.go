package holdfast

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

func TestARepeatedRequestTakesOverTheKeyOfOneWithoutAFinalAnswer(t *testing.T) {
	long := strings.Repeat("7", maxComparedBytes+1)
	const failure = "500\nIdempotency-Status: executed\nIdempotency-Outcome: unknown"
	for name, c := range map[string]struct {
		answers []any
		bodies  []string
		isTaken bool // The last send has the key of the first.
	}{
		"an error":          {[]any{io.EOF}, []string{"7", "7", "7"}, true},
		"a 5xx":             {[]any{504, 201}, []string{"7", "8", "7"}, true},
		"no body":           {[]any{504}, []string{"", ""}, true},
		"after a redirect":  {[]any{"307\nLocation: /moved", io.EOF, 201}, []string{"7", "7"}, true},
		"a limit":           {[]any{429}, []string{"7", "7"}, true},
		"in progress":       {[]any{"409\nRetry-After: 1"}, []string{"7", "7"}, true},
		"a stored failure":  {[]any{failure}, []string{"7", "7"}, true},
		"a held key":        {[]any{"409\nStripe-Should-Retry: false"}, []string{"7", "7"}, true},
		"a denied retry":    {[]any{io.EOF, 403}, []string{"7", "7", "7"}, true},
		"a stored denial":   {[]any{io.EOF, "403\nIdempotency-Status: replayed"}, []string{"7", "7", "7"}, false},
		"a stored 401":      {[]any{io.EOF, "401\nIdempotency-Status: replayed"}, []string{"7", "7", "7"}, true},
		"a held denial":     {[]any{"403\nIdempotency-Status: unknown"}, []string{"7", "7"}, true},
		"a held 402":        {[]any{"402\nIdempotency-Status: unknown"}, []string{"7", "7"}, true},
		"a denial":          {[]any{403}, []string{"7", "7"}, false},
		"two equal orders":  {[]any{201}, []string{"7", "7"}, false},
		"after its answer":  {[]any{io.EOF, 201}, []string{"7", "7", "7"}, false},
		"a declined card":   {[]any{402}, []string{"7", "7"}, false},
		"another body":      {[]any{io.EOF}, []string{"7", "8"}, false},
		"a body over limit": {[]any{io.EOF}, []string{long, long}, false},
	} {
		t.Run(name, func(t *testing.T) {
			base := &scriptedBase{answers: c.answers}
			transport := &Transport{Base: base, Attempts: 1}
			for _, body := range c.bodies {
				send(t.Context(), transport, "POST", strings.NewReader(body))
				check.Equal(t, base.bodies[len(base.bodies)-1], body)
			}
			check.Equal(t, base.keys[0] == base.keys[len(base.keys)-1], c.isTaken)
		})
	}
}

func TestAKeyIsTakenOverOnceByTheSameCallerAndNotForEver(t *testing.T) {
	var u unanswered
	begin := func(token string) *http.Request {
		r := check.Must(http.NewRequest("POST", "http://bank.example/", strings.NewReader("7")))
		r.Header = http.Header{keyHeader: {keys.New()}, "Authorization": {token}, "X-Request-Id": {keys.New()}}
		return u.begin(r)
	}
	first := begin("ada")
	isTaken := func(token string) bool { return begin(token).Header.Get(keyHeader) == first.Header.Get(keyHeader) }
	outgoingCallOf(first).end(nil)
	check.Equal(t, []bool{isTaken("bob"), isTaken("ada"), isTaken("ada")}, []bool{false, true, false})
	outgoingCallOf(first).end(nil)
	u.requests[0].since = time.Now().Add(-maxUnansweredAge - time.Second)
	check.Equal(t, isTaken("ada"), false)
	for i := range maxUnanswered + 1 {
		outgoingCallOf(begin(fmt.Sprint(i))).end(nil)
	}
	check.Equal(t, len(u.requests), maxUnanswered)
}

func TestATryWithANewTokenOrSignatureTakesOverTheKeyOfItsCallerOnly(t *testing.T) {
	jwt := func(claims string) string {
		return "Bearer e30." + base64.RawURLEncoding.EncodeToString([]byte(claims)) + ".c2ln"
	}
	const aws = "AWS4-HMAC-SHA256 Credential="
	for _, c := range []struct {
		name, first, second string
		isTaken             bool
	}{
		{"Authorization", jwt(`{"iss":"a","sub":"ada","jti":1}`), jwt(`{"jti":2,"sub":"ada","iss":"a"}`), true},
		{"Authorization", jwt(`{"sub":"ada"}`), jwt(`{"sub":"bob"}`), false},
		{"Authorization", jwt(`{"iss":"a","sub":"ada"}`), jwt(`{"iss":"b","sub":"ada"}`), false},
		{"Authorization", jwt(`{"sub":"ada","org_id":1}`), jwt(`{"sub":"ada","org_id":2}`), false},
		{"Authorization", jwt(`{"uid":"ada"}`), jwt(`{"uid":"bob"}`), false},
		{"Authorization", aws + "ADA/20270109/eu, Signature=1", aws + "ADA/20270110/eu, Signature=2", true},
		{"Authorization", aws + "ADA/20270109/eu, Signature=1", aws + "BOB/20270109/eu, Signature=1", false},
		{"X-Signature", "1", "2", true},
		{"X-Amz-Date", "1", "2", true},
		{"X-Request-User", "ada", "bob", false},
		{"X-Request-Token", "ada", "bob", false},
		{"Grpc-Metadata-Macaroon", "ada", "bob", false},
		{"Cookie", "session=ada", "session=bob", false},
	} {
		var u unanswered
		begin := func(value string) *http.Request {
			r := check.Must(http.NewRequest("POST", "http://bank.example/", nil))
			r.Header = http.Header{keyHeader: {keys.New()}, c.name: {value}}
			return u.begin(r)
		}
		first := begin(c.first)
		outgoingCallOf(first).end(nil)
		check.Equal(t, []any{c, begin(c.second).Header.Get(keyHeader) == first.Header.Get(keyHeader)}, []any{c, c.isTaken})
	}
}

func TestASecondUnnamedCallIsSentOnlyAfterAFailure(t *testing.T) {
	for name, c := range map[string]struct {
		answers []any
		sends   int
	}{
		"a success":            {[]any{201}, 1},
		"a redirect to a page": {[]any{"303\nLocation: /done", 200}, 2},
		"a moved success":      {[]any{"307\nLocation: /moved", 201}, 2},
		"an error":             {[]any{io.EOF, 201}, 2},
		"a refusal":            {[]any{400, 503, 201}, 3},
	} {
		t.Run(name, func(t *testing.T) {
			base, ctx := &scriptedBase{answers: c.answers}, (&Execution{Key: "k"}).attach(t.Context())
			transport := &Transport{Base: base, Attempts: 1}
			for range 4 {
				(&http.Client{Transport: transport}).Do(check.Must(http.NewRequestWithContext(ctx, "POST", "http://bank.example/", strings.NewReader("7"))))
			}
			check.Equal(t, len(base.keys), c.sends)
			for range 2 {
				send(WithStep(ctx, "card"), transport, "POST", strings.NewReader("7"))
			}
			check.Equal(t, len(base.keys), c.sends+2)
		})
	}
}

func TestAnUnnamedCallBlocksAnotherWhileItRunsAndNotAfterItsBodyBroke(t *testing.T) {
	e, r := &Execution{}, check.Must(http.NewRequest("POST", "http://bank.example/", nil))
	first := check.Must(e.beginUnnamedCall(r))
	_, err := e.beginUnnamedCall(r)
	check.Equal(t, strings.Contains(err.Error(), "WithStep"), true)
	response := &http.Response{StatusCode: 200, Body: io.NopCloser(iotest.ErrReader(io.ErrUnexpectedEOF))}
	outgoingCallOf(first).end(response)
	io.ReadAll(response.Body)
	check.Must(e.beginUnnamedCall(r))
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
