package holdfast.spring;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.internal.Bytes;
import holdfast.internal.Deadline;
import java.security.MessageDigest;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpRequest;

/**
 * The random keys of calls that got no final answer. A retry loop above the interceptor makes such a call again without
 * a key, and with a new one the service would repeat its effect.
 */
final class UnansweredCalls {
    private static final int MAX_CALLS = 256;
    /** After this time an equal call is a new operation, such as the next run of a schedule, and no retry. */
    private static final Duration MAX_AGE = Duration.ofMinutes(10);

    private static final Pattern BOUNDARY = Pattern.compile("(?i)multipart/.*;\\s*boundary=\"?([^\";]+)");

    /** The oldest first. */
    private final Deque<Entry> entries = new ArrayDeque<>();

    record Entry(String digest, String key, Deadline expiresAt) {}

    /** What makes two calls equal, but for their bodies. Later interceptors may add headers, so it is read first. */
    static String target(HttpRequest request) {
        return request.getMethod() + " " + request.getURI() + OutgoingSender.of(request.getHeaders()) + "\n";
    }

    /** Omits the boundary of a form, because each try of a retry loop encodes the form with another one. */
    static byte[] comparedBody(HttpRequest request, byte[] body) {
        Matcher type = BOUNDARY.matcher(String.valueOf(request.getHeaders().getFirst(HttpHeaders.CONTENT_TYPE)));
        if (!type.lookingAt()) {
            return body;
        }
        return new String(body, ISO_8859_1).replace("--" + type.group(1), "--").getBytes(ISO_8859_1);
    }

    /** {@code expiresAt} is null for a whole period. */
    void add(String target, byte[] body, String key, Deadline expiresAt) {
        var entry = new Entry(digest(target, body), key, expiresAt == null ? Deadline.in(MAX_AGE) : expiresAt);
        synchronized (this) {
            entries.addLast(entry);
            if (entries.size() > MAX_CALLS) {
                entries.removeFirst();
            }
        }
    }

    /** Removes the call that this one repeats, so that two equal operations never share a key. */
    Optional<Entry> take(String target, byte[] body) {
        synchronized (this) {
            entries.removeIf(entry -> entry.expiresAt().hasPassed());
            if (entries.isEmpty()) {
                return Optional.empty();
            }
        }
        String digest = digest(target, body);
        synchronized (this) {
            Optional<Entry> found = entries.stream()
                    .filter(entry -> entry.digest().equals(digest))
                    .findFirst();
            found.ifPresent(entries::remove);
            return found;
        }
    }

    private static String digest(String target, byte[] body) {
        MessageDigest digest = Bytes.sha256();
        digest.update(target.getBytes(UTF_8));
        return Bytes.hex(digest.digest(body));
    }
}
