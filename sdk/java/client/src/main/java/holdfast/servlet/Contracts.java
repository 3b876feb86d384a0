package holdfast.servlet;

import holdfast.StoreException;
import holdfast.internal.Call;
import holdfast.internal.Caller;
import holdfast.internal.Deadline;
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

    private static final Duration FETCH_LIMIT = Duration.ofSeconds(3);

    private final Caller caller;
    private final RecentMap<List<String>, Entry> entries = new RecentMap<>(MAX_ENTRIES);

    Contracts(Caller caller) {
        this.caller = caller;
    }

    static Call query(String tenant, String endpoint) {
        return Call.get("contract", "?tenant=" + Call.escape(tenant) + "&endpoint=" + Call.escape(endpoint));
    }

    Contract get(String tenant, String endpoint) {
        Entry entry = entries.getOrCreate(List.of(tenant, endpoint), Entry::new);
        if (entry.renewAt.hasPassed()) {
            boolean isOutdated = entry.renewAt.plus(MAX_IDLE).hasPassed();
            Future<?> fetch = entry.renew(tenant, endpoint);
            if (isOutdated) {
                Tasks.await(fetch, Deadline.in(FETCH_LIMIT));
            }
        }
        return entry.contract;
    }

    private final class Entry {
        volatile Contract contract = Contract.UNKNOWN;
        volatile Deadline renewAt = Deadline.in(MAX_IDLE.negated());
        private Future<?> fetch = CompletableFuture.completedFuture(null);

        synchronized Future<?> renew(String tenant, String endpoint) {
            if (fetch.isDone() && renewAt.hasPassed()) {
                fetch = CompletableFuture.runAsync(() -> fetch(tenant, endpoint), caller.tasks()::run);
            }
            return fetch;
        }

        private void fetch(String tenant, String endpoint) {
            Call call = query(tenant, endpoint);
            try {
                contract = caller.call(call.until(Deadline.in(FETCH_LIMIT)), answer -> Contract.of(answer.json()));
            } catch (StoreException e) {
                Tasks.LOG.log(Level.INFO, "a contract was not renewed: {0}", e.getMessage());
            }
            renewAt = Deadline.in(contract == Contract.UNKNOWN ? RETRY_UNKNOWN_AFTER : RENEW_AFTER);
        }
    }
}
