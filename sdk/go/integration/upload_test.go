package integration

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/labstack/echo/v5"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/holdfastgin"
	"holdfast.invalid/holdfast/internal/check"
)

// Half of the file is longer than the compared part, so the handler runs before the rest has arrived.
const file, comparedBytes = `"the first half of it, and the second half"`, 8

// upload is a request of which half of the body was sent.
type upload struct{ *net.TCPConn }

func beginUpload(t *testing.T, address string) upload {
	target := check.Must(url.Parse(address))
	conn := check.Must(net.Dial("tcp", target.Host))
	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(check.Patience))
	const head = "POST %s HTTP/1.1\r\nHost: shop\r\nIdempotency-Key: k\r\nContent-Length: %d\r\n\r\n%s"
	fmt.Fprintf(conn, head, target.RequestURI(), len(file), file[:len(file)/2])
	return upload{conn.(*net.TCPConn)}
}

func (u upload) answer() string {
	response := check.Must(http.ReadResponse(bufio.NewReader(u), nil))
	defer response.Body.Close()
	return strings.TrimSpace(fmt.Sprint(response.StatusCode, " ", response.Header.Get("Idempotency-Status")))
}

func (u upload) cut() string {
	u.CloseWrite()
	return u.answer()
}

func wholeUpload(address string) *http.Request {
	r := check.Must(http.NewRequest("POST", address, strings.NewReader(file)))
	r.Header.Set("Idempotency-Key", "k")
	r.Host = "shop"
	return r
}

// importer answers with this status if it cannot read the body.
func importer(status int) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if _, err := io.ReadAll(r.Body); err != nil {
			w.WriteHeader(status)
		} else if e := holdfast.FromContext(r.Context()); e != nil {
			fmt.Fprint(w, "flagged: ", e.PossibleDuplicate)
		}
	}
}

func TestTheResponseToABrokenBody(t *testing.T) {
	t.Parallel()
	const flagged, stored = "200 executed flagged: true", "409 replay-unavailable"
	for name, c := range map[string]struct {
		options      holdfast.Options
		path         string
		handler      http.HandlerFunc
		first, retry string
	}{
		"is not stored":                 {handler: importer(400), first: "400 released", retry: flagged},
		"is not stored as a success":    {handler: importer(200), first: "200 released", retry: flagged},
		"is not stored as a limit":      {handler: importer(413), first: "413 released", retry: flagged},
		"does not release by status":    {handler: importer(429), first: "429 released", retry: flagged},
		"does not release by OnFailure": {holdfast.Options{OnFailure: holdfast.Release}, "", importer(400), "400 released", flagged},
		"is not stored for Stripe":      {holdfast.Options{Profile: holdfast.ProfileStripe}, "", importer(500), "500 released", flagged},
		"lapses under hold":             {holdfast.Options{Wait: -1}, "/held", importer(400), "400 unknown", "409 outcome-unknown"},
		"is held in spite of OnFailure": {holdfast.Options{OnFailure: holdfast.Release}, "/held", importer(400), "400 unknown", "409 outcome-unknown"},
		"is stored if the handler says so": {handler: func(w http.ResponseWriter, r *http.Request) {
			holdfast.FromContext(r.Context()).SetDisposition(holdfast.Store)
			importer(400)(w, r)
		}, first: "400 executed", retry: stored},
		"is stored if it began earlier": {handler: func(w http.ResponseWriter, r *http.Request) {
			w.WriteHeader(201)
			io.Copy(io.Discard, r.Body)
		}, first: "201 executed", retry: stored},
		"is stored if the body is not read": {handler: holdfast.Response{Status: 404}.ServeHTTP, first: "404 executed", retry: stored},
	} {
		t.Run(name, func(t *testing.T) {
			c.options.MaxRequestBytes, c.options.Lease, c.options.Repeatable = comparedBytes, time.Hour, true
			address := serve(t, protection(store.Client(t), c.options).Handler(c.handler)) + c.path
			check.Equal(t, beginUpload(t, address).cut(), c.first)
			check.Equal(t, send(wholeUpload(address)), c.retry)
		})
	}
}

func TestABrokenBodyInGin(t *testing.T) {
	engine := gin.New()
	engine.POST("/", holdfastgin.Middleware(protection(store.Client(t), holdfast.Options{MaxRequestBytes: comparedBytes, Repeatable: true})), func(c *gin.Context) {
		if c.BindJSON(new(string)) == nil {
			c.String(200, "flagged: %v", holdfast.FromContext(c).PossibleDuplicate)
		}
	})
	address := serve(t, engine)
	check.Equal(t, beginUpload(t, address).cut(), "400 released")
	check.Equal(t, send(wholeUpload(address)), "200 executed flagged: true")
}

