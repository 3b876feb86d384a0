package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.Header;
import java.net.URLDecoder;
import java.util.Arrays;
import java.util.Locale;
import java.util.regex.Pattern;

/** A key from a field of an HTML form, also in the beginning of a long one. The form is not validated. */
final class FormKey extends KeySource {
    /** Far above the 72 of RFC 2046. A pattern takes time to compile that grows with the square of its length. */
    private static final int MAX_DELIMITER_LENGTH = 256;

    private final String field;

    FormKey(String field) {
        if (!field.matches("[\\w.-]+")) {
            throw new IllegalArgumentException(
                    "'" + field + "' is not a field name: write one such as idempotency_key");
        }
        this.field = field;
    }

    @Override
    SentKey read(Head head, byte[] body, int maxBytes) throws Refusal {
        String type = Header.first(head.headers(), "content-type").orElse("").toLowerCase(Locale.ROOT);
        String text = new String(body, 0, Math.min(body.length, maxBytes), ISO_8859_1);
        boolean isWhole = body.length <= maxBytes;
        String value = "";
        if (type.startsWith("application/x-www-form-urlencoded")) {
            value = inPairs(isWhole ? text : text.substring(0, text.lastIndexOf('&') + 1));
        } else if (type.startsWith("multipart/form-data")) {
            value = inParts(text);
        }
        if (value != null && !value.isEmpty()) {
            return SentKey.ofLine(value);
        }
        SentKey found = SentKey.ofHeader(head, "idempotency-key");
        boolean isRead = isWhole && head.values("content-encoding").isEmpty();
        if (found == null && value == null && !isRead) {
            throw Refusal.keyInvalid(
                    Refusal.READ_FROM + " the beginning of the form: send " + field + " first, uncompressed");
        }
        return found;
    }

    @Override
    String place() {
        return "the field " + field + " of the form";
    }

    @Override
    boolean hasKeyHeader(Head head) {
        return !head.values("idempotency-key").isEmpty();
    }

    private String inPairs(String text) {
        for (String pair : text.split("&")) {
            if (pair.startsWith(field + "=")) {
                String value = pair.substring(field.length() + 1);
                // A malformed escape stands for itself, as in browsers.
                return URLDecoder.decode(value.replaceAll("%(?!\\p{XDigit}{2})", "%25"), ISO_8859_1);
            }
        }
        return null;
    }

    private String inParts(String text) {
        String delimiter =
                text.lines().filter(line -> line.startsWith("--")).findFirst().orElse("--");
        if (delimiter.length() > MAX_DELIMITER_LENGTH) {
            return null;
        }
        String wanted = "content-disposition:form-data;name=" + field;
        String[] parts = text.split(Pattern.quote("\r\n" + delimiter), -1);
        // What follows the last delimiter is the end of the form, or a part that was cut.
        for (String part : Arrays.copyOf(parts, parts.length - 1)) {
            String[] halves = part.split("\r\n\r\n", 2);
            if (halves.length == 2 && halves[0].replaceAll("[ \"]", "").lines().anyMatch(wanted::equalsIgnoreCase)) {
                return halves[1];
            }
        }
        return null;
    }
}
