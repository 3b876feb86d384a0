package holdfast

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/traffic"
	"holdfast.invalid/holdfast/keys"
)

// Requests with these methods are counted even if they are not protected.
var changingMethods = []string{http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete}

// exchange is one request on its way through a middleware, over HTTP or gRPC. It has copies of what it needs later,
// because a handler may change its request.
type exchange struct {
	rules
	m              *Middleware
	method, target string
	header         http.Header
	source         traffic.Source
	counts         *traffic.Counts // Nil if the request is not counted.

	keyless   bool // The request names no key, valid or not.
	observed  bool
	key, line string // The key in the store, empty if the request passes, and the key as it was sent.
	scope     string // Empty if the key has none.
	caller    string // The id of the authenticated caller, or empty.

	execution *Execution   // Nil unless the request is executed under a grant.
	delivery  *requestBody // Nil unless the request is a protected webhook, and its whole body is buffered.
	call      reserveCall
	epoch     string
	completed time.Time // Of a replayed response.
}

func (m *Middleware) arrive(r *http.Request) *exchange {
	x := &exchange{rules: rules{m.options, unknownContract}, m: m, method: r.Method, target: targetOf(r)}
	if x.header = r.Header.Clone(); x.header != nil && r.Host != "" {
		x.header.Set("Host", r.Host)
	}
	x.source = traffic.Source{Tenant: m.client.tenant, Client: productOf(r.UserAgent())}
	if x.Tenant != nil {
		x.source.Tenant = x.Tenant(r)
	}
	if x.Endpoint != nil {
		x.source.Endpoint = x.Endpoint(r)
	}
	x.source.Endpoint = endpointName(cmp.Or(x.source.Endpoint, x.method+" "+x.path()))
	if x.source.Tenant != "" && x.protects(x.method, x.header) {
		x.contract = m.client.contracts.ofName(x.source.Tenant, x.source.Endpoint, x.Stage)
		x.checkPolicyOfPath()
	}
	// All browsers have one product in User-Agent, so their users would share one limit and one series of metrics.
	if name := x.contract.ClientHeader; name != "" {
		x.source.Client = cmp.Or(productOf(x.header.Get(name)), x.source.Client)
	}
	reporter := m.client.reporter
	if reporter != nil && (slices.Contains(x.Methods, x.method) || slices.Contains(changingMethods, x.method) || x.protects(x.method, x.header)) {
		reporter.Start()
		x.counts = &reporter.Counts
	}
	return x
}

func (x *exchange) path() string {
	path, _, _ := strings.Cut(x.target, "?")
	return path
}

// needsBody reports whether classify does. The application relies on a signature, so no policy switches its check off.
func (x *exchange) needsBody() bool {
	return x.Key.isSigned() || x.Key.needsBody && x.protects(x.method, x.header)
}

// classify sets the key of a request that is protected or observed, and reports the verdict of any other, unless an outer
// middleware does. unread says why the body is incomplete.
func (x *exchange) classify(r *http.Request, body []byte, unread *Refusal) *Refusal {
	found := foundKey{refusal: unread}
	if unread == nil {
		found.refusal = x.verify(body)
	}
	unverified := x.Key.isSigned() && found.refusal != nil
	if found.refusal == nil {
		found = x.findKey(x.header, body)
	}
	x.keyless = found == (foundKey{})
	isChild := keys.IsChild(found.key)
	if !unverified {
		x.observed = x.stage() == StageObserve
		found = x.admit(x.method, x.header, found, time.Now())
		x.checkKeySource(found.refusal)
	}
	if found.key != "" {
		x.line = found.line
		x.key, found.refusal = x.scoped(r, found.key)
	}
	if x.key != "" && x.Caller != nil && !x.Key.isWebhook() {
		x.caller = x.Caller(r)
	}
	if outer := x.holder(r.Context()); outer != nil {
		if outer.source.Endpoint != x.source.Endpoint {
			x.warn("an outer middleware holds the key, so the policy of this endpoint does not apply", "outer", outer.source.Endpoint)
		}
		x.key = ""
		return nil
	}
	if x.counts != nil {
		x.counts.AddRequest(x.source, !x.keyless, isChild)
	}
	switch {
	case found.refusal != nil && !x.observed:
		return x.refuse(found.refusal)
	case found.refusal != nil:
		x.refuse(found.refusal)
	case x.key == "" && x.protects(x.method, x.header):
		x.report("no-key", nil)
	case x.key == "":
		x.count("passed")
	case !x.observed:
		x.checkMounting(r)
	}
	return nil
}

func (x *exchange) verify(body []byte) *Refusal {
	if !x.Key.isSigned() {
		return nil
	}
	if len(body) > x.MaxRequestBytes {
		return refuse("signature-invalid", "the body is too long to be verified: send at most %d bytes", x.MaxRequestBytes)
	}
	return x.Key.verify(x.header, body, time.Now())
}

func (x *exchange) scoped(r *http.Request, key string) (string, *Refusal) {
	var scopes []string
	if x.Key.isWebhook() {
		// A sender delivers one event to several endpoints, and each has to run.
		scopes = append(scopes, x.source.Endpoint)
	}
	if x.Scope != nil {
		scopes = append(scopes, x.Scope(r))
	}
	if x.source.Tenant == "" || slices.Contains(scopes, "") {
		return "", tenantMissing
	}
	if scopes == nil {
		return key, nil
	}
	x.scope = strings.Join(scopes, " ")
	key, err := keys.Scoped(x.scope, key)
	if err != nil {
		return "", keyInvalid("%v", err)
	}
	return key, nil
}

