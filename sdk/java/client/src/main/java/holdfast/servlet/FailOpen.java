package holdfast.servlet;

import holdfast.KeyRecord;
import holdfast.Reservation;
import holdfast.StoreException;
import holdfast.internal.FirstReserve;
import holdfast.internal.Store;

/** Reserves the key of a request, and decides whether the request runs unprotected if the store gives no outcome. */
final class FailOpen {
    private final Store store;
    private final Reservation reservation;
    private final boolean isAllowed;
    private final FirstReserve first;
    /** Null until the request has been through the gate. */
    private FirstReserve.Decision decision;

    FailOpen(Store store, Reservation reservation, String product, String correlationId, Rules rules) {
        this.store = store;
        this.reservation = reservation;
        isAllowed = rules.failsOpen();
        first = new FirstReserve(store, reservation, product, correlationId, isAllowed);
    }

    /** If the call fails, a node may still have the outcome. Otherwise this throws its {@link StoreException}. */
    Store.Reserved reserve() {
        try {
            return first.send();
        } catch (StoreException e) {
            if (reachesGate(e) && decide(e).reserved() != null) {
                return decision.reserved();
            }
            throw e;
        }
    }

    /** The error is that of {@link #reserve}. */
    boolean mayRunAfter(StoreException error) {
        return reachesGate(error)
                && switch (decide(error).passage()) {
                    case OPEN -> true;
                    case CLOSED -> false;
                    case UNDECIDED -> !isOverload(error) || isUnusedByLookup();
                };
    }

    /** A store that rejects the call is not unavailable: failing open would execute every retry. */
    private boolean reachesGate(StoreException error) {
        return isAllowed && (isOverload(error) || Refusal.isOutage(error));
    }

    private FirstReserve.Decision decide(StoreException error) {
        if (decision == null) {
            decision = first.passGate(isOverload(error));
        }
        return decision;
    }

    /** An overloaded store may refuse a replay too, so it has to show that the key is unused. */
    private boolean isUnusedByLookup() {
        try {
            KeyRecord.State state = store.lookupNewRequest(reservation.tenant(), reservation.key())
                    .map(KeyRecord::state)
                    .orElse(KeyRecord.State.ABSENT);
            return state == KeyRecord.State.ABSENT || state == KeyRecord.State.RELEASED;
        } catch (StoreException e) {
            return false;
        }
    }

    private static boolean isOverload(StoreException error) {
        return error.code().equals("overloaded");
    }
}
