package holdfast.servlet;

import holdfast.Envelope;
import holdfast.Keys;
import holdfast.Outcome;
import holdfast.Reservation;
import holdfast.StoreException;
import holdfast.internal.Deadline;
import holdfast.internal.Grant;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import java.lang.System.Logger.Level;
import java.time.Duration;

/**
 * Finds the key of one receiver of a signed event. Receivers with the same endpoint name take numbered keys in the
 * order of their arrival. An owner record, whose fingerprint is a {@link ReceiverMark}, says whose each key is. Marks
 * cannot tell two receivers from one that has moved, so only the first run of an event is without the flag.
 */
record Receivers(IdempotencyFilter.Shared shared, Rules rules, ReceiverMark mark, String product) {
    private static final int MAX_RECEIVERS = 8;
    private static final String OWNER_ENDPOINT = "(webhook receivers)";

    /** The reservation of this receiver, and its outcome. */
    record Own(Reservation reservation, Store.Reserved reserved, boolean mayHaveRunElsewhere) {}

    static String key(String scope, String event, int number) {
        return Keys.scoped(number == 1 ? scope : "#" + number + " " + scope, event);
    }

    static String ownerKey(String key) {
        return Keys.child(key, "holdfast receiver");
    }

    /** Follows the first Reserve. The event may be known, so only an overload throws {@link StoreException}. */
    Own findOwn(Reservation first, Store.Reserved ofFirst, String scope, String event) throws Refusal {
        try {
            for (int number = 1; number <= MAX_RECEIVERS; number++) {
                Reservation candidate = first.withKey(key(scope, event, number));
                Store.Reserved reserved = number == 1 ? ofFirst : send(candidate.withWaitFor(Duration.ZERO));
                boolean isOwn = keepIfOwn(candidate, reserved);
                if (isOwn
                        && reserved.outcome() instanceof Outcome.InProgress
                        && !candidate.waitFor().isZero()) {
                    reserved = send(candidate);
                    isOwn = keepIfOwn(candidate, reserved);
                }
                if (isOwn) {
                    Grant grant = reserved.grant();
                    boolean isShared = grant != null && mayHaveRunElsewhere(grant, scope, event);
                    return new Own(candidate, reserved, isShared);
                }
            }
        } catch (StoreException e) {
            if (e.code().equals("overloaded")) {
                throw e;
            }
            Tasks.LOG.log(Level.WARNING, "the receiver of an event was not determined: {0}", e.getMessage());
            throw Refusal.of(e);
        }
        throw Refusal.of(new Outcome.Mismatch());
    }

    /** Also true if the store does not say. */
    private static boolean mayHaveSecond(Store store, String tenant, String scope, String event) {
        try {
            return store.lookup(tenant, key(scope, event, 2), null).isPresent();
        } catch (StoreException e) {
            return true;
        }
    }

    /** Whether a grant needs the flag because another receiver, which may be this one after a move, has the event. */
    private boolean mayHaveRunElsewhere(Grant grant, String scope, String event) {
        var facts = grant.facts();
        boolean isFirst = facts.key().equals(key(scope, event, 1));
        boolean wasReleased = facts.attempt() > 1 && !facts.isPossibleDuplicate();
        return !isFirst || (wasReleased && mayHaveSecond(shared.store(), facts.tenant(), scope, event));
    }

    /** Returns whether the key is this receiver's. Otherwise, and after an error, a grant is released. */
    private boolean keepIfOwn(Reservation candidate, Store.Reserved reserved) {
        Grant grant = reserved.grant();
        if (grant == null) {
            Outcome outcome = reserved.outcome();
            boolean isUsed = outcome instanceof Outcome.Replay
                    || outcome instanceof Outcome.InProgress
                    || outcome instanceof Outcome.Unknown;
            return !isUsed || matchesOwner(candidate);
        }
        boolean isOwn = false;
        try {
            // An earlier attempt that may have run without an owner record could be that of any receiver.
            boolean isUnused = grant.facts().attempt() == 1 || !grant.facts().isPossibleDuplicate();
            isOwn = (isUnused && becomeOwner(candidate)) || matchesOwner(candidate);
        } catch (StoreException e) {
            // This needs no gate: the request runs under its grant, with the flag if the event may have run before.
            isOwn = rules.failsOpen() && Refusal.isOutage(e);
            if (!isOwn) {
                throw e;
            }
        } finally {
            if (!isOwn) {
                grant.release(Deadline.in(rules.options().recordLimit));
            }
        }
        return isOwn;
    }

    /** Returns false if there is an owner record that has to be compared. */
    private boolean becomeOwner(Reservation candidate) {
        Store.Reserved owner = send(Reservation.of(ownerKey(candidate.key()), mark.fingerprint())
                .withTenant(candidate.tenant())
                .withEndpoint(OWNER_ENDPOINT)
                .withRetention(candidate.retention()));
        if (owner.grant() != null) {
            owner.grant().complete(Envelope.of(204), Deadline.in(rules.options().recordLimit));
            return true;
        }
        Outcome outcome = owner.outcome();
        if (outcome instanceof Outcome.Replay) {
            return true;
        }
        if (outcome instanceof Outcome.Mismatch
                || outcome instanceof Outcome.InProgress
                || outcome instanceof Outcome.Unknown) {
            return false;
        }
        throw new StoreException(
                Refusal.of(outcome).problem.code, "the owner record was not granted", true, Duration.ZERO);
    }

    /** A key without an owner record is one of version 0.3, which all receivers share. */
    private boolean matchesOwner(Reservation candidate) {
        ReceiverMark.Likeness likeness = shared.store()
                .lookup(
                        candidate.tenant(),
                        ownerKey(candidate.key()),
                        null,
                        record -> new ReceiverMark(record.get("fingerprint").text()))
                .map(mark::compare)
                .orElse(ReceiverMark.Likeness.SAME);
        if (likeness == ReceiverMark.Likeness.ASSUMED) {
            shared.checks().reportAssumedReceiver(candidate.endpoint());
        }
        return likeness != ReceiverMark.Likeness.OTHER;
    }

    private Store.Reserved send(Reservation reservation) {
        return shared.store().reserve(reservation, product, null, !rules.failsOpen());
    }
}
