package holdfast.internal;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Header;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.Locale;
import java.util.Map;

/**
 * The facts about an attempt that has ended, from which the store decides what happens to its key. All are optional.
 * {@code EndRequest} in proto/holdfast/v1/reservations.proto describes them.
 */
public final class Ending {
    public Envelope response;
    public List<Header> otherHeaders = List.of();
    public String unavailable;
    public String bodySha256;
    public String exception;
    public Interruption interruption;
    public Collection<Integer> receivedStatuses = List.of();
    public boolean mayContinue;
    /** The lease from now on, if the key is left to lapse. Null stands for what is left of it. */
    public Duration lease;

    public boolean isRecoverable;
    public Disposition disposition;
    public Enum<?> onFailure;
    public Enum<?> profile;
    public Requester sender;
    public String path;

    /** What has broken off, or has met a time limit. */
    public enum Interruption {
        TIMEOUT,
        DISCONNECT,
        UPLOAD
    }

    /** For a response that has broken off. */
    public static Ending brokenOff() {
        var ending = new Ending();
        ending.interruption = Interruption.DISCONNECT;
        return ending;
    }

    /** Names the type of an exception. Its message may have personal data. */
    public static String typeOf(Throwable error) {
        String name = error.getClass().getSimpleName();
        return name.isEmpty() ? error.getClass().getName() : name;
    }

    Map<String, Object> members() {
        Map<String, Object> members = Json.object("unavailable", unavailable, "body_sha256", bodySha256);
        members.put("response", response == null ? null : Wire.members(response));
        members.put("other_headers", otherHeaders.isEmpty() ? null : otherHeaders);
        members.put("exception", exception);
        members.put("interruption", name(interruption));
        members.put("received_statuses", receivedStatuses.isEmpty() ? null : receivedStatuses);
        members.put("may_continue", mayContinue ? true : null);
        members.put("lease_ms", lease);
        members.put("recoverable", isRecoverable ? true : null);
        members.put("disposition", name(disposition));
        members.put("on_failure", name(onFailure));
        members.put("profile", name(profile));
        members.put("sender", sender == null ? null : sender.members());
        members.put("path", path);
        members.values().removeIf(value -> value == null);
        return members;
    }

    private static String name(Enum<?> constant) {
        return constant == null ? null : constant.name().toLowerCase(Locale.ROOT);
    }
}
