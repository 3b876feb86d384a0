package holdfast.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.internal.Bytes;
import holdfast.internal.RecentMap;
import holdfast.internal.Tasks;
import java.lang.System.Logger.Level;
import java.security.MessageDigest;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.http.HttpRequest;

/**
 * Notices a retry loop above the interceptor, whose tries each get a new random key. It only warns: two equal orders
 * look the same, and with one key the second would never be executed.
 */
final class UnansweredCalls {
    private static final int MAX_CALLS = 256;
    private static final String WARNING = "an outgoing call that had no final answer is made again with a new random "
            + "key, and may be executed twice: if it is a retry, make the key above the retry loop, and set it as the "
            + "header Idempotency-Key of every try";

    private final RecentMap<String, Boolean> digests = new RecentMap<>(MAX_CALLS);
    private final AtomicBoolean hasWarned = new AtomicBoolean();
    /** Until then no body is hashed. */
    private volatile boolean hasAny;

    /** For a call with a random key that has ended without a final answer. */
    void add(HttpRequest request, byte[] body) {
        if (!hasWarned.get()) {
            digests.put(digest(request, body), true);
            hasAny = true;
        }
    }

    /** For a call that gets a random key. */
    void warnIfRepeated(HttpRequest request, byte[] body, String origin) {
        if (hasAny
                && !hasWarned.get()
                && digests.get(digest(request, body)).isPresent()
                && !hasWarned.getAndSet(true)) {
            Tasks.LOG.log(Level.WARNING, WARNING + ": origin=" + origin, new Throwable("the stack of the call"));
        }
    }

    private static String digest(HttpRequest request, byte[] body) {
        MessageDigest digest = Bytes.sha256();
        digest.update((request.getMethod() + " " + request.getURI() + "\n").getBytes(UTF_8));
        return Bytes.hex(digest.digest(body));
    }
}
