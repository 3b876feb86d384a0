package integration

import (
	"context"
	"errors"
	"fmt"
	"io"
	"mime/multipart"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-retryablehttp"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/integration/examples"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// forgetfulBank is a protected service whose first response is lost. It answers with the number of its charges.
func forgetfulBank(t *testing.T) string {
	var charges, requests atomic.Int32
	protected := protection(store.Client(t), holdfast.Options{}).Handler(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "charge ", charges.Add(1))
	}))
	return serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if protected.ServeHTTP(w, r); requests.Add(1) == 1 {
			panic(http.ErrAbortHandler)
		}
	}))
}

func retryingClient() *retryablehttp.Client {
	client := retryablehttp.NewClient()
	client.Logger, client.RetryWaitMin = nil, time.Millisecond
	return client
}

func TestARetryLoopAboveTheTransportChargesOnce(t *testing.T) {
	client := retryingClient()
	client.HTTPClient.Transport = &holdfast.Transport{Attempts: 1}
	for range 2 {
		// retryablehttp gives all copies of such a body one reader, so reading a copy would empty the request.
		body := strings.NewReader("card=4242")
		check.Equal(t, textOf(client.Post(forgetfulBank(t)+"/pay?user=ann", "text/plain", body)), "charge 1")
	}
}

func TestAFormThatIsEncodedAgainChargesOnce(t *testing.T) {
	client, bank := &http.Client{Transport: &holdfast.Transport{Attempts: 1}}, forgetfulBank(t)
	pay := func(amount string) (*http.Response, error) {
		var body strings.Builder
		form := multipart.NewWriter(&body)
		form.WriteField("amount", amount)
		form.Close()
		return client.Post(bank, form.FormDataContentType(), strings.NewReader(body.String()))
	}
	_, err := pay("7")
	check.Equal(t, err != nil, true)
	check.Equal(t, textOf(pay("9")), "charge 2")
	check.Equal(t, textOf(pay("7")), "charge 1")
}

func TestTheRecipesForARetryLoopChargeOnce(t *testing.T) {
	client, bank := examples.WithOneKey(retryingClient()), forgetfulBank(t)
	for _, want := range []string{"charge 1", "charge 2"} {
		check.Equal(t, textOf(client.Post(bank, "text/plain", strings.NewReader("7"))), want)
	}
	charge := check.Must(retryablehttp.NewRequest("POST", forgetfulBank(t), []byte("7")))
	examples.SetKey(charge, "charge")
	check.Equal(t, textOf(retryingClient().Do(charge)), "charge 1")

	echo := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { io.WriteString(w, r.Header.Get("Idempotency-Key")) }))
	check.Must(store.Client(t).Do(t.Context(), job("k"), func(ctx context.Context, e *holdfast.Execution) (holdfast.Response, error) {
		want := keys.Quote(e.ChildKey("charge"))
		check.Equal(t, textOf(client.Do(request(holdfast.WithStep(ctx, "charge"), echo, ""))), want)
		examples.SetKey(charge.WithContext(ctx), "charge")
		check.Equal(t, charge.Header.Get("Idempotency-Key"), want)
		return holdfast.Response{}, nil
	}))
}

// silentBase never answers, so the time limit cannot pass before the key is seen.
type silentBase struct{ key string }

func (b *silentBase) RoundTrip(r *http.Request) (*http.Response, error) {
	b.key = r.Header.Get("Idempotency-Key")
	<-r.Context().Done()
	//lint:ignore SA1019 It is closed when http.Client has noted its timeout.
	if timedOut := r.Cancel; timedOut != nil {
		<-timedOut
	}
	return nil, r.Context().Err()
}

func TestTheErrorOfATimeoutHasTheKey(t *testing.T) {
	for _, ofClient := range []bool{false, true} {
		base := &silentBase{}
		client, ctx := &http.Client{Transport: &holdfast.Transport{Base: base}}, t.Context()
		if ofClient {
			client.Timeout = time.Millisecond
		} else {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, time.Millisecond)
			defer cancel()
		}
		_, err := client.Do(request(ctx, "http://127.0.0.1/pay", ""))
		check.Equal(t, holdfast.KeyOf(fmt.Errorf("paying: %w", err)), base.key)
		check.Equal(t, []bool{err.(*url.Error).Timeout(), err.(net.Error).Timeout(), errors.Is(err, context.DeadlineExceeded)}, []bool{true, true, true})
		_, isOurs := errors.AsType[*holdfast.Error](err)
		check.Equal(t, isOurs || ofClient, true)
		check.Equal(t, strings.Contains(err.Error(), base.key), ofClient)
	}
}

func TestTheKeyOfAnErrorGetsTheLostResponse(t *testing.T) {
	client, bank := &http.Client{Transport: &holdfast.Transport{Attempts: 1}}, forgetfulBank(t)
	_, err := client.Do(request(t.Context(), bank, ""))
	check.Equal(t, post(bank, holdfast.KeyOf(err)), "200 replayed charge 1")
}
