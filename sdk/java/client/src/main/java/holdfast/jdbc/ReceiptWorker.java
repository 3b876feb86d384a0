package holdfast.jdbc;

import static java.util.Objects.requireNonNull;

import holdfast.Envelope;
import holdfast.HoldfastClient;
import holdfast.KeyRecord;
import holdfast.KeySummary;
import holdfast.Result;
import holdfast.StoreException;
import holdfast.internal.Completion;
import holdfast.internal.Deadline;
import holdfast.internal.Grant;
import holdfast.internal.KeyAdvice;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** Finishes the held keys of the client's tenant from their receipts. To release a key it needs the role operator. */
public final class ReceiptWorker {
    /** For one key: well above the 10 s that a fence waits for its row. */
    private static final Duration WORK_LIMIT = Duration.ofSeconds(30);

    private static final String LIST_OLD = """
            SELECT DISTINCT key FROM holdfast_receipts
            WHERE tenant = ? AND key > ? AND written_at < now() - make_interval(secs => ?) ORDER BY key LIMIT 500""";

    private static final String DELETE_OLD = """
            DELETE FROM holdfast_receipts WHERE ctid = ANY (ARRAY(SELECT ctid FROM holdfast_receipts
            WHERE tenant = ? AND key = ANY (?) AND written_at < now() - make_interval(secs => ?)
            FOR UPDATE SKIP LOCKED)) RETURNING 1""";

    private final HoldfastClient client;
    private final Transactions transactions;
    private final String name;
    private final Set<String> endpoints;
    private final Instant since;

    /** What the worker did with a key. */
    public enum Recovery {
        /** There is a receipt, and retries get its response. */
        COMPLETED,
        /** Nothing was committed, and the next retry is executed. */
        RELEASED,
        /** Another worker has the key, or receipts cannot decide it. */
        SKIPPED,
        /** The error is logged, and the next pass tries again. */
        FAILED
    }

    /**
     * @param name names the worker in the history of keys
     * @param endpoints the exact names of the endpoints that have all their effects inside {@link Receipts#transact}
     * @param since the time from which that is true of every process
     */
    public ReceiptWorker(
            HoldfastClient client, Transactions transactions, String name, Set<String> endpoints, Instant since) {
        if (endpoints.contains("default") || endpoints.contains("")) {
            throw new IllegalArgumentException(
                    "all unnamed jobs share the endpoint default: give those with receipts a name. "
                            + "Unless they are compared by a digest, that " + KeyAdvice.CHANGES_FINGERPRINTS);
        }
        this.client = requireNonNull(client);
        this.transactions = requireNonNull(transactions);
        this.name = requireNonNull(name);
        this.endpoints = Set.copyOf(endpoints);
        this.since = requireNonNull(since);
    }

    /** Makes one pass over the keys whose outcome is unknown. Call it periodically. Throws {@link StoreException}. */
    public Map<String, Recovery> recover() {
        Map<String, Recovery> recoveries = new LinkedHashMap<>();
        for (KeySummary listed : client.listKeys(KeyRecord.State.OUTCOME_UNKNOWN, null)) {
            if (endpoints.contains(listed.endpoint())) {
                recoveries.computeIfAbsent(listed.key(), this::recoverOrLog);
            }
        }
        return recoveries;
    }

    /** Removes the rows that are older than the retention, unless their key is unfinished. Returns how many. */
    public long prune(Duration retention) throws SQLException {
        if (retention.isNegative()) {
            throw new IllegalArgumentException("the retention is negative: pass the longest one of the endpoints");
        }
        double seconds = retention.toMillis() / 1e3;
        long removed = 0;
        List<String> page = query(LIST_OLD, client.tenant(), "", seconds);
        while (!page.isEmpty()) {
            String[] finished = page.stream().filter(this::hasFinished).toArray(String[]::new);
            removed += query(DELETE_OLD, client.tenant(), finished, seconds).size();
            page = query(LIST_OLD, client.tenant(), page.getLast(), seconds);
        }
        return removed;
    }

    private boolean hasFinished(String key) {
        return client.lookup(key)
                .map(record -> record.state() == KeyRecord.State.COMPLETED)
                .orElse(true);
    }

    private List<String> query(String sql, Object... parameters) throws SQLException {
        return transactions.run(connection -> ReceiptRow.query(connection, sql, parameters));
    }

    private Recovery recoverOrLog(String key) {
        Grant claim = null;
        try {
            if (client.lookup(key).filter(this::isCovered).isPresent()) {
                claim = client.store()
                        .claim(client.tenant(), key, name, WORK_LIMIT)
                        .map(Store.Claimed::grant)
                        .orElse(null);
            }
            return claim == null ? Recovery.SKIPPED : settle(claim);
        } catch (SQLException | RuntimeException e) {
            Tasks.LOG.log(Level.WARNING, "a key was not recovered from its receipt", e);
            return Recovery.FAILED;
        } finally {
            if (claim != null && !claim.isFinished()) {
                claim.release(null);
            }
        }
    }

    /** A checkpoint shows work outside the transaction. */
    private boolean isCovered(KeyRecord record) {
        return record.checkpoint().isEmpty()
                && !record.history().isEmpty()
                && !record.history().get(0).at().isBefore(since);
    }

    private Recovery settle(Grant claim) throws SQLException {
        Grant.Facts facts = claim.facts();
        // The list and the record may be older than the claim.
        if (!endpoints.contains(TokenClaims.parse(facts.token()).endpoint())
                || facts.checkpoint().isPresent()) {
            return Recovery.SKIPPED;
        }
        Envelope receipt = new ReceiptRow(transactions, facts).fence();
        if (receipt != null) {
            Completion.Report report = claim.complete(receipt, Deadline.in(WORK_LIMIT));
            return report.status() == Result.Status.UNRECORDED ? Recovery.FAILED : Recovery.COMPLETED;
        }
        boolean isReleased = client.store().resolveNotExecuted(claim, name, "fenced, and there is no receipt");
        return isReleased ? Recovery.RELEASED : Recovery.SKIPPED;
    }
}
