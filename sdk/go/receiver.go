package holdfast

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"slices"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/advice"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/keys"
)

// Several receivers of one signed event may have the same endpoint name, and each has to run. The event therefore has
// numbered keys. Each key has an owner record, whose fingerprint is the mark of the receiver that took the key.
// Marks cannot tell two receivers from one that has moved, so only the first run of an event is without the flag.
const (
	maxReceivers  = 8
	ownerEndpoint = "(webhook receivers)"
	ownerStep     = "holdfast receiver"
	// A fingerprint has at most 64 bytes: one block for the address, and the others for secrets.
	markBlockBytes   = 8
	maxMarkedSecrets = 7
)

// receiverMark identifies the receiver of one event by digests of its address and its secrets.
type receiverMark []byte

// likeness is the result of comparing two marks.
type likeness string

const (
	sameReceiver likeness = "same"
	// Only the address or only a secret is the same, as after a move or a rotation.
	assumedSameReceiver likeness = "assumed"
	otherReceiver       likeness = "other"
)

func markOf(host, path string, secretsOf func() []string, sent string) receiverMark {
	address := []byte(host)
	for i, b := range address {
		if 'A' <= b && b <= 'Z' {
			address[i] += 'a' - 'A'
		}
	}
	digest := sha256.Sum256(append(address, path...))
	mark := digest[:markBlockBytes]
	secrets := secretsOf()
	for _, secret := range secrets[:min(len(secrets), maxMarkedSecrets)] {
		mac := hmac.New(sha256.New, []byte(secret))
		mac.Write([]byte("holdfast receiver v1\x00" + sent))
		mark = append(mark, mac.Sum(nil)[:markBlockBytes]...)
	}
	return mark
}

func (m receiverMark) compare(theirs receiverMark) likeness {
	sameAddress := bytes.HasPrefix(theirs, m[:markBlockBytes])
	sameSecret := false
	for own := range slices.Chunk(m[markBlockBytes:], markBlockBytes) {
		for other := range slices.Chunk(theirs[min(len(theirs), markBlockBytes):], markBlockBytes) {
			sameSecret = sameSecret || bytes.Equal(own, other)
		}
	}
	switch {
	case sameAddress && sameSecret:
		return sameReceiver
	case sameAddress || sameSecret:
		return assumedSameReceiver
	default:
		return otherReceiver
	}
}

// receiverKey returns the key of an event for its receiver with this number, from 1.
func receiverKey(scope, sent string, number int) (string, error) {
	if number > 1 {
		scope = fmt.Sprintf("#%d %s", number, scope)
	}
	return keys.Scoped(scope, sent)
}

// reserveDelivery reserves the first key of the event that is not another receiver's, and leaves it in x.call. Only a
// failure of the first call may fail open: after that one, the event may be known to have run.
func (x *exchange) reserveDelivery() (d decision, mayFailOpen bool) {
	mark := markOf(x.header.Get("Host"), x.path(), x.Key.secrets, x.sent)
	for number := 1; number <= maxReceivers; number++ {
		key, err := receiverKey(x.scope, x.sent, number)
		if err != nil {
			return decision{err: err}, false
		}
		x.call.key = key
		// A delivery does not wait for the attempt of another receiver.
		immediate := x.call
		immediate.wait = 0
		if immediate.passesGate = number == 1 && x.failsOpen(); immediate.passesGate {
			// The event may be completed under the key of a second receiver. It has no such key if that would be invalid.
			immediate.otherKey, _ = receiverKey(x.scope, x.sent, 2)
		}
		d = x.m.client.reserve(rpc.NewRequest(), immediate)
		mayFailOpen = number == 1 && d.err != nil && !d.isRefusedAs(CodeInProgress, CodeOutcomeUnknown)
		d, isOthers := x.checkOwner(d, mark)
		if !isOthers && d.isRefusedAs(CodeInProgress) && x.call.wait > 0 {
			d, isOthers = x.checkOwner(x.m.client.reserve(context.Background(), x.call), mark)
		}
		if d.grant != nil {
			x.flagIfShared(d.grant)
		}
		if !isOthers {
			return d, mayFailOpen
		}
	}
	const format = "the event has reached %d other receivers with this endpoint name: give each a name of its own. " +
		"A new name " + advice.ChangesKeys
	return decision{err: refuse(CodeKeyReused, format, maxReceivers)}, false
}

