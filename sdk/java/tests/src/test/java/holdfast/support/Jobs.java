package holdfast.support;

import static holdfast.support.Waiting.eventually;
import static java.util.Objects.requireNonNull;

import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.KeyRecord;
import holdfast.Reservation;
import holdfast.internal.Call;
import holdfast.internal.Wire;
import java.util.List;
import java.util.UUID;

/** Reservations and effects that many tests need. */
public final class Jobs {
    public static final Envelope PAID = Envelope.json(201, "{\"paid\":\"€5\"}");

    private Jobs() {}

    public static Reservation job(String key) {
        return Reservation.of(key, Fingerprint.ofJson("{\"cents\":500}"));
    }

    public static Reservation job() {
        return job(UUID.randomUUID().toString());
    }

    public static Envelope never(Execution execution) {
        throw new AssertionError("the effect was executed");
    }

    /** Returns the attempt of another process, which the test ends as it likes. */
    public static Execution begin(HoldfastClient client, Reservation job) {
        return new Execution(requireNonNull(client.store().reserve(job).grant()), List.of());
    }

    /** Ends the lease at the store, unknown to the attempt: it is dead or paused. */
    public static void expire(HoldfastClient client, Execution attempt) throws Exception {
        attempt.grant().lapse();
        String token = attempt.grant().facts().token();
        client.store()
                .caller()
                .call(
                        Call.onKey("extend", attempt.tenant(), attempt.key(), "token", token, "lease_ms", 50),
                        Wire::isCurrent);
        eventually("the lease ends", () -> state(client, attempt.key()) != KeyRecord.State.HELD);
    }

    public static KeyRecord.State state(HoldfastClient client, String key) {
        return client.lookup(key).map(KeyRecord::state).orElse(KeyRecord.State.ABSENT);
    }
}
