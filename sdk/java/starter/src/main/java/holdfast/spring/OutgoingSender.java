package holdfast.spring;

import holdfast.Header;
import holdfast.internal.Claims;
import holdfast.internal.HeaderName;
import holdfast.internal.Json;
import holdfast.internal.Requester;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.springframework.http.HttpHeaders;

/** Describes who makes a call. That is the same for the tries of a retry loop, even if each has a new token. */
final class OutgoingSender {
    /** A retry loop may give a header with one of these words another value in each try. */
    private static final Set<String> WORDS_OF_TRY = Set.of("""
            attempt b3 baggage correlation datadog date deadline dpop hmac invocation nonce request retry sentry sig
            signature span stainless telemetry time timeout timestamp trace""".split("\\s"));

    private static final Set<String> WORDS_OF_OWNER = Set.of("account", "customer", "org", "tenant", "user");
    private static final Pattern JWT_PAYLOAD = Pattern.compile("(?:\\S++ ++)?[\\w-]++\\.([\\w-]++)\\.[\\w-]*+");
    private static final Pattern ACCESS_KEY_ID = Pattern.compile("AWS4-\\S++ ++Credential=([^/]++)/");

    private OutgoingSender() {}

    static String of(HttpHeaders headers) {
        List<Header> lines = new ArrayList<>();
        headers.forEach((name, values) -> values.forEach(value -> lines.add(new Header(name, String.valueOf(value)))));
        var text = new StringBuilder();
        Requester.fields(lines).forEach((name, values) -> {
            for (String value : isOfTry(name) ? List.<String>of() : values) {
                text.append('\0').append(name).append(':').append(name.equals("authorization") ? bearer(value) : value);
            }
        });
        return text.toString();
    }

    private static boolean isOfTry(String field) {
        List<String> words = new ArrayList<>(HeaderName.words(field.replace(Requester.COOKIE, "")));
        return words.removeAll(WORDS_OF_TRY)
                && words.stream().noneMatch(word -> WORDS_OF_OWNER.contains(word) || HeaderName.isSecretWord(word));
    }

    /**
     * Returns whom an {@code Authorization} names, or else all of it. It verifies nothing: the result only chooses
     * among the keys of this process, and the service still checks the token.
     */
    private static String bearer(String authorization) {
        Matcher signed = ACCESS_KEY_ID.matcher(authorization);
        if (signed.lookingAt()) {
            return "\0" + signed.group(1);
        }
        Matcher token = JWT_PAYLOAD.matcher(authorization);
        try {
            if (token.matches()
                    && Json.parse(Base64.getUrlDecoder().decode(token.group(1))).value() instanceof Map<?, ?> claims) {
                return Objects.requireNonNullElse(Claims.callerId(claims), authorization);
            }
            return authorization;
        } catch (IllegalArgumentException e) {
            return authorization;
        }
    }
}
