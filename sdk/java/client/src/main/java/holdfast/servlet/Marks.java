package holdfast.servlet;

import jakarta.servlet.http.HttpServletResponse;
import java.time.Instant;
import java.util.LinkedHashMap;
import java.util.Map;

/** The headers that say what happened to the key of a response. The epoch may be null. */
record Marks(Rules rules, String keyLine, String epoch) {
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
}
