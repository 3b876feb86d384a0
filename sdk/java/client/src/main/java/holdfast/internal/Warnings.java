package holdfast.internal;

import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.time.Duration;

/** Reports mistakes and failures that recur with every call, each at most once a minute. */
public final class Warnings {
    private static final Duration PERIOD = Duration.ofMinutes(1);
    private static final int MAX_MESSAGES = 1024;

    private static RecentMap<String, Deadline> silentUntil = new RecentMap<>(MAX_MESSAGES);

    private Warnings() {}

    /** The message names code or settings, never data. */
    public static void warn(String message) {
        if (takeTurn(message)) {
            Tasks.LOG.log(Level.WARNING, message);
        }
    }

    /** All details of a message share its turn. */
    static void warn(String message, String details) {
        if (takeTurn(message)) {
            Tasks.LOG.log(Level.WARNING, message + ": " + details);
        }
    }

    /** For a mistake that only the stack locates. */
    public static void warnWithStack(String message) {
        if (takeTurn(message)) {
            Tasks.LOG.log(Level.WARNING, message, new Throwable("the stack of the call"));
        }
    }

    /** For a failure of the store, which every request has in an outage. Each error code has its own turn. */
    public static void warnOfFailure(String message, StoreException error) {
        if (takeTurn(message + error.code())) {
            Tasks.LOG.log(Level.WARNING, message + ": {0}", error.getMessage());
        }
    }

    static synchronized void forget() {
        silentUntil = new RecentMap<>(MAX_MESSAGES);
    }

    private static synchronized boolean takeTurn(String message) {
        boolean isDue = silentUntil.getOrCreate(message, Deadline::now).hasPassed();
        if (isDue) {
            silentUntil.put(message, Deadline.in(PERIOD));
        }
        return isDue;
    }
}
