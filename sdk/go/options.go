package holdfast

import (
	"cmp"
	"errors"
	"math"
	"net/http"
	"strings"
	"time"
)

// Stage says which requests of an endpoint are protected.
type Stage string

const (
	StageOff      Stage = "off"      // All requests pass.
	StageObserve  Stage = "observe"  // All requests pass, and their would-be verdicts are counted.
	StageOptional Stage = "optional" // Requests with a key are protected, and others pass.
	StageRequired Stage = "required" // Requests without a key are refused.
	StageStrict   Stage = "strict"   // Like StageRequired, and nothing is executed without the store.
)

var stages = []Stage{StageOff, StageObserve, StageOptional, StageRequired, StageStrict}

// Profile selects the statuses and headers that clients expect.
type Profile string

const (
	ProfileDefault Profile = "default"
	ProfileIETF    Profile = "ietf"
	ProfileStripe  Profile = "stripe"
	ProfileOASIS   Profile = "oasis"
)

// Options configures a [Middleware]. The zero value is valid, and leaves the rules to the store's policies.
type Options struct {
	// Tenant returns the tenant of the authenticated caller; "" is refused with 401. Default: that of the client.
	Tenant func(*http.Request) string
	// Scope returns the authenticated caller, who then has keys of its own; "" is refused with 401. Without it, a key
	// belongs to the credentials and the host name that first used it, and anyone else gets other-caller.
	Scope func(*http.Request) string
	// Caller returns the id of the authenticated caller, or "" for an anonymous one. Its retry is then replayed even if
	// its token or session was renewed, and anyone else gets other-caller. Unlike Scope it changes no key. For a user who
	// can act for several accounts, the id names the account too.
	Caller func(*http.Request) string
	// SharedKeys states that all callers are one, so each gets the response of a key whatever its credentials are.
	SharedKeys bool
	// Endpoint returns the name that selects the policy. Default, and for "": method and path. If paths contain
	// identifiers, return the route. A signed webhook needs it.
	Endpoint func(*http.Request) string
	// Key says where the key is. Default: the header of the profile.
	Key KeySource
	// Methods are those for which a stage requires a key. Default: POST and PATCH. Any other write is protected if it
	// has a key in its header.
	Methods []string

	Profile Profile
	// Locked answers in-progress with 423, for clients that never retry a 409.
	Locked bool
	// Pages is the URL prefix of the error pages. Default: "/errors/".
	Pages string
	// Challenge is the WWW-Authenticate header of a 401. Default: `Bearer realm="api"`.
	Challenge string

	// Stage, Lease and Retention replace those of the policy.
	Stage            Stage
	Lease, Retention time.Duration
	// Repeatable states that the handler is safe to repeat: after a failure or a crash the retry runs as a possible
	// duplicate. The severity critical, or a policy with on_lapse = "hold", overrules it.
	Repeatable bool
	// OnFailure is [Release] or [Lapse], for a 5xx, a 408, or most 4xx of a webhook. By default the failure of a request
	// is stored, and the key of a webhook is held. The severity critical, or on_lapse = "hold", overrules Release.
	OnFailure Disposition

	// Wait is how long a request waits for a running attempt of its key. Default: 10 s. Negative: not at all.
	Wait time.Duration
	// WorkLimit is for how long the lease of an execution is extended. Default: 5 min.
	WorkLimit time.Duration
	// ReadTimeout limits the arrival of the compared part of a request body. Default: 30 s.
	ReadTimeout time.Duration
	// RecordTimeout is how long a caller waits until its response is stored. Default: 5 s.
	RecordTimeout time.Duration
	// StreamAfter is the silence after which a flushed response counts as a stream. Default: 1 s.
	StreamAfter time.Duration
	// MaxRequestBytes of a body are compared. A longer request is executed once and cannot be replayed. Default:
	// 256 KiB, and for webhooks the maximum of 1 MiB.
	MaxRequestBytes int
	// MaxBufferedBytes limits all request bodies together, and again all response bodies. Default: 256 MiB.
	MaxBufferedBytes int
	// MaxProtected and MaxObserved limit the requests at a time. Defaults: 16,384 and 1,024.
	MaxProtected, MaxObserved int

	// OnVerdict receives the result of each request, for metrics. It is called concurrently, and must not block.
	OnVerdict func(Event)
}

// Event is the result of a request; at [StageObserve], the result that protection would have had.
type Event struct {
	Endpoint string
	Stage    Stage
	// Verdict is one of the constants, the code of a [Refusal], "no-key", "died", "caller-gone" or "unseen". A second
	// event, "failed-late", follows if a handler panics after its response was stored.
	Verdict Verdict
	// Err is the failure of a call of the store, if there was one.
	Err error
}

func (o Options) validate() error {
	err := errors.Join(
		oneOf("Stage", o.Stage, stages...),
		oneOf("Profile", o.Profile, ProfileDefault, ProfileIETF, ProfileStripe, ProfileOASIS),
		checkTimes(o.Lease, o.Retention, o.Wait, o.WorkLimit),
		within("ReadTimeout", o.ReadTimeout, time.Millisecond, time.Hour),
		within("RecordTimeout", o.RecordTimeout, time.Millisecond, time.Hour),
		within("StreamAfter", o.StreamAfter, time.Millisecond, time.Hour),
		within("MaxRequestBytes", o.MaxRequestBytes, 1, maxBodyBytes),
		within("MaxBufferedBytes", o.MaxBufferedBytes, 1, math.MaxInt/2),
		within("MaxProtected", o.MaxProtected, 1, math.MaxInt32),
		within("MaxObserved", o.MaxObserved, 1, math.MaxInt32),
		o.Key.err)
	if o.OnFailure != ByOutcome && o.OnFailure != Release && o.OnFailure != Lapse {
		err = errors.Join(err, errors.New("holdfast: OnFailure is neither Release nor Lapse: the policy names stored statuses"))
	}
	if o.Key.isSigned() && o.Endpoint == nil {
		err = errors.Join(err, errors.New("holdfast: a signed webhook has no Endpoint: give it a name that no other receiver of the "+
			`tenant has. One that is in use keeps its present name, such as "POST /hooks/stripe", so that earlier events stay known`))
	}
	return err
}

func (o Options) withDefaults() *Options {
	if o.Key.isWebhook() {
		// No sender delivers an event again after this time.
		o.Retention = cmp.Or(o.Retention, 31*day)
		o.MaxRequestBytes = cmp.Or(o.MaxRequestBytes, maxBodyBytes)
	}
	o.Methods = strings.Fields(strings.ToUpper(cmp.Or(strings.Join(o.Methods, " "), "POST PATCH")))
	o.Pages = cmp.Or(o.Pages, "/errors/")
	o.Challenge = cmp.Or(o.Challenge, `Bearer realm="api"`)
	o.Wait = cmp.Or(o.Wait, 10*time.Second)
	o.WorkLimit = cmp.Or(o.WorkLimit, defaultWorkLimit)
	o.ReadTimeout = cmp.Or(o.ReadTimeout, 30*time.Second)
	o.RecordTimeout = cmp.Or(o.RecordTimeout, defaultRecordTimeout)
	o.StreamAfter = cmp.Or(o.StreamAfter, time.Second)
	o.MaxRequestBytes = cmp.Or(o.MaxRequestBytes, defaultBodyBytes)
	o.MaxBufferedBytes = cmp.Or(o.MaxBufferedBytes, 256<<20)
	o.MaxProtected = cmp.Or(o.MaxProtected, 16_384)
	o.MaxObserved = cmp.Or(o.MaxObserved, 1024)
	return &o
}
