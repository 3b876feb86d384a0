package holdfast.internal;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.Outcome;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** The counts of requests between two reports. The names of the counters are the fields of traffic.proto. */
public final class TrafficCounts {
    // Callers choose tenants, paths and versions, so their numbers have no limits of their own.
    private static final int MAX_ENDPOINTS = 2000;
    private static final int MAX_CLIENTS = 16;
    private static final String OTHER = "(other)";
    // Requests without a key are compared with so many earlier ones, of this time.
    private static final int MAX_DIGESTS = 4096;
    private static final Duration REPEAT_WINDOW = Duration.ofMinutes(1);
    private static final Set<String> RETRY_VERDICTS = Set.of("replayed", "in-progress", "outcome-unknown");
    private static final long[] REPLAY_AGES_S = {60, 600, 3600, 21_600, 86_400, 259_200, 604_800, 2_592_000};

    private final Map<List<String>, Endpoint> endpoints = new HashMap<>();
    private final RecentMap<String, Deadline> repeatsUntil = new RecentMap<>(MAX_DIGESTS);

    /** What a request is counted under. Names are cut to what a report accepts. */
    public record Source(String tenant, String endpoint, String product) {
        public Source {
            tenant = printable(tenant, 64);
            endpoint = printable(endpoint, 256);
        }

        private static String printable(String name, int max) {
            return new String(
                    name.substring(0, Math.min(name.length(), max)).getBytes(StandardCharsets.US_ASCII), UTF_8);
        }
    }

    TrafficCounts() {}

    public synchronized void addRequest(Source source, boolean hasKey, boolean hasChildKey) {
        Endpoint endpoint = endpoint(source);
        count(endpoint.counters, hasKey ? "with_key" : "without_key", true);
        count(endpoint.counters, "child_keys", hasChildKey);
        count(endpoint.client(source), "requests", true);
        count(endpoint.client(source), "without_key", !hasKey);
    }

    /** The replay may be null. */
    public synchronized void addVerdict(Source source, String verdict, boolean isUnprotected, Outcome.Replay replay) {
        Endpoint endpoint = endpoint(source);
        count(endpoint.verdicts, verdict, true);
        count(endpoint.counters, "unprotected", isUnprotected);
        count(endpoint.client(source), "retries", RETRY_VERDICTS.contains(verdict));
        count(endpoint.client(source), "conflicts", verdict.equals("key-reused"));
        if (replay != null) {
            long ageS = Duration.between(replay.completedAt(), Instant.now()).toSeconds();
            long bucket =
                    Arrays.stream(REPLAY_AGES_S).filter(bound -> bound <= ageS).count();
            endpoint.replayAges[(int) bucket]++;
        }
    }

    /** Compares a request without a key with the latest ones. */
    public synchronized void compare(Source source, byte[] digest) {
        Deadline earlier = repeatsUntil.put(Bytes.hex(digest), Deadline.in(REPEAT_WINDOW));
        boolean isRepeated = earlier != null && !earlier.hasPassed();
        Endpoint endpoint = endpoint(source);
        count(endpoint.counters, "compared_without_key", true);
        count(endpoint.counters, "repeated_without_key", isRepeated);
        count(endpoint.client(source), "retries", isRepeated);
    }

    /** Returns the counts as {@code EndpointTraffic} messages, and begins again at zero. */
    synchronized List<Map<String, Object>> take() {
        List<Map<String, Object>> messages = new ArrayList<>();
        endpoints.forEach((names, endpoint) -> {
            var message = Json.object("tenant", names.get(0), "endpoint", names.get(1), "verdicts", endpoint.verdicts);
            message.putAll(endpoint.counters);
            message.put("clients", endpoint.clients.values());
            message.put(
                    "replay_ages", Arrays.stream(endpoint.replayAges).boxed().toList());
            messages.add(message);
        });
        endpoints.clear();
        return messages;
    }

    private Endpoint endpoint(Source source) {
        List<String> names = List.of(source.tenant(), source.endpoint());
        boolean fits = endpoints.size() < MAX_ENDPOINTS || endpoints.containsKey(names);
        return endpoints.computeIfAbsent(fits ? names : List.of("", OTHER), absent -> new Endpoint());
    }

    private static void count(Map<String, Object> counters, String name, boolean applies) {
        if (applies) {
            counters.put(name, (Long) counters.getOrDefault(name, 0L) + 1);
        }
    }

    private static final class Endpoint {
        final Map<String, Object> counters = new HashMap<>();
        final Map<String, Object> verdicts = new HashMap<>();
        final Map<String, Map<String, Object>> clients = new HashMap<>();
        final long[] replayAges = new long[REPLAY_AGES_S.length + 1];

        Map<String, Object> client(Source source) {
            boolean fits = clients.size() < MAX_CLIENTS || clients.containsKey(source.product());
            return clients.computeIfAbsent(
                    fits ? source.product() : OTHER, name -> Json.object("client_version", name));
        }
    }
}
