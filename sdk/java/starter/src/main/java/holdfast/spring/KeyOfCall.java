package holdfast.spring;

import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;

/**
 * Carries the key of a failed call as a suppressed exception, since programs catch the error by its type. Stack traces
 * end up in logs, so the message does not have the key.
 */
final class KeyOfCall extends Exception {
    private static final long serialVersionUID = 1;
    /** The causes of an exception can form a cycle. */
    private static final int MAX_CAUSES = 16;

    private final String key;
    private final transient Thread caller = Thread.currentThread();

    KeyOfCall(String key) {
        super("IdempotencyKeyInterceptor.keyOf returns the key with which to retry", null, false, false);
        this.key = key;
    }

    static Optional<String> in(Throwable error) {
        List<KeyOfCall> all = Stream.iterate(error, Objects::nonNull, Throwable::getCause)
                .limit(MAX_CAUSES)
                .flatMap(cause -> Arrays.stream(cause.getSuppressed()))
                .filter(KeyOfCall.class::isInstance)
                .map(KeyOfCall.class::cast)
                .toList();
        // An HTTP/2 connection that breaks can fail all its calls with one exception. A retry with the key of another
        // call would get that call's response.
        return onlyKey(all.stream())
                .or(() -> onlyKey(all.stream().filter(each -> each.caller == Thread.currentThread())));
    }

    private static Optional<String> onlyKey(Stream<KeyOfCall> calls) {
        List<String> keys = calls.map(call -> call.key).distinct().toList();
        return keys.size() == 1 ? Optional.of(keys.get(0)) : Optional.empty();
    }
}
