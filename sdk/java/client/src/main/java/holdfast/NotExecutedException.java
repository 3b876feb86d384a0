package holdfast;

/** This call neither executed its effect nor found a response. Another one may have executed it: see the outcome. */
public final class NotExecutedException extends RuntimeException {
    /** For a key that is held after a failed attempt. */
    static final String HELD_ADVICE = "The key waits until it is resolved with `holdfast ctl key resolve`. If such an "
            + "attempt does nothing, say so with releaseFor or Disposition.RELEASED. If the work is safe to repeat, "
            + "set repeatable in @Idempotent, or withRepeatable(true) in the Reservation";

    private static final long serialVersionUID = 1;

    private final transient Outcome outcome;

    public NotExecutedException(Outcome outcome) {
        super("the effect was not executed by this call: " + outcome + advice(outcome));
        this.outcome = outcome;
    }

    public Outcome outcome() {
        return outcome;
    }

    private static String advice(Outcome outcome) {
        if (outcome instanceof Outcome.Mismatch) {
            return ". The key was used with another payload: use a new key for a new operation";
        }
        if (outcome instanceof Outcome.ReplayUnavailable) {
            return ". An earlier call has executed it, and its result is not available: do not repeat it";
        }
        if (outcome instanceof Outcome.Unknown) {
            return ". An earlier call may have executed it: look for the effect. " + HELD_ADVICE;
        }
        return "";
    }
}
