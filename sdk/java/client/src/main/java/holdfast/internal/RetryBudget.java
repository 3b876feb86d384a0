package holdfast.internal;

import holdfast.RetryPolicy;

/** A token bucket that keeps clients from multiplying the load of a service in trouble. */
public final class RetryBudget {
    private final RetryPolicy policy;
    private final double capacity;
    private double tokens;
    private long filledAt = System.nanoTime();

    public RetryBudget(RetryPolicy policy) {
        this.policy = policy;
        capacity =
                policy.budgetShare() + policy.budgetPerSecond() == 0 ? 0 : Math.max(policy.budgetPerSecond() * 10, 10);
        tokens = capacity;
    }

    /** Whether the application has turned all resends off. */
    boolean isOff() {
        return capacity == 0;
    }

    public synchronized void recordCall() {
        tokens = Math.min(tokens + policy.budgetShare(), capacity);
    }

    public synchronized boolean tryResend() {
        if (!holds(1)) {
            return false;
        }
        tokens--;
        return true;
    }

    synchronized boolean holds(int resends) {
        long now = System.nanoTime();
        tokens = Math.min(tokens + (now - filledAt) / 1e9 * policy.budgetPerSecond(), capacity);
        filledAt = now;
        // Tolerates rounding: five times 0.2 allow one resend.
        return tokens >= resends - 0.000_001;
    }
}
