package holdfast.internal;

import java.time.Duration;
import java.util.Locale;

/** The ranges of durations. The store would refuse an invalid retention only after the effect. */
public enum Bounds {
    LEASE(Duration.ofMillis(50), Duration.ofHours(1)),
    RETENTION(Duration.ofSeconds(1), Duration.ofDays(400)),
    WAIT(Duration.ZERO, Duration.ofMinutes(1)),
    WORK_LIMIT(Duration.ZERO, Duration.ofDays(400)),
    REPORT_PERIOD(Duration.ofMillis(100), Duration.ofMinutes(1)),
    TIMEOUT(Duration.ofMillis(1), Duration.ofDays(1));

    public final Duration min;
    final Duration max;

    Bounds(Duration min, Duration max) {
        this.min = min;
        this.max = max;
    }

    /** Returns the value, which may be null. Throws {@link IllegalArgumentException}. */
    public Duration check(Duration value) {
        if (value != null && (value.compareTo(min) < 0 || value.compareTo(max) > 0)) {
            throw new IllegalArgumentException("the %s is %s: write %s to %s"
                    .formatted(name().toLowerCase(Locale.ROOT).replace('_', ' '), value, min, max));
        }
        return value;
    }
}
