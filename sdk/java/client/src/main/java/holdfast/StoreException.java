package holdfast;

import java.time.Duration;
import java.util.Optional;

/** A call to the store has no outcome, after all permitted resends. */
public final class StoreException extends RuntimeException {
    private static final long serialVersionUID = 1;

    private final String code;
    private final String detail;
    private final boolean isDefinite;
    private final Duration retryAfter;

    /** {@code retryAfter} is null if no retry can succeed. */
    public StoreException(String code, String detail, boolean isDefinite, Duration retryAfter) {
        this(code, detail, isDefinite, retryAfter, null);
    }

    public StoreException(String code, String detail, boolean isDefinite, Duration retryAfter, Throwable cause) {
        super(code + ": " + detail, cause);
        this.code = code;
        this.detail = detail;
        this.isDefinite = isDefinite;
        this.retryAfter = retryAfter;
    }

    /** The stable code of a node, or one of the client, such as {@code unreachable}. */
    public String code() {
        return code;
    }

    /** What failed, and what to do. */
    public String detail() {
        return detail;
    }

    /** Whether the call did nothing, and will do nothing. Otherwise keep the key, and retry with it. */
    public boolean isDefinite() {
        return isDefinite;
    }

    /** When a retry may succeed; empty if it cannot. */
    public Optional<Duration> retryAfter() {
        return Optional.ofNullable(retryAfter);
    }

    /** Whether the store works, and only other credentials help. */
    public boolean isAccessDenied() {
        return code.equals("unauthenticated") || code.equals("forbidden");
    }
}
