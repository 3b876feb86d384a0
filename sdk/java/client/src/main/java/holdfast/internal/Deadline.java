package holdfast.internal;

import java.time.Duration;

/** A moment on the monotonic clock. */
public record Deadline(long nanoTime) {
    public static Deadline now() {
        return new Deadline(System.nanoTime());
    }

    public static Deadline in(Duration duration) {
        return now().plus(duration);
    }

    public Deadline plus(Duration duration) {
        return new Deadline(nanoTime + duration.toNanos());
    }

    public Deadline orEarlier(Deadline other) {
        return isBefore(other) ? this : other;
    }

    boolean isBefore(Deadline other) {
        return nanoTime - other.nanoTime < 0;
    }

    /** Is never negative. */
    public Duration remaining() {
        return Duration.ofNanos(Math.max(nanoTime - System.nanoTime(), 0));
    }

    public boolean hasPassed() {
        return nanoTime - System.nanoTime() <= 0;
    }
}
