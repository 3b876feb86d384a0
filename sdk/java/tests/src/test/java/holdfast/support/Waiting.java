package holdfast.support;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.internal.Deadline;
import java.time.Duration;
import java.util.concurrent.Callable;

/** Waits for events. The deadline only ends a test that hangs. */
public final class Waiting {
    public static final Duration LIMIT = Duration.ofMinutes(2);

    private Waiting() {}

    public static void eventually(String event, Callable<Boolean> hasHappened) throws Exception {
        Deadline deadline = Deadline.in(LIMIT);
        for (int pauseMs = 5; !hasHappened.call(); pauseMs = Math.min(pauseMs + 2, 200)) {
            assertThat(deadline.hasPassed())
                    .withFailMessage("it did not happen in time that %s", event)
                    .isFalse();
            Thread.sleep(pauseMs);
        }
    }
}
