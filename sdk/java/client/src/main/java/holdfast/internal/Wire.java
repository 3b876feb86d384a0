package holdfast.internal;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.Checkpoint;
import holdfast.Envelope;
import holdfast.Fingerprint;
import holdfast.Header;
import holdfast.KeyRecord;
import holdfast.KeySummary;
import holdfast.Outcome;
import holdfast.Result.Status;
import holdfast.StoreException;
import holdfast.internal.Completion.Report;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;

/** Reads the JSON of the store's API. What it does not understand throws {@link IllegalArgumentException}. */
public final class Wire {
    /** An intermediary that answers with one of these has not passed the request on. */
    private static final Set<Integer> REFUSED_OUTRIGHT =
            Set.of(400, 401, 403, 404, 405, 407, 411, 413, 414, 415, 431, 501);

    private Wire() {}

    /** Reads any outcome of a Reserve but a grant. */
    public static Outcome outcome(Json json) {
        Json retryAfter = json.get("retry_after_ms");
        return switch (json.get("outcome").text()) {
            case "replay" -> replay(json);
            case "mismatch" -> new Outcome.Mismatch();
            case "other_caller" -> new Outcome.OtherCaller();
            case "in_progress" -> new Outcome.InProgress(retryAfter.duration());
            case "outcome_unknown" -> new Outcome.Unknown(json.get("attempt").integer());
            case "in_doubt" -> new Outcome.InDoubt(retryAfter.duration());
            case "superseded" -> new Outcome.Superseded(json.get("epoch").unsigned());
            case "expired" -> new Outcome.Expired();
            case "limited" ->
                new Outcome.Limited(
                        json.get("limit").text(),
                        retryAfter.isNull() ? Duration.ZERO : retryAfter.duration(),
                        json.get("quota").orNull(Json::unsigned),
                        json.get("window_s").orNull(Json::unsigned));
            default -> throw new IllegalArgumentException("the outcome is unknown");
        };
    }

    /** Reads the outcome of Release, Extend, Checkpoint or Resolve: false if the token is stale. */
    public static boolean isCurrent(Caller.Answer answer) {
        return switch (answer.json().get("outcome").text()) {
            case "released", "extended", "checkpointed", "resolved" -> true;
            case "stale_token" -> false;
            default -> throw new IllegalArgumentException("the outcome is unknown");
        };
    }

    /** Returns null if another response was recorded first. */
    static Instant expiryOfCompletion(Json json) {
        return switch (json.get("recorded").text()) {
            case "answer", "repeated" -> json.get("expires_at_unix_ms").instant();
            case "late" -> null;
            default -> throw new IllegalArgumentException("the outcome is unknown");
        };
    }

    static Report reportOfEnd(Json json) {
        return switch (json.get("outcome").text()) {
            case "stored" ->
                new Report(
                        Status.EXECUTED,
                        json.get("expires_at_unix_ms").instant(),
                        json.get("unavailable").orNull(Json::text),
                        Boolean.TRUE.equals(json.get("outcome_unknown").value()),
                        null);
            case "released" -> Report.of(Status.RELEASED);
            case "held", "lapses", "stale_token" -> Report.of(Status.UNKNOWN);
            case "late" -> Report.late(json.get("first").orNull(Wire::replay));
            default -> throw new IllegalArgumentException("the outcome is unknown");
        };
    }

    public static KeyRecord keyRecord(Json json) {
        return new KeyRecord(
                json.get("state").constant(KeyRecord.State.class),
                json.get("endpoint").text(),
                json.get("attempt").integer(),
                checkpoint(json),
                json.get("envelope").isNull() ? Optional.empty() : Optional.of(replay(json)),
                json.get("history")
                        .list(event -> new KeyRecord.Event(
                                event.get("at_unix_ms").instant(),
                                event.get("kind").text())));
    }

    static KeySummary keySummary(Json json) {
        return new KeySummary(
                json.get("key").text(),
                json.get("state").constant(KeyRecord.State.class),
                json.get("endpoint").text(),
                json.get("attempt").integer(),
                json.get("changed_at_unix_ms").instant());
    }

    public static Optional<Checkpoint> checkpoint(Json parent) {
        return Optional.ofNullable(parent.get("checkpoint")
                .orNull(json -> new Checkpoint(
                        json.get("name").text(), json.get("data_base64").bytes())));
    }

    public static Envelope envelope(Json json) {
        return new Envelope(
                json.get("status").integer(),
                headers(json.get("headers")),
                json.get("body_base64").bytes());
    }

    static Map<String, Object> members(Envelope envelope) {
        return Json.object("status", envelope.status(), "headers", envelope.headers(), "body_base64", envelope.body());
    }

    static Map<String, Object> members(Fingerprint.Request request) {
        var members = Json.object("method", request.method(), "path", request.target(), "headers", request.headers());
        members.putAll(Json.object("body_base64", request.body(), "partial", request.isPartial() ? true : null));
        return members;
    }

    public static List<Header> headers(Json json) {
        return json.list(line -> {
            List<String> pair = line.list(Json::text);
            if (pair.size() != 2) {
                throw new IllegalArgumentException("a header is not a name and a value");
            }
            return new Header(pair.get(0), pair.get(1));
        });
    }

    /** Converts a response that is no success. It is indefinite unless it shows that nothing was done. */
    static StoreException failure(Reply reply) {
        try {
            Json problem = reply.json();
            Duration delay =
                    Objects.requireNonNullElse(problem.get("retry_after_ms").orNull(Json::duration), Duration.ZERO);
            return new StoreException(
                    problem.get("code").text(),
                    problem.get("detail").text(),
                    problem.get("definite").bool(),
                    problem.get("retryable").bool() ? delay : null);
        } catch (IllegalArgumentException e) {
            if (reply.status() == 400 && new String(reply.body(), ISO_8859_1).startsWith("this port requires TLS")) {
                return new StoreException("unreachable", "the node requires TLS: use https://", true, Duration.ZERO);
            }
            boolean isRefused = REFUSED_OUTRIGHT.contains(reply.status());
            return ForeignAnswer.failure("status-foreign", reply.status(), isRefused, isRefused ? null : Duration.ZERO);
        }
    }

    /** Whether a node says in a response that it cannot serve the call now, for another reason than load. */
    static boolean isUnavailable(Reply reply) {
        StoreException failure = failure(reply);
        return failure.isDefinite() && failure.code().equals("store-unavailable");
    }

    /** Whether a response that is no success is from a node. */
    static boolean isProblem(Reply reply) {
        return !ForeignAnswer.isCauseOf(failure(reply));
    }

    /** Reads the body of a 200. Every version of a node answers with JSON, so any other throws as a foreign answer. */
    static Json success(Reply reply) {
        try {
            return reply.json();
        } catch (IllegalArgumentException e) {
            throw ForeignAnswer.failure("answer-unknown", reply.status(), false, null);
        }
    }

    private static Outcome.Replay replay(Json json) {
        return new Outcome.Replay(
                envelope(json.get("envelope")),
                json.get("completed_at_unix_ms").instant(),
                json.get("expires_at_unix_ms").instant());
    }
}
