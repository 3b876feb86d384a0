package holdfast;

import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;

/**
 * When a failed call is sent again.
 *
 * @param attempts sends of one call, the first included
 * @param backoff the longest pause before the first resend; it doubles with each further one
 * @param maxBackoff the longest pause before any resend
 * @param budgetShare resends that each call earns for all calls together
 * @param budgetPerSecond resends that each second earns
 */
public record RetryPolicy(
        int attempts, Duration backoff, Duration maxBackoff, double budgetShare, double budgetPerSecond) {
    public static final RetryPolicy DEFAULT =
            new RetryPolicy(4, Duration.ofMillis(100), Duration.ofSeconds(5), 0.2, 10);

    public RetryPolicy {
        if (attempts < 1
                || backoff.isNegative()
                || maxBackoff.isNegative()
                || !(budgetShare >= 0 && budgetPerSecond >= 0)) {
            throw new IllegalArgumentException("a retry policy needs at least 1 attempt, and no negative value");
        }
    }

    /** Returns a random pause (full jitter) after so many failed sends. */
    public Duration pause(int failures) {
        double longest = Math.min(Math.scalb((double) backoff.toNanos(), failures - 1), maxBackoff.toNanos());
        return Duration.ofNanos((long) (longest * ThreadLocalRandom.current().nextDouble()));
    }
}
