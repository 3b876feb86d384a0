package holdfast.internal;

import holdfast.StoreException;
import java.time.Duration;

/**
 * The cause of a failure if something other than a node has answered, such as a sidecar that is starting. That says
 * nothing about the call itself, so a later one may succeed.
 */
public final class ForeignAnswer extends Exception {
    private static final long serialVersionUID = 1;
    private static final Duration PAUSE = Duration.ofSeconds(1);

    private ForeignAnswer(int status) {
        super("a response with status " + status, null, false, false);
    }

    public static boolean isCauseOf(StoreException error) {
        return error.getCause() instanceof ForeignAnswer;
    }

    /** Returns the failure of one send. Without {@code resendAfter} its call is not sent again. */
    static StoreException failure(String code, int status, boolean isDefinite, Duration resendAfter) {
        String detail = "status " + status + " is not from a node: check the address, and proxies on the way";
        return new StoreException(code, detail, isDefinite, resendAfter, new ForeignAnswer(status));
    }

    /** Returns the failure of a whole call. Without a pause, jobs and completions would give up for good. */
    static StoreException invitingRetry(StoreException error) {
        return isCauseOf(error)
                ? new StoreException(error.code(), error.detail(), error.isDefinite(), PAUSE, error.getCause())
                : error;
    }
}
