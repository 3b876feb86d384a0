package holdfast

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/advice"
	"holdfast.invalid/holdfast/internal/omitted"
	"holdfast.invalid/holdfast/internal/rpc"
)

// worker names this process, so that the store can pause it alone if its attempts keep failing.
var worker = func() string {
	var random [8]byte
	rand.Read(random[:])
	return fmt.Sprintf("%x", random)
}()

// Operation is one use of a key. Key and Request are required.
type Operation struct {
	Tenant string // Default: that of the client.
	Key    string
	// Request is what the key is used for: a [Digest], or any other value, which the store compares by its JSON. A
	// key that was used for another request is refused. A struct without exported fields is compared by its texts and
	// numbers when a response is replayed. Any other unexported field is an error, unless it has the tag `json:"-"`.
	Request any
	// Endpoint selects the policy. It is compared with the request, unless that is a Digest. Default: "default".
	Endpoint string
	// Lease and Retention replace those of the policy.
	Lease, Retention time.Duration
	// Repeatable states that the work is safe to repeat: after an error or a crash the retry runs as a possible duplicate.
	// Otherwise the key is held. The severity critical, or a policy with on_lapse = "hold", overrules it.
	Repeatable bool
	// Wait is how long to wait for another attempt that is running.
	Wait time.Duration
	// WorkLimit is for how long [Client.Do] extends the lease. Default: 5 min.
	WorkLimit time.Duration
}

// Digest is a fingerprint that the caller has computed: 1 to 64 bytes.
type Digest []byte

// Reservation has either a grant or the response of an earlier attempt.
type Reservation struct {
	Grant  *Grant
	Replay *Response
}

// Reserve asks whether an operation may be executed. Most callers want [Client.Do], which also extends the lease and
// records the response.
//
// The error is a [*Refusal] if the store says no, and an [*Error] if it says nothing. A grant that arrives after ctx
// has ended is released.
func (c *Client) Reserve(ctx context.Context, op Operation) (Reservation, error) {
	return c.reserveOperation(ctx, op, pb.WorkKind_WORK_KIND_UNSPECIFIED)
}

func (c *Client) reserveOperation(ctx context.Context, op Operation, kind pb.WorkKind) (Reservation, error) {
	call, err := op.encode(c.tenant)
	if err != nil {
		return Reservation{}, err
	}
	call.kind = kind
	if ctx.Err() != nil {
		return Reservation{}, abandoned(ctx, true)
	}
	digest, uncompared := omitted.Find(op.Request)
	if len(uncompared) > 0 {
		return Reservation{}, fmt.Errorf("holdfast: the JSON of the request omits %s, so different requests would count as the same: "+
			"export such a field, tag it `json:\"-\"` if it does not matter, or pass another value as Request. Any way but the tag %s",
			strings.Join(uncompared, ", "), advice.ChangesFingerprints)
	}
	decided := make(chan decision)
	c.tasks.start(func() {
		d := c.reserve(context.Background(), call)
		select {
		case decided <- d:
		case <-ctx.Done():
			if d.grant != nil {
				d.grant.drop()
			}
		}
	})
	select {
	case <-ctx.Done():
		return Reservation{}, abandoned(ctx, false)
	case d := <-decided:
		if d.grant != nil {
			d.grant.omitted = digest
		}
		if d.replay == nil {
			return Reservation{Grant: d.grant}, errorOfJob(d.err)
		}
		if stored := valueOf(d.replay.Envelope, omittedHeader); stored != "" && digest != "" && stored != digest {
			return Reservation{}, keyReused()
		}
		c.checkEndpoint(call)
		response, refusal := decode(d.replay.Envelope)
		if refusal != nil {
			return Reservation{}, refusal
		}
		return Reservation{Replay: &response}, nil
	}
}

// checkEndpoint warns if a replay is that of another endpoint, as when two consumers use the id of one message as their
// key. Only a Digest allows that. It samples one replay a minute, in the background.
func (c *Client) checkEndpoint(call reserveCall) {
	if call.fingerprint.GetDigest() == nil || !c.advice.TakeTurn("replay at "+call.endpoint) {
		return
	}
	c.tasks.start(func() {
		ctx, cancel := context.WithTimeout(context.Background(), defaultRecordTimeout)
		defer cancel()
		if record, err := c.Lookup(ctx, call.tenant, call.key); err == nil && record.Endpoint != call.endpoint {
			c.log.Warn("a job got the response of another endpoint, and was not executed: if both have to run, name each in its key. "+
				"That "+advice.ChangesKeys,
				"endpoint", call.endpoint, "other", record.Endpoint)
		}
	})
}

func (op Operation) encode(tenant string) (reserveCall, error) {
	// The store sees the retention only after the effect.
	if err := checkTimes(op.Lease, op.Retention, op.Wait, op.WorkLimit); err != nil {
		return reserveCall{}, err
	}
	call := reserveCall{
		tenant: cmp.Or(op.Tenant, tenant), key: op.Key, endpoint: cmp.Or(op.Endpoint, "default"), client: program,
		lease: op.Lease, retention: op.Retention, wait: op.Wait, repeatable: op.Repeatable,
	}
	switch request := op.Request.(type) {
	case nil:
		return call, errors.New("holdfast: the operation has no Request: pass its input, or a Digest")
	case Digest:
		call.fingerprint = proto.CloneOf(&pb.Fingerprint{Kind: &pb.Fingerprint_Digest{Digest: request}})
	default:
		body, err := json.Marshal(request)
		if err != nil {
			return call, fmt.Errorf("holdfast: encoding the request: %w", err)
		}
		call.fingerprint = &pb.Fingerprint{Kind: &pb.Fingerprint_Request{Request: &pb.Request{
			Method: http.MethodPost, Path: "/", Body: body,
			Headers: []*pb.Header{{Name: "content-type", Value: []byte("application/json")}},
		}}}
	}
	return call, nil
}

