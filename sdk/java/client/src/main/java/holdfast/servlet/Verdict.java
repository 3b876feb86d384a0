package holdfast.servlet;

import holdfast.Outcome;
import holdfast.internal.Caller;
import holdfast.internal.TrafficCounts;
import java.util.Set;

/** Reports the result of one request to the listener and the traffic counts, which may be null. */
record Verdict(Caller caller, TrafficCounts counts, TrafficCounts.Source source, boolean isObserved) {
    /** The requests reach the application without a grant. */
    private static final Set<String> UNPROTECTED = Set.of("passed", "no-key", "unprotected");

    void report(String verdict) {
        report(verdict, null);
    }

    void replayed(Outcome.Replay replay) {
        report("replayed", replay);
    }

    private void report(String verdict, Outcome.Replay replay) {
        if (counts != null) {
            counts.addVerdict(source, verdict, isObserved || UNPROTECTED.contains(verdict), replay);
        }
        if (!verdict.equals("passed")) {
            caller.tell(
                    listener -> listener.onVerdict(source.endpoint(), isObserved ? "observed-" + verdict : verdict));
        }
    }
}