// describe sets the call that reserves a key. body has over MaxRequestBytes if the request is longer than that.
func (x *exchange) describe(key string, body []byte) *Refusal {
	x.call = reserveCall{
		tenant: x.source.Tenant, key: key, endpoint: x.source.Endpoint, client: x.source.Client,
		lease: x.Lease, retention: x.Retention, wait: x.Wait, failsClosed: !x.failsOpen(), repeatable: x.Repeatable,
		correlationID: correlationID(x.header),
	}
	x.describeSender()
	if trace := x.header.Get("Traceparent"); len(trace) <= maxNameBytes && !strings.ContainsFunc(trace, isUnprintable) {
		x.call.traceparent = trace
	}
	if x.Key.isWebhook() {
		x.call.kind = pb.WorkKind_WORK_KIND_UNVERIFIED_WEBHOOK
		if x.Key.isSigned() {
			x.call.kind = pb.WorkKind_WORK_KIND_SIGNED_WEBHOOK
		}
		// Deliveries of one event may differ, so only their ids are compared.
		x.call.fingerprint = &pb.Fingerprint{Kind: &pb.Fingerprint_Digest{Digest: make([]byte, sha256.Size)}}
		return nil
	}
	headers, fits := x.describedHeaders(x.header)
	if !fits || len(x.call.sender.Fields) > maxFields {
		return notComparable()
	}
	x.call.fingerprint = &pb.Fingerprint{Kind: &pb.Fingerprint_Request{Request: &pb.Request{
		Method: x.method, Path: x.target, Headers: headers,
		Body: body[:min(len(body), x.MaxRequestBytes)], Partial: len(body) > x.MaxRequestBytes,
	}}}
	return nil
}

func (x *exchange) describeSender() {
	switch {
	case x.Key.unverified:
	// The headers of a delivery differ between its tries. The host name tells receivers with one endpoint name apart.
	case x.Key.isSigned():
		x.call.sender, x.call.shared = senderOf(x.call.key, hostOf(x.header), "", nil), x.SharedKeys
	default:
		x.call.fields = fieldsOf(x.header)
		x.call.sender = senderOf(x.call.key, hostOf(x.header), x.caller, x.call.fields)
		x.call.shared = x.SharedKeys || x.scope != ""
	}
}

// isPartial reports whether only a part of the request was compared. Its response must not be replayed then.
func (x *exchange) isPartial() bool { return x.call.fingerprint.GetRequest().GetPartial() }

// comparison returns what counts a request without a key that repeats an earlier one, or nil.
func (x *exchange) comparison() bodySink {
	if !x.keyless || x.counts == nil {
		return nil
	}
	hash := sha256.New()
	fmt.Fprintf(hash, "%q%q%q%q%q", x.source.Tenant, x.method, x.target, x.header["Authorization"], x.header["Cookie"])
	return func(chunk []byte, last bool) {
		if hash.Write(chunk); last {
			x.counts.Compare(x.source, [sha256.Size]byte(hash.Sum(nil)))
		}
	}
}

// refuse reports a refusal or a failure, and returns what the caller learns of it.
func (x *exchange) refuse(err error) *Refusal {
	refusal := refusalOf(err)
	if errors.Is(err, refusal) {
		err = nil
	}
	if refusal.outcome != nil && !refusal.sealed && x.isPartial() {
		refusal.Detail = fmt.Sprintf("the request was executed with status %d, and is longer than max_request_bytes, "+
			"so its response was not stored: do not send it again", refusal.outcome.Status)
	}
	if refusal == bodyConsumed {
		x.m.client.log.Error("the request body was read before the idempotency middleware", "endpoint", x.source.Endpoint)
	}
	x.report(Verdict(refusal.Code), err)
	return refusal
}

func (x *exchange) report(verdict Verdict, err error) {
	x.count(verdict)
	log := x.m.client.log
	// In an outage every request fails.
	if err != nil && x.m.client.advice.TakeTurn("failure with "+string(verdict)) {
		log.Warn("a call of the store failed", "endpoint", x.source.Endpoint, "verdict", verdict, "error", err)
	}
	if x.OnVerdict == nil {
		return
	}
	// On a goroutine of this package, a panic would end the process.
	defer func() {
		if cause := recover(); cause != nil {
			log.Error("the receiver of verdicts panicked", "cause", cause)
		}
	}()
	x.OnVerdict(Event{x.source.Endpoint, x.stage(), verdict, err})
}

// warn logs a mistake in the use of the middleware, once.
func (x *exchange) warn(message string, fields ...any) {
	x.m.advice.Once(message, append(fields, "endpoint", x.source.Endpoint)...)
}

func (x *exchange) count(verdict Verdict) {
	if x.counts != nil {
		unprotected := x.observed || verdict == "passed" || verdict == "no-key" || verdict == Unprotected
		x.counts.AddVerdict(x.source, string(verdict), unprotected, x.completed)
	}
}
