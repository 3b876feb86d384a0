package holdfast.internal;

import holdfast.Fingerprint;
import holdfast.Reservation;
import holdfast.StoreException;
import java.util.function.Predicate;

/** The Reserve of a request that has just arrived, and the only way on which such a request fails open. */
public final class FirstReserve {
    private final Store store;
    private final Reservation reservation;
    private final Call call;
    /** Null if the request fails closed. */
    private final FailingCall failing;

    private boolean isGateOpen;

    /** The correlation id may be null. */
    public FirstReserve(
            Store store,
            Reservation reservation,
            WorkKind kind,
            String product,
            String correlationId,
            boolean failsOpen) {
        this.store = store;
        this.reservation = reservation;
        call = store.reserveCall(reservation, kind, product).ofNewRequest();
        call.body().putAll(Json.object("correlation_id", correlationId));
        failing = failsOpen ? new FailingCall(store.caller()) : null;
    }

    /**
     * Returns the outcome, which the gate may have from a node after an outage or an overload. Otherwise this throws
     * the call's {@link StoreException}. The call waits only briefly for a node that is behind.
     */
    public Store.Reserved reserve(Predicate<StoreException> isOutage) {
        try {
            return send();
        } catch (StoreException e) {
            boolean isOverload = e.code().equals("overloaded");
            // A store that rejects the call is not unavailable: failing open would execute every retry.
            if (failing == null || !(isOverload || isOutage.test(e))) {
                throw e;
            }
            var gate = new Gate(store.caller(), call.asPeek());
            try {
                isGateOpen = gate.pass(failing.since(isOverload), isOverload);
            } catch (InterruptedException interrupted) {
                Thread.currentThread().interrupt();
            }
            if (gate.completed() == null) {
                throw e;
            }
            return gate.completed();
        }
    }

    /** Whether the request may run without protection after {@link #reserve} has thrown. */
    public boolean isGateOpen() {
        return isGateOpen;
    }

    /** Gives the store the delivery of this webhook. Returns whether its sender is to get a 2xx. */
    public boolean keep(Fingerprint.Request delivery, Deadline limit) {
        var body = Json.object("reserve", call.body(), "delivery", Wire.members(delivery));
        // A call without a key stays out of sessions, which do not carry this one.
        return store.caller()
                .call(
                        new Call("keep", "", body, call.tenant(), null, limit),
                        answer -> Boolean.TRUE.equals(
                                answer.json().get("acknowledge").value()));
    }

    private Store.Reserved send() {
        try {
            return store.reserve(reservation, call, failing == null, failing);
        } finally {
            if (failing != null) {
                failing.end();
            }
        }
    }
}