func TestAnUploadThatIsResetInHTTP2(t *testing.T) {
	events, began := make(chan holdfast.Event, 1), make(chan bool, 1)
	m := protection(store.Client(t), holdfast.Options{MaxRequestBytes: comparedBytes, OnVerdict: func(e holdfast.Event) { events <- e }})
	server := httptest.NewUnstartedServer(m.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		began <- true
		importer(400)(w, r)
	})))
	server.EnableHTTP2 = true
	server.StartTLS()
	defer server.Close()
	rest, phone := io.Pipe()
	r := check.Must(http.NewRequest("POST", server.URL, io.MultiReader(strings.NewReader(file), rest)))
	r.Header.Set("Idempotency-Key", "k")
	go server.Client().Do(r)
	check.Receive(t, began)
	phone.CloseWithError(io.ErrClosedPipe)
	check.Equal(t, check.Receive(t, events).Verdict, holdfast.Unknown)
}

// echoLimit fails like Echo's BodyLimit, whose error is no http.MaxBytesError.
type echoLimit struct{ io.ReadCloser }

func (l echoLimit) Read(p []byte) (int, error) {
	n, err := l.ReadCloser.Read(p)
	if err != nil {
		err = echo.ErrStatusRequestEntityTooLarge
	}
	return n, err
}

func TestALimitOfTheApplicationIsNoBrokenBody(t *testing.T) {
	const limit = 2 * comparedBytes
	for want, mount := range map[string]func(*holdfast.Middleware) http.Handler{
		"400 executed": func(m *holdfast.Middleware) http.Handler {
			return http.MaxBytesHandler(m.Handler(importer(400)), limit)
		},
		"422 executed": func(m *holdfast.Middleware) http.Handler {
			return m.Handler(http.MaxBytesHandler(importer(422), limit))
		},
		"413 executed": func(m *holdfast.Middleware) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				r = r.Clone(r.Context())
				r.Body = echoLimit{r.Body}
				m.Handler(importer(413)).ServeHTTP(w, r)
			})
		},
	} {
		check.Equal(t, send(wholeUpload(serve(t, mount(protection(store.Client(t), holdfast.Options{MaxRequestBytes: comparedBytes}))))), want)
	}
}

func TestABrokenBodyIsObservedAsAFailure(t *testing.T) {
	events := make(chan holdfast.Event, 1)
	options := holdfast.Options{Stage: holdfast.StageObserve, MaxRequestBytes: comparedBytes, OnVerdict: func(e holdfast.Event) { events <- e }}
	check.Equal(t, beginUpload(t, serve(t, protection(store.Client(t), options).Handler(importer(400)))).cut(), "400")
	check.Equal(t, check.Receive(t, events).Verdict, holdfast.Unknown)
}

// Otherwise its retry would run, and the rest of the first body would then have a second effect without a flag.
func TestAPausedUploadKeepsItsLease(t *testing.T) {
	t.Parallel()
	const lease = 2 * time.Second
	executions := make(chan *holdfast.Execution, 1)
	options := holdfast.Options{MaxRequestBytes: comparedBytes, Lease: lease, ReadTimeout: lease / 2}
	paused := beginUpload(t, serve(t, protection(store.Client(t), options).Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		executions <- holdfast.FromContext(r.Context())
		importer(400)(w, r)
	}))))
	e := check.Receive(t, executions)
	twoLeases := time.Now().Add(2 * lease)
	check.Eventually(t, func() bool { return e.Remaining() == 0 || e.Remaining() > time.Until(twoLeases) })
	check.Equal(t, e.Remaining() > 0, true)
	io.WriteString(paused, file[len(file)/2:])
	check.Equal(t, paused.answer(), "200 executed")
}

func TestTheReadTimeoutOfTheServerEndsAStalledUpload(t *testing.T) {
	t.Parallel()
	options := holdfast.Options{MaxRequestBytes: comparedBytes, Lease: time.Hour, Repeatable: true}
	protected := protection(store.Client(t), options).Handler(importer(400))
	impatient := httptest.NewUnstartedServer(protected)
	impatient.Config.ReadTimeout = 2 * time.Second
	impatient.Start()
	defer impatient.Close()
	check.Equal(t, beginUpload(t, impatient.URL).answer(), "400 released")
	check.Equal(t, send(wholeUpload(serve(t, protected))), "200 executed flagged: true")
}
