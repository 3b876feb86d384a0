package holdfast;

import java.time.Duration;
import java.time.Instant;

/** Why a reservation is not executed. */
public sealed interface Outcome {
    /** It was executed before, with this response. */
    record Replay(Envelope envelope, Instant completedAt, Instant expiresAt) implements Outcome {}

    /** It was executed before, and only the status of its response is stored. */
    record ReplayUnavailable(int status) implements Outcome {}

    /** The key was used for another request. */
    record Mismatch() implements Outcome {}

    /** The key belongs to the credentials or the host name of another request, which may have been executed. */
    record OtherCaller() implements Outcome {}

    /** Another attempt is running. */
    record InProgress(Duration retryAfter) implements Outcome {}

    /** An attempt may have been executed, and the policy holds the key until that is resolved. */
    record Unknown(int attempt) implements Outcome {}

    /** A region that has failed may have executed it. */
    record InDoubt(Duration retryAfter) implements Outcome {}

    /** The region is in an older epoch than the key. */
    record Superseded(long epoch) implements Outcome {}

    /** The tagged key is older than the retention. */
    record Expired() implements Outcome {}

    /** A limit allows no grant now. Quota and window are null if the limit has none. */
    record Limited(String limit, Duration retryAfter, Long quota, Long windowSeconds) implements Outcome {}
}
