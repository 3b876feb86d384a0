package holdfast.servlet;

import holdfast.Outcome;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.format.DateTimeFormatter;
import java.time.format.DateTimeParseException;
import java.time.format.ResolverStyle;
import java.util.List;
import java.util.Locale;
import java.util.Objects;

/** Decides whether a request is protected, refused or passed on, before the store is called. */
final class Admission {
    private static final String FIRST_SENT = "repeatability-first-sent";
    private static final DateTimeFormatter FIXDATE = DateTimeFormatter.ofPattern(
                    "EEE, dd MMM uuuu HH:mm:ss 'GMT'", Locale.US)
            .withResolverStyle(ResolverStyle.STRICT)
            .withZone(ZoneOffset.UTC);

    private Admission() {}

    /** Is also true for any other write that has a key in its header: its caller believes that it may retry. */
    static boolean usesKey(Head head, Rules rules, KeySource source) {
        if (rules.stage() == Stage.OFF) {
            return false;
        }
        return rules.options().methods.contains(head.method())
                || (!Head.SAFE_METHODS.contains(head.method())
                        && (source == null ? !head.values(rules.keyHeader()).isEmpty() : source.hasKeyHeader(head)));
    }

    /** Returns the key to protect a request by, or null if it passes. Without a source, the profile has the header. */
    static SentKey admit(Head head, Rules rules, KeySource source, byte[] body, Instant now) throws Refusal {
        if (!usesKey(head, rules, source)) {
            return null;
        }
        SentKey key = source == null
                ? SentKey.ofHeader(head, rules.keyHeader())
                : source.read(head, body, rules.maxRequestBytes());
        if (key == SentKey.NO_EVENT) {
            if (rules.isWebhook()) {
                return null;
            }
            key = null;
        }
        if (source == null && rules.isOasis()) {
            checkFirstSent(head.values(FIRST_SENT), key != null, rules, now);
        }
        if (key == null && (rules.stage() != Stage.OPTIONAL || rules.isWebhook())) {
            throw Refusal.keyMissing(source);
        }
        return key;
    }

    private static void checkFirstSent(List<String> lines, boolean hasKey, Rules rules, Instant now) throws Refusal {
        if (!hasKey && lines.isEmpty()) {
            return;
        }
        if (!hasKey) {
            throw Refusal.keyInvalid("repeatability-request-id is missing: send it with the time");
        }
        if (lines.isEmpty()) {
            throw Refusal.keyInvalid(FIRST_SENT + " is missing: send it with the request's id");
        }
        if (lines.size() > 1) {
            throw Refusal.keyInvalid(FIRST_SENT + " was sent more than once: send it once");
        }
        Instant sent = date(lines.get(0));
        if (sent == null || sent.isBefore(Instant.EPOCH)) {
            throw Refusal.keyInvalid(FIRST_SENT + " is not a date such as Sun, 06 Nov 1994 08:49:37 GMT");
        }
        if (sent.isAfter(now.plus(Duration.ofDays(1)))) {
            throw Refusal.keyInvalid(FIRST_SENT + " is over 24 hours ahead: check the clock of the client");
        }
        Duration window =
                Objects.requireNonNullElse(rules.retention(), rules.contract().retention());
        if (sent.plus(window).isBefore(now)) {
            throw Refusal.of(new Outcome.Expired());
        }
    }

    private static Instant date(String text) {
        // Java knows no leap seconds.
        try {
            return FIXDATE.parse(text.replace(":60 GMT", ":59 GMT"), Instant::from);
        } catch (DateTimeParseException e) {
            return null;
        }
    }
}
