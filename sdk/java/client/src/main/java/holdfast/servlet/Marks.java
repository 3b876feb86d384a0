package holdfast.servlet;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.internal.Completion;
import holdfast.internal.Envelopes;
import jakarta.servlet.http.HttpServletResponse;
import java.time.Instant;
import java.util.LinkedHashMap;
import java.util.Map;

/** The headers that say what happened to the key of a response. The epoch may be null. */
record Marks(Rules rules, String keyLine, String epoch) {
    static final Header UNKNOWN_OUTCOME = new Header("idempotency-outcome", "unknown");
    static final Header LIMITER_HINT = new Header(
            "idempotency-hint",
            "a 429 is final for its key unless it has Retry-After: let the rate limiter send that header");

    /** Returns the headers that replace those of the application. A value of null removes one. */
    Map<String, String> of(String status, Instant expiresAt, String unavailable) {
        boolean isRecorded = expiresAt != null && (status.equals("executed") || status.equals("replayed"));
        Map<String, String> marks = new LinkedHashMap<>();
        marks.put("idempotent-replayed", status.equals("replayed") ? "true" : null);
        marks.put(
                "idempotency-expires",
                expiresAt == null
                        ? null
                        : Instant.ofEpochSecond(expiresAt.getEpochSecond()).toString());
        marks.put("idempotency-replay-unavailable", unavailable);
        marks.put(UNKNOWN_OUTCOME.name(), null);
        marks.put("holdfast-epoch", epoch);
        marks.put("repeatability-result", isRecorded && rules.isOasis() ? "accepted" : null);
        if (status.equals("unprotected")) {
            marks.replaceAll((name, value) -> null);
        } else {
            marks.put(rules.keyHeader(), keyLine);
        }
        marks.put("idempotency-status", status);
        return marks;
    }

    void set(HttpServletResponse response, String status, Instant expiresAt, String unavailable) {
        of(status, expiresAt, unavailable).forEach((name, value) -> {
            if (value != null || response.containsHeader(name)) {
                response.setHeader(name, value);
            }
        });
    }

    /** For the caller of an execution that gets its own response. */
    void set(HttpServletResponse response, Completion.Report report) {
        set(response, report.verdict(), report.expiresAt(), report.unavailable());
        if (report.isFailure()) {
            setFailure(response);
        }
    }

    void setReplayed(HttpServletResponse response, Outcome.Replay replay) {
        Envelope stored = replay.envelope();
        set(
                response,
                "replayed",
                replay.expiresAt(),
                stored.header(Envelopes.UNAVAILABLE).orElse(null));
        if (Envelopes.isFailure(stored)) {
            setFailure(response);
        } else if (stored.status() == 429) {
            response.setHeader(LIMITER_HINT.name(), LIMITER_HINT.value());
        }
    }

    /** Tells a caller that the work may have happened, and that no retry changes the response. */
    private static void setFailure(HttpServletResponse response) {
        response.setHeader(UNKNOWN_OUTCOME.name(), UNKNOWN_OUTCOME.value());
        response.setHeader("stripe-should-retry", "false");
    }
}
