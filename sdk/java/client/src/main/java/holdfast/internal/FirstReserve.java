package holdfast.internal;

import holdfast.Reservation;
import holdfast.StoreException;

/** The Reserve of a request that has just arrived, and the only way on which such a request fails open. */
public final class FirstReserve {
    private final Store store;
    private final Reservation reservation;
    private final Call call;
    /** Null if the request fails closed. */
    private final FailingCall failing;

    /** What becomes of a request without an outcome. */
    public enum Passage {
        OPEN,
        CLOSED,
        /** The nodes are older than 0.9.0, and cannot be asked. */
        UNDECIDED
    }

    /** {@code reserved} is null unless the key is completed, in which case it has the outcome. */
    public record Decision(Passage passage, Store.Reserved reserved) {}

    /** The correlation id may be null. */
    public FirstReserve(Store store, Reservation reservation, String product, String correlationId, boolean failsOpen) {
        this.store = store;
        this.reservation = reservation;
        call = store.reserveCall(reservation, product).ofNewRequest();
        call.body().putAll(Json.object("correlation_id", correlationId));
        failing = failsOpen ? new FailingCall(store.caller()) : null;
    }

    /** Throws a {@link StoreException}. The call waits only briefly for a node that is behind. */
    public Store.Reserved send() {
        try {
            return store.reserve(reservation, call, failing == null, failing);
        } finally {
            if (failing != null) {
                failing.end();
            }
        }
    }

    /** Follows an outage or an overload of a request that fails open. */
    public Decision passGate(boolean isOverload) {
        Deadline since = failing.since(isOverload);
        Gate.Decision own = new Gate(store.caller(), call.asPeek(), since, isOverload).decide();
        Passage passage = switch (own.evidence()) {
            case BLOCKS -> Passage.CLOSED;
            case OLD -> Passage.UNDECIDED;
            case REFUSED, SILENT, UNUSED -> Passage.OPEN;
        };
        return new Decision(passage, own.reserved());
    }
}
