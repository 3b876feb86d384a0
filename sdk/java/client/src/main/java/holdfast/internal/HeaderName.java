package holdfast.internal;

import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/**
 * What follows from the name of a request header.
 *
 * @param plain in lower case, and with {@code -} for {@code _}
 * @param isOmitted the store would ignore it in a sender, so its digest is not computed
 * @param isSecret the store gets its value only if the policy compares that
 */
public record HeaderName(String plain, boolean isOmitted, boolean isSecret) {
    static final Set<String> OMITTED = Set.of("""
            accept accept-charset accept-encoding accept-language cache-control connection content-encoding
            content-length content-type date expect forwarded host keep-alive origin pragma priority referer te
            traceparent tracestate transfer-encoding user-agent via x-forwarded-for x-forwarded-host x-forwarded-port
            x-forwarded-proto x-real-ip x-request-id""".split("\\s"));
    static final Set<String> OMITTED_PREFIXES =
            Set.of("holdfast-", "idempotency-", "postman-", "repeatability-", "sec-ch-", "sec-fetch-", "sec-gpc");
    static final Set<String> SECRET_WORDS = Set.of("""
            assertion bearer bypass cookie credential credentials hmac jwt login macaroon oidc otp pass passcode
            passphrase passwd password payment pin pwd sc secret session sessionid sig signature totp""".split("\\s"));

    /** Callers choose the names of headers, so only this many are remembered. */
    private static final int MAX_KNOWN = 1024;

    private static final int MAX_KNOWN_LENGTH = 256;
    private static final Map<String, HeaderName> KNOWN = new ConcurrentHashMap<>();

    public static HeaderName of(String written) {
        HeaderName name = KNOWN.get(written);
        if (name == null) {
            name = classify(plain(written));
            if (written.length() <= MAX_KNOWN_LENGTH && KNOWN.size() < MAX_KNOWN) {
                KNOWN.put(written, name);
            }
        }
        return name;
    }

    public static List<String> words(String written) {
        return List.of(plain(written).split("-"));
    }

    public static boolean isSecretWord(String word) {
        return word.startsWith("auth") || word.endsWith("token") || word.endsWith("key") || SECRET_WORDS.contains(word);
    }

    private static HeaderName classify(String plain) {
        String rest = plain.substring(plain.startsWith("x-") ? 2 : 0);
        boolean isOmitted = OMITTED.contains(plain) || OMITTED_PREFIXES.stream().anyMatch(rest::startsWith);
        return new HeaderName(
                plain, isOmitted, !isOmitted && words(plain).stream().anyMatch(HeaderName::isSecretWord));
    }

    private static String plain(String written) {
        return written.toLowerCase(Locale.ROOT).replace('_', '-');
    }
}
