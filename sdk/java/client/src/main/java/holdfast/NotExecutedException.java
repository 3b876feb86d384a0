package holdfast;

/** This call neither executed its effect nor found a response. Another one may have executed it: see the outcome. */
public final class NotExecutedException extends RuntimeException {
    private static final long serialVersionUID = 1;

    private final transient Outcome outcome;

    public NotExecutedException(Outcome outcome) {
        super("the effect was not executed by this call: " + outcome);
        this.outcome = outcome;
    }

    public Outcome outcome() {
        return outcome;
    }
}
