package holdfast;

/** A text is not an idempotency key. */
public final class InvalidKeyException extends IllegalArgumentException {
    private static final long serialVersionUID = 1;

    private final String reason;

    InvalidKeyException(String reason, String message) {
        super(message);
        this.reason = reason;
    }

    /** Names the broken rule, such as {@code too_long}. */
    public String reason() {
        return reason;
    }
}
