package holdfast;

import static java.util.Objects.requireNonNull;

import holdfast.internal.Bounds;
import holdfast.internal.Requester;
import java.time.Duration;

/** A request to execute something once. Begin with {@link #of}. What is null is left to the client or the policy. */
public record Reservation(
        String key,
        Fingerprint fingerprint,
        String tenant,
        String endpoint,
        Duration lease,
        Duration retention,
        Duration waitFor,
        Duration workLimit,
        boolean isRepeatable,
        Requester requester) {
    public Reservation {
        Keys.parse(key);
        requireNonNull(fingerprint, "fingerprint");
        Bounds.LEASE.check(lease);
        Bounds.RETENTION.check(retention);
        Bounds.WAIT.check(requireNonNull(waitFor, "waitFor"));
        Bounds.WORK_LIMIT.check(requireNonNull(workLimit, "workLimit"));
    }

    /** Throws {@link InvalidKeyException}. */
    public static Reservation of(String key, Fingerprint fingerprint) {
        return new Reservation(
                key, fingerprint, null, "default", null, null, Duration.ZERO, Duration.ofMinutes(5), false, null);
    }

    /** The same request under another key. */
    public Reservation withKey(String key) {
        return new Reservation(
                key, fingerprint, tenant, endpoint, lease, retention, waitFor, workLimit, isRepeatable, requester);
    }

    /** Default: the tenant of the client. */
    public Reservation withTenant(String tenant) {
        return new Reservation(
                key,
                fingerprint,
                requireNonNull(tenant),
                endpoint,
                lease,
                retention,
                waitFor,
                workLimit,
                isRepeatable,
                requester);
    }

    /** The name that selects the policy. Default: {@code default}. */
    public Reservation withEndpoint(String endpoint) {
        return new Reservation(
                key, fingerprint, tenant, endpoint, lease, retention, waitFor, workLimit, isRepeatable, requester);
    }

    /** How long the key stays in progress after its process has died. */
    public Reservation withLease(Duration lease) {
        return new Reservation(
                key, fingerprint, tenant, endpoint, lease, retention, waitFor, workLimit, isRepeatable, requester);
    }

    /** How long the response is kept. */
    public Reservation withRetention(Duration retention) {
        return new Reservation(
                key, fingerprint, tenant, endpoint, lease, retention, waitFor, workLimit, isRepeatable, requester);
    }

    /** How long to wait for a running attempt. Default: 0. */
    public Reservation withWaitFor(Duration waitFor) {
        return new Reservation(
                key, fingerprint, tenant, endpoint, lease, retention, waitFor, workLimit, isRepeatable, requester);
    }

    /** How long the lease is renewed. Default: 5 minutes. */
    public Reservation withWorkLimit(Duration workLimit) {
        return new Reservation(
                key, fingerprint, tenant, endpoint, lease, retention, waitFor, workLimit, isRepeatable, requester);
    }

    /**
     * States that the work is safe to repeat: after an exception or a crash the retry runs as a possible duplicate.
     * Otherwise the key is held. The severity {@code critical}, or a policy with {@code hold}, overrules it.
     */
    public Reservation withRepeatable(boolean isRepeatable) {
        return new Reservation(
                key, fingerprint, tenant, endpoint, lease, retention, waitFor, workLimit, isRepeatable, requester);
    }
}
