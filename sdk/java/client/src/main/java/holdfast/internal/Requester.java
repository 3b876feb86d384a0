package holdfast.internal;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.Header;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Who has sent a request, without its credentials. sdk/conformance/vectors/callers.json has examples.
 *
 * @param digest of the key, the host name and the credentials, in hex
 * @param isShared whether other callers may use the key too
 */
public record Requester(String digest, boolean isShared) {
    private static final int CREDENTIALS_BYTES = 12;
    private static final int HOST_BYTES = 4;
    /** Callers choose the names of headers, so only this many kinds are remembered. */
    private static final int MAX_KNOWN_HEADERS = 1024;

    private static final int MAX_KNOWN_NAME_LENGTH = 256;
    private static final Map<String, Kind> KNOWN_KINDS = new ConcurrentHashMap<>();

    private static final Set<String> NEUTRAL_PREFIXES =
            words("holdfast- idempotency- postman- repeatability- sec-ch- sec-fetch- sec-gpc vercel-");
    private static final Set<String> SECRET_WORDS = words("""
            assertion cookie credential credentials hmac jwt login oidc pass passcode password payment pin secret
            session sessionid sig signature""");
    private static final Set<String> IDENTITY_WORDS = words("""
            account cert clientcert consumer customer email groups identity mtls org organization principal
            subject tenant uid user userid username""");
    private static final Set<String> NEUTRAL_WORDS = words("""
            accept akamai amz amzn appengine arr attempt attempts azure b3 baggage cache cdn cf cloudfront connection
            content correlation correlationid country datadog date deadline digest dnt dpop dynatrace early edge
            encoding envoy expect fastly fly forwarded geo grpc heroku host http2 if instana invocation ip keep kong
            language locale max newrelic nonce origin original path port pragma prefer priority proto protocol proxy
            purpose queue range referer region request requested requestid retries retry rndr save scheme sentry span
            stainless sw8 te telemetry time timeout timestamp trace traceid traceparent tracestate trailer transfer
            upgrade uri url varnish version via""");
    /** Scripts and balancers change the cookies with these prefixes between a request and its retry. */
    private static final Set<String> ANALYTICS_COOKIES = words("""
            AWSALB OptanonConsent= __cf_bm= __hssc= __hssrc= __hstc= __stripe_ __utm _cfuvid= _clck= _clsk=
            _dd_s= _fbc= _fbp= _ga= _ga_ _gac_ _gat= _gat_ _gcl_ _gid= _hjSession _pk_id. _pk_ref. _pk_ses.
            _ttp= _uetsid= _uetvid= ajs_ hubspotutk= ph_phc_""");

    /** Whether a request header tells callers apart. */
    public enum Kind {
        /** It may differ between the attempts of one caller. */
        NEUTRAL,
        /** It names the caller, or is unknown and so may. */
        IDENTITY,
        /** Like {@code IDENTITY}, and its value is not sent to the store. */
        SECRET
    }

    /** Takes the results of {@link #hostName} and {@link #credentials}. */
    public static Requester of(String key, String hostName, String credentials, boolean isShared) {
        String ofCredentials = digest("holdfast caller v1\0" + key + credentials, CREDENTIALS_BYTES);
        return new Requester(ofCredentials + digest(hostName, HOST_BYTES), isShared);
    }

    private static String digest(String text, int length) {
        return Bytes.hex(Arrays.copyOf(Bytes.sha256().digest(text.getBytes(ISO_8859_1)), length));
    }

    /** Is empty for an IP address and for localhost, which name an instance and not a service. */
    public static String hostName(List<Header> headers, String authority) {
        String forwarded = before(',', Header.first(headers, "x-forwarded-host").orElse(""))
                .trim();
        String host = before(':', forwarded.isEmpty() ? authority : forwarded).toLowerCase(Locale.ROOT);
        String name = host.endsWith(".") ? host.substring(0, host.length() - 1) : host;
        boolean isAddress = name.startsWith("[") || name.chars().allMatch(c -> c == '.' || (c >= '0' && c <= '9'));
        return isAddress || name.equals("localhost") ? "" : name;
    }

    /** Returns the headers that tell callers apart as one text, which is empty if there are none. */
    public static String credentials(List<Header> headers) {
        Map<String, List<String>> found = new TreeMap<>();
        for (Header header : headers) {
            if (kind(header.name()) == Kind.NEUTRAL) {
                continue;
            }
            String name = header.name().replace('_', '-');
            for (String value : name.equals("cookie") ? cookies(header.value()) : List.of(header.value())) {
                if (!value.isEmpty()) {
                    found.computeIfAbsent(name, absent -> new ArrayList<>()).add(value);
                }
            }
        }
        var text = new StringBuilder();
        found.forEach((name, values) -> {
            boolean isCookie = name.equals("cookie");
            if (isCookie) {
                values.sort(null);
            }
            text.append('\0').append(name).append(':').append(String.join(isCookie ? "; " : ", ", values));
        });
        return text.toString();
    }

    /** The name is in lower case. */
    public static Kind kind(String name) {
        Kind kind = KNOWN_KINDS.get(name);
        if (kind == null) {
            kind = findKind(name.replace('_', '-'));
            if (name.length() <= MAX_KNOWN_NAME_LENGTH && KNOWN_KINDS.size() < MAX_KNOWN_HEADERS) {
                KNOWN_KINDS.put(name, kind);
            }
        }
        return kind;
    }

    private static Kind findKind(String name) {
        if (name.endsWith("user-agent") || hasPrefix(name.substring(name.startsWith("x-") ? 2 : 0), NEUTRAL_PREFIXES)) {
            return Kind.NEUTRAL;
        }
        List<String> words = List.of(name.split("-"));
        if (words.stream().anyMatch(Requester::namesSecret)) {
            return Kind.SECRET;
        }
        return words.stream().anyMatch(IDENTITY_WORDS::contains)
                        || words.stream().noneMatch(NEUTRAL_WORDS::contains)
                ? Kind.IDENTITY
                : Kind.NEUTRAL;
    }

    private static boolean namesSecret(String word) {
        return word.startsWith("auth") || word.endsWith("token") || word.endsWith("key") || SECRET_WORDS.contains(word);
    }

    private static List<String> cookies(String line) {
        return Arrays.stream(line.split(";"))
                .map(String::trim)
                .filter(cookie -> !hasPrefix(cookie, ANALYTICS_COOKIES))
                .toList();
    }

    private static boolean hasPrefix(String text, Set<String> prefixes) {
        return prefixes.stream().anyMatch(text::startsWith);
    }

    private static String before(char separator, String text) {
        int end = text.indexOf(separator);
        return end < 0 ? text : text.substring(0, end);
    }

    private static Set<String> words(String text) {
        return Set.of(text.split("\\s+"));
    }
}
