package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.servlet.http.Part;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.URLDecoder;
import java.net.URLEncoder;
import java.nio.charset.Charset;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.StringJoiner;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Containers parse forms from their own stream. This parses a body that the filter has taken from there, and restores
 * one that the container has taken.
 */
final class Forms {
    /** As in Tomcat. */
    static final int MAX_BYTES = 2 << 20;

    private static final int MAX_PARAMETERS = 10_000;
    private static final Pattern BOUNDARY = Pattern.compile("(?i);\\s*boundary=(?:\"([^\"]*)\"|([^;\\s]+))");

    private static final Pattern BAD_ESCAPE = Pattern.compile("%(?!\\p{XDigit}{2})");

    private Forms() {}

    /** The application has requested the parameters of a form that is malformed or too long. */
    static final class InvalidFormException extends IllegalStateException {
        private static final long serialVersionUID = 1;

        InvalidFormException(Exception cause) {
            super("the form of the request cannot be read", cause);
        }
    }

    /** Returns the parameters in their order. Throws {@link IllegalArgumentException}. */
    static Map<String, List<String>> parse(String form, Charset charset) {
        return parse(form, charset, false);
    }

    static Map<String, List<String>> parse(String form, Charset charset, boolean skipsMalformed) {
        String[] pairs = form.split("&", MAX_PARAMETERS + 1);
        if (form.length() > MAX_BYTES || pairs.length > MAX_PARAMETERS) {
            throw new IllegalArgumentException("the form has over 2 MiB or 10,000 parameters");
        }
        Map<String, List<String>> parameters = new LinkedHashMap<>();
        for (String pair : pairs) {
            String[] parts = pair.split("=", 2);
            if (!parts[0].isEmpty()
                    && !(skipsMalformed && BAD_ESCAPE.matcher(pair).find())) {
                parameters
                        .computeIfAbsent(decode(parts[0], charset), name -> new ArrayList<>())
                        .add(parts.length == 1 ? "" : decode(parts[1], charset));
            }
        }
        return parameters;
    }

    /** Encodes the parameters of a request again, without those of its query, which come first. */
    static byte[] encode(Map<String, String[]> parameters, String query, Charset charset) {
        Map<String, List<String>> ofQuery = parse(query == null ? "" : query, UTF_8, true);
        var form = new StringJoiner("&");
        parameters.forEach((name, values) -> {
            for (int i = ofQuery.getOrDefault(name, List.of()).size(); i < values.length; i++) {
                form.add(URLEncoder.encode(name, charset)
                        + (values[i] == null ? "" : "=" + URLEncoder.encode(values[i], charset)));
            }
        });
        return form.toString().getBytes(ISO_8859_1);
    }

    /** Encodes the parts of a request again, and stops soon after so many bytes. */
    static byte[] encode(Collection<Part> parts, String contentType, int length) throws IOException {
        Matcher boundary = BOUNDARY.matcher(contentType);
        String delimiter = "--" + (boundary.find() ? boundary.group(boundary.group(1) == null ? 2 : 1) : "");
        var body = new ByteArrayOutputStream();
        for (Part part : parts) {
            var head = new StringJoiner("\r\n", "", "\r\n\r\n").add(delimiter);
            for (String name : part.getHeaderNames()) {
                part.getHeaders(name).forEach(value -> head.add(name + ": " + value));
            }
            body.writeBytes(head.toString().getBytes(UTF_8));
            if (body.size() >= length) {
                break;
            }
            try (InputStream content = part.getInputStream()) {
                body.writeBytes(content.readNBytes(length - body.size()));
            }
            body.writeBytes("\r\n".getBytes(UTF_8));
        }
        body.writeBytes((delimiter + "--\r\n").getBytes(UTF_8));
        return body.toByteArray();
    }

    /** One character of the text is one byte. */
    private static String decode(String text, Charset charset) {
        return new String(URLDecoder.decode(text, ISO_8859_1).getBytes(ISO_8859_1), charset);
    }
}
