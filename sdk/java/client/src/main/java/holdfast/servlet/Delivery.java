package holdfast.servlet;

import holdfast.Fingerprint;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.StoreException;
import holdfast.internal.Deadline;
import holdfast.internal.Envelopes;
import holdfast.internal.FirstReserve;
import holdfast.internal.HeaderName;
import holdfast.internal.Requester;
import holdfast.internal.Warnings;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.regex.Pattern;

/**
 * The whole delivery of a protected webhook. The store gets it only if it has not completed its key, because its sender
 * may then give up before the key is resolved.
 *
 * @param hostName as the container or a filter in front has found it
 */
record Delivery(FirstReserve reserve, Head head, String hostName, KeySource source, byte[] body, Duration limit) {
    /** Such a credential signs one delivery, and its receiver needs it. */
    private static final Pattern SIGNATURE = Pattern.compile("(^|[-_])(signature|sig|hmac)([-_]|$)");

    /** Whether the outcome of a Reserve leaves an event for later, which may be after its sender's last retry. */
    static boolean isPostponedBy(Outcome outcome) {
        return outcome instanceof Outcome.InProgress
                || outcome instanceof Outcome.Unknown
                || outcome instanceof Outcome.Limited;
    }

    /** Returns whether the store has taken the event over, so that the sender is to get a 2xx. It throws nothing. */
    boolean keep() {
        List<Header> headers = keptHeaders();
        if (!Head.fitsNode(headers)) {
            Warnings.warn("the delivery of a webhook is not kept, because it has too many headers");
            return false;
        }
        try {
            return reserve.keep(
                    new Fingerprint.Request(head.method(), head.target(), headers, body, false), Deadline.in(limit));
        } catch (StoreException e) {
            Warnings.warnOfFailure("the delivery of a webhook was not kept", e);
            return false;
        }
    }

    private List<Header> keptHeaders() {
        List<Header> kept = new ArrayList<>(head.headers());
        kept.removeIf(line -> !isKept(line.name()));
        if (head.values("host").isEmpty()) {
            kept.add(new Header("host", hostName));
        }
        // The key belongs to a host name. A filter in front may have taken that from a header which it then hides.
        String authority = Header.first(kept, "host").orElseThrow().replaceFirst(":\\d*$", "");
        if (!Requester.host(kept, authority).equalsIgnoreCase(Requester.host(kept, hostName))) {
            kept.add(new Header("x-forwarded-host", hostName));
        }
        return kept;
    }

    /** Without the header that has the event's id, a redelivery would have no key. */
    private boolean isKept(String name) {
        if (source instanceof UnverifiedWebhook webhook && webhook.hasIdIn(name)) {
            return true;
        }
        return !Envelopes.isNeverStored(name)
                && (!HeaderName.of(name).isSecret() || SIGNATURE.matcher(name).find());
    }
}