// flagIfShared flags a grant if another receiver, which may be this one after a move, has the event.
func (x *exchange) flagIfShared(grant *Grant) {
	wasReleased := grant.Number > 1 && !grant.PossibleDuplicate
	if grant.Key != x.key || wasReleased && x.mayHaveSecondReceiver() {
		grant.PossibleDuplicate = true
		x.warn("an event may have run at another address with other secrets, so it runs as a possible duplicate: " +
			"give each of two receivers its own endpoint name, or keep the old secret of one that has moved. " +
			"A new name " + advice.ChangesKeys)
	}
}

// mayHaveSecondReceiver is also true if the store does not say.
func (x *exchange) mayHaveSecondReceiver() bool {
	second, err := receiverKey(x.scope, x.sent, 2)
	if err == nil {
		_, err = x.m.client.Lookup(context.Background(), x.call.tenant, second)
	}
	return !errors.Is(err, ErrNotFound)
}

// checkOwner reports whether a decision is on the key of another receiver. If that stays unknown, it returns the failure
// in place of the decision. In both cases a grant is released.
func (x *exchange) checkOwner(d decision, mark receiverMark) (_ decision, isOthers bool) {
	if d.err != nil && !d.isRefusedAs(CodeInProgress, CodeOutcomeUnknown) {
		return d, false
	}
	// A key under which an attempt may have run is not taken over, even if that attempt has written no owner record.
	isUnused := d.grant != nil && (d.grant.Number == 1 || !d.grant.PossibleDuplicate)
	owner, err := x.findOwner(mark, isUnused)
	if err != nil && d.grant != nil && x.failsOpenAfter(err) {
		return d, false
	}
	if owner == assumedSameReceiver {
		x.warn("an event came again with another address or other secrets, and counts as a duplicate: " +
			"if these are two receivers, give each its own endpoint name. A new name " + advice.ChangesKeys)
	}
	if err == nil && owner != otherReceiver {
		return d, false
	}
	if d.grant != nil {
		d.grant.drop()
	}
	return decision{err: err, epoch: d.epoch}, err == nil
}

// findOwner compares the mark with the owner record of x.call. With claims, it first tries to write that record.
func (x *exchange) findOwner(mark receiverMark, claims bool) (likeness, error) {
	ctx := context.Background()
	call := reserveCall{
		tenant: x.call.tenant, key: keys.Child(x.call.key, ownerStep), endpoint: ownerEndpoint,
		client: x.call.client, traceparent: x.call.traceparent, retention: x.Retention,
		fingerprint: &pb.Fingerprint{Kind: &pb.Fingerprint_Digest{Digest: mark}}, failsClosed: x.call.failsClosed,
	}
	if claims {
		d := x.m.client.reserve(ctx, call)
		if d.grant != nil {
			// After a failure the record still has the mark.
			d.grant.complete(ctx, &pb.Envelope{Status: http.StatusNoContent})
		}
		switch refusal, isRefusal := errors.AsType[*Refusal](d.err); {
		case d.err == nil:
			return sameReceiver, nil
		case !isRefusal:
			return "", d.err
		case !d.isRefusedAs(CodeKeyReused, CodeInProgress, CodeOutcomeUnknown):
			return "", storeUnavailable("the receiver of the event was not recorded ("+refusal.Code+")", refusal.RetryAfter)
		}
	}
	switch record, err := x.m.client.Lookup(ctx, call.tenant, call.key); {
	case errors.Is(err, ErrNotFound):
		return sameReceiver, nil // 0.3.0 writes no owner record.
	case err != nil:
		return "", err
	default:
		return mark.compare(record.Fingerprint), nil
	}
}

func (d decision) isRefusedAs(codes ...string) bool {
	refusal, ok := errors.AsType[*Refusal](d.err)
	return ok && slices.Contains(codes, refusal.Code)
}
