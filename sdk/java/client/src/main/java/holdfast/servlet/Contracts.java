package holdfast.servlet;

import holdfast.StoreException;
import holdfast.internal.Call;
import holdfast.internal.Caller;
import holdfast.internal.Deadline;
import holdfast.internal.Json;
import holdfast.internal.RecentMap;
import holdfast.internal.Tasks;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;

/** Fetches a contract at its first use, renews it in the background, and keeps it while the store is away. */
final class Contracts {
    private static final int MAX_ENTRIES = 4096;
    private static final Duration RENEW_AFTER = Duration.ofSeconds(5);
    private static final Duration RETRY_UNKNOWN_AFTER = Duration.ofSeconds(1);
    /** The first request after a longer pause waits for the renewal, so that it does not run under outdated rules. */
    private static final Duration MAX_IDLE = Duration.ofSeconds(25);

    /** For a renewal, during an outage, or where no key is required. */
    private static final Duration SHORT_LIMIT = Duration.ofSeconds(3);

    private final Caller caller;
    private final boolean mayRequireKey;
    private final RecentMap<List<String>, Entry> entries = new RecentMap<>(MAX_ENTRIES);
    /** Paths may contain ids, and must not evict the contracts of names. */
    private final RecentMap<List<String>, Entry> paths = new RecentMap<>(MAX_ENTRIES);

    /** The contract of an endpoint. {@code holdingPolicy} names its policy if that has chosen to hold keys. */
    record Fetched(Contract contract, String holdingPolicy, List<String> pathPrefixes) {
        static final Fetched UNKNOWN = new Fetched(Contract.UNKNOWN, null, List.of());

        static Fetched of(Json json) {
            Contract contract = Contract.of(json);
            boolean holds = json.get("on_lapse").text().equals("hold")
                    && !Boolean.TRUE.equals(json.get("hold_by_default").value())
                    && contract.stage() != Stage.OFF
                    && contract.stage() != Stage.OBSERVE;
            String policy = holds ? json.get("policy").orNull(Json::text) : null;
            List<String> prefixes = json.get("path_prefixes").orNull(all -> all.list(Json::text));
            return new Fetched(contract, policy, prefixes == null ? List.of() : prefixes);
        }
    }

    /** {@code ownStage} is that of the filter's options, and may be null. */
    Contracts(Caller caller, Stage ownStage) {
        this.caller = caller;
        mayRequireKey = ownStage != Stage.OBSERVE && ownStage != Stage.OPTIONAL;
    }

    static Call query(String tenant, String endpoint) {
        return Call.get("contract", "?tenant=" + Call.escape(tenant) + "&endpoint=" + Call.escape(endpoint));
    }

    Fetched ofName(String tenant, String name) {
        return get(entries, tenant, name);
    }

    /** Returns the policy of a request's path if it holds keys that the name's would not, or else null. */
    String holdingPolicy(String tenant, String pathName, Fetched named) {
        if (named.pathPrefixes().stream().noneMatch(pathName::startsWith)) {
            return null;
        }
        return get(paths, tenant, pathName).holdingPolicy();
    }

    private Fetched get(RecentMap<List<String>, Entry> cache, String tenant, String endpoint) {
        Entry entry = cache.getOrCreate(List.of(tenant, endpoint), Entry::new);
        if (entry.renewAt.hasPassed()) {
            boolean isOutdated = entry.renewAt.plus(MAX_IDLE).hasPassed();
            // Without its contract, a request that lacks a required key would run. So it waits for the resends too,
            // unless every node has failed already.
            boolean needsResends = isOutdated && entry.known == null && mayRequireKey;
            Duration limit = needsResends && !caller.isInOutage() ? caller.deadline() : SHORT_LIMIT;
            Future<?> fetch = entry.renew(tenant, endpoint, limit);
            if (isOutdated) {
                Tasks.await(fetch, Deadline.in(limit));
            }
        }
        return entry.known == null ? Fetched.UNKNOWN : entry.known;
    }

    private final class Entry {
        volatile Fetched known;
        volatile Deadline renewAt = Deadline.in(MAX_IDLE.negated());
        private Future<?> fetch = CompletableFuture.completedFuture(null);

        synchronized Future<?> renew(String tenant, String endpoint, Duration limit) {
            if (fetch.isDone() && renewAt.hasPassed()) {
                fetch = CompletableFuture.runAsync(() -> fetch(tenant, endpoint, limit), caller.tasks()::run);
            }
            return fetch;
        }

        private void fetch(String tenant, String endpoint, Duration limit) {
            Call call = query(tenant, endpoint);
            try {
                known = caller.call(call.until(Deadline.in(limit)), answer -> {
                    caller.localEndpoints().recordContract(tenant, endpoint, answer.json());
                    return Fetched.of(answer.json());
                });
            } catch (StoreException e) {
                Tasks.LOG.log(Level.INFO, "a contract was not renewed: {0}", e.getMessage());
            }
            renewAt = Deadline.in(known == null ? RETRY_UNKNOWN_AFTER : RENEW_AFTER);
        }
    }
}