func checkTimes(lease, retention, wait, workLimit time.Duration) error {
	return errors.Join(
		within("Lease", lease, minLease, maxLease), within("Retention", retention, minRetention, maxRetention),
		within("Wait", max(wait, 0), time.Millisecond, maxWait),
		within("WorkLimit", workLimit, time.Millisecond, maxRetention))
}

type reserveCall struct {
	tenant, key, endpoint  string
	client, traceparent    string
	correlationID          string
	fingerprint            *pb.Fingerprint
	lease, retention, wait time.Duration
	sender                 *pb.Sender // Nil if the key belongs to nobody.
	fields                 []field    // What sender has the digests of.
	shared, repeatable     bool
	kind                   pb.WorkKind
	// Nothing is executed if the call fails, so a grant that the call leaves behind can be released.
	failsClosed bool
	// If the call fails, the gate decides whether its request runs.
	passesGate bool
}

// decision has one of grant, replay and err.
type decision struct {
	grant  *Grant
	replay *pb.Replay
	err    error
	epoch  string // The value of Holdfast-Epoch.
	// The request may run without protection after err.
	isGateOpen bool
}

// request has a new nonce.
func (call reserveCall) request() *pb.ReserveRequest {
	request := &pb.ReserveRequest{
		Tenant: call.tenant, Key: call.key, Endpoint: call.endpoint, Fingerprint: call.fingerprint,
		Nonce: []byte(rand.Text()), ClientVersion: call.client,
		Sender: call.sender, Shared: call.shared, Repeatable: call.repeatable, CorrelationId: call.correlationID,
		Kind: call.kind,
	}
	if call.lease != 0 {
		request.LeaseMs = new(rpc.Millis(call.lease))
	}
	if call.kind == pb.WorkKind_WORK_KIND_JOB || call.kind == pb.WorkKind_WORK_KIND_SIGNED_WEBHOOK {
		request.Worker = worker
	}
	return request
}

func (c *Client) reserve(ctx context.Context, call reserveCall) (d decision) {
	request := call.request()
	if call.passesGate {
		ctx = rpc.FailingOpen(ctx)
	}
	answer, failure := c.sendReserve(ctx, call, request)
	if failure != nil && (!failure.Definite || answer.HasLostSend) && call.failsClosed {
		c.cluster.Withdraw(request)
	}
	err := errorOf(ctx, failure)
	if hasCode(err, CodeNotComparable) {
		err = notComparable()
	}
	response := answer.GetReserve()
	if err != nil && call.passesGate && (isOutage(err) || hasCode(err, "overloaded")) {
		d.isGateOpen, response = c.cluster.Gate(request, failure)
	}
	if err != nil && response == nil {
		return decision{err: err, isGateOpen: d.isGateOpen}
	}
	// An outcome such as in_doubt says nothing about an earlier send that was lost.
	if answer.HasLostSend && call.failsClosed && response.GetGranted() == nil && response.GetReplay() == nil {
		c.cluster.Withdraw(request)
	}
	if advice := response.GetOtherCaller().GetAdvice(); advice != "" && c.advice.TakeTurn("other caller at "+call.endpoint) {
		c.log.Warn("a request was refused, because its key belongs to another caller", "endpoint", call.endpoint, "advice", advice)
	}
	if epoch := response.GetEpoch(); epoch != nil {
		d.epoch = fmt.Sprintf("%s/%d=%d", epoch.Home, epoch.Partition, epoch.Epoch)
	}
	if granted := response.GetGranted(); granted != nil {
		d.grant = c.newGrant(call.tenant, call.key, granted, answer.Sent)
		d.grant.kind, d.grant.retention, d.grant.traceparent = call.kind, call.retention, call.traceparent
		if answer.HasLostSend {
			d.grant.lostReserve = proto.CloneOf(request)
		}
	} else if d.replay = response.GetReplay(); d.replay == nil {
		d.err = errorOfOutcome(response)
	}
	return d
}

// sendReserve answers the question of a store that needs one digest of several fields. Both calls have one nonce, so a
// lost send of the first one must not be withdrawn before the second has ended.
func (c *Client) sendReserve(ctx context.Context, call reserveCall, request *pb.ReserveRequest) (rpc.Answer, *rpc.Failure) {
	send := func() (rpc.Answer, *rpc.Failure) {
		request.WaitMs = new(rpc.Millis(call.wait))
		return c.cluster.Call(ctx, call.tenant, call.key,
			&pb.SessionCall{Traceparent: call.traceparent, Call: &pb.SessionCall_Reserve{Reserve: request}})
	}
	first, failure := send()
	names := first.GetReserve().GetOtherCaller().GetDigestFields()
	if len(names) == 0 || call.sender == nil {
		return first, failure
	}
	call.sender.JointDigest = jointDigest(call.key, call.fields, names)
	second, failure := send()
	second.HasLostSend = second.HasLostSend || first.HasLostSend
	return second, failure
}
