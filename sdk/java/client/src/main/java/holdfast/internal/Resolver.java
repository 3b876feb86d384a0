package holdfast.internal;

import java.io.IOException;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.Arrays;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Resolves the names of nodes within a deadline. Nothing can end a lookup of the JDK, so it runs in another thread: at
 * most one for each name, and none of the workers, which may all be waiting for it.
 */
final class Resolver {
    /** The default of the JDK's {@code networkaddress.cache.negative.ttl}. */
    private static final Duration FAILURES_CACHED = Duration.ofSeconds(10);

    private final Lookup lookup;
    private final Map<String, CompletableFuture<InetAddress[]>> running = new ConcurrentHashMap<>();
    private final Map<String, InetAddress> lastReached = new ConcurrentHashMap<>();
    private volatile Deadline shortageUntil = Deadline.now();

    interface Lookup {
        InetAddress[] find(String host) throws UnknownHostException;
    }

    Resolver(Lookup lookup) {
        this.lookup = lookup;
    }

    /** The address that was reached last comes first, so that a silent one delays only one connection. */
    List<InetAddress> resolve(String host, Deadline deadline) throws IOException {
        CompletableFuture<InetAddress[]> address = running.computeIfAbsent(host, this::begin);
        if (!Tasks.await(address, deadline)) {
            throw new UnknownHostException(host + " was not resolved in time");
        }
        try {
            InetAddress reached = lastReached.get(host);
            return Arrays.stream(address.join())
                    .sorted(Comparator.comparing(each -> !each.equals(reached)))
                    .toList();
        } catch (CompletionException e) {
            throw new IOException(e.getCause());
        }
    }

    void noteReached(String host, InetAddress address) {
        lastReached.put(host, address);
    }

    private CompletableFuture<InetAddress[]> begin(String host) {
        return CompletableFuture.supplyAsync(
                () -> find(host),
                task -> Tasks.daemons("holdfast-resolver").newThread(task).start());
    }

    private InetAddress[] find(String host) {
        try {
            return lookup.find(host);
        } catch (UnknownHostException e) {
            // A resolver without a free file reports an unknown name, and the JDK repeats that from its cache.
            if (!OwnErrors.canOpenSocket() || String.valueOf(e.getMessage()).endsWith("System error")) {
                shortageUntil = Deadline.in(FAILURES_CACHED);
            }
            throw new CompletionException(shortageUntil.hasPassed() ? e : new OwnErrors.Shortage(e));
        } finally {
            // Unlike remove, this waits until the entry has been inserted.
            running.compute(host, (name, own) -> null);
        }
    }
}
