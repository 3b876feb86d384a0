package holdfast;

import java.time.Duration;

/** Receives events for metrics, from any thread. It must not block. */
public interface HoldfastListener {
    /** A call such as {@code reserve} has ended, after all its sends. The result is {@code ok} or an error code. */
    default void onCall(String call, String result, Duration duration) {}

    /**
     * A request or a job has ended. The verdict is an {@code Idempotency-Status}, the code of a problem, {@code no-key}
     * or {@code died}. At the stage observe it has the prefix {@code observed-}.
     */
    default void onVerdict(String endpoint, String verdict) {}
}
