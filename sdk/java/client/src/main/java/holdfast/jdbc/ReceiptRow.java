package holdfast.jdbc;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.Envelope;
import holdfast.internal.Bytes;
import holdfast.internal.Grant;
import holdfast.internal.Json;
import holdfast.internal.Tasks;
import holdfast.internal.Wire;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;

/** The row of a grant in the table of receipts. The packages of other languages run equivalent statements. */
final class ReceiptRow {
    /** Each waits 250 ms for the row. */
    private static final int LOCK_TRIES = 40;

    private static final String LOCK_NOT_AVAILABLE = "55P03";
    private static final String SERIALIZATION_FAILURE = "40001";
    private static final String TRANSACTION_ROLLBACK = "40000";
    private static final String ENDED = "the work ended its transaction or set application_name, so it may have "
            + "written without a receipt: leave both to transact, and resolve the key as docs/guides/receipts.md says";

    /** Other sessions see the name while the transaction is open. LOCK restores the application's lock_timeout. */
    private static final String LABEL = """
            WITH own AS MATERIALIZED (SELECT current_setting('lock_timeout') AS timeout)
            SELECT timeout, set_config('application_name', ?, true), set_config('lock_timeout', '250ms', true)
            FROM own""";

    /** Unlike a read, an upsert waits for an uncommitted row, and fails on one that its snapshot lacks. */
    private static final String LOCK = """
            INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
            VALUES (?, ?, ?, ?, ?::numeric, ?::numeric) ON CONFLICT (tenant, key, fingerprint) DO UPDATE
            SET origin = excluded.origin, epoch = excluded.epoch, sequence = excluded.sequence, written_at = now()
            WHERE r.status IS NULL AND r.epoch < 5e19
            AND (r.origin <> excluded.origin OR (r.epoch, r.sequence) <= (excluded.epoch, excluded.sequence))
            RETURNING set_config('lock_timeout', ?, true)""";

    /**
     * LOCK for a transaction that runs the work. It seals the row: the epoch is raised above that of any grant. If the
     * work commits before there is a receipt, the row therefore stops all later attempts and workers.
     */
    private static final String ENTER = """
            INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
            VALUES (?, ?, ?, ?, ?::numeric + 5e19, ?::numeric) ON CONFLICT (tenant, key, fingerprint) DO UPDATE
            SET origin = excluded.origin, epoch = excluded.epoch, sequence = excluded.sequence, written_at = now()
            WHERE r.status IS NULL AND r.epoch < 5e19
            AND (r.origin <> excluded.origin OR (r.epoch, r.sequence) <= (excluded.epoch - 5e19, excluded.sequence))
            RETURNING set_config('lock_timeout', ?, true)""";

    /** For work that has rolled the seal back, and may have committed more afterwards. */
    private static final String SEAL = """
            INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
            VALUES (?, ?, ?, ?, ?::numeric + 5e19, ?::numeric) ON CONFLICT (tenant, key, fingerprint) DO UPDATE
            SET epoch = excluded.epoch WHERE r.status IS NULL RETURNING 1""";

    private static final String IS_SEALED = """
            SELECT 1 FROM holdfast_receipts
            WHERE (tenant, key, fingerprint) = (?, ?, ?) AND status IS NULL AND epoch >= 5e19""";

    /** The name of a transaction ends with it. */
    private static final String HAS_ENDED = "SELECT 1 WHERE current_setting('application_name') <> ?";

    private static final String READ = """
            SELECT json_build_object('status', status, 'headers', headers,
              'body_base64', translate(encode(body, 'base64'), chr(10), ''))
            FROM holdfast_receipts WHERE (tenant, key, fingerprint) = (?, ?, ?) AND status IS NOT NULL""";

    /** An UPDATE would take predicate locks, on which serializable transactions of different keys conflict. */
    private static final String WRITE = """
            INSERT INTO holdfast_receipts (tenant, key, fingerprint, origin, epoch, sequence)
            SELECT ?, ?, ?, ?, ?::numeric, ?::numeric WHERE current_setting('application_name') = ?
            ON CONFLICT (tenant, key, fingerprint) DO UPDATE
            SET epoch = excluded.epoch, status = ?, headers = ?::jsonb, body = ? RETURNING 1""";

    /** Finds the receipt of this attempt. PostgreSQL may turn a COMMIT into a rollback, which JDBC does not report. */
    private static final String IS_COMMITTED = """
            SELECT 1 FROM holdfast_receipts WHERE (tenant, key, fingerprint) = (?, ?, ?) AND status IS NOT NULL
            AND (origin, epoch, sequence) = (?, ?::numeric, ?::numeric)""";

    /** Ends the sessions that work on the same row, except those with a later token of the same origin. */
    private static final String TERMINATE = """
            SELECT pg_terminate_backend(pid) FROM pg_stat_activity, (SELECT ?::text AS label) own
            WHERE datname = current_database() AND left(application_name, 23) = left(label, 23)
            AND (left(application_name, 31) <> left(label, 31) OR application_name COLLATE "C" <= label)""";

    private final Transactions transactions;
    /** Tenant, key, fingerprint, origin, epoch and sequence. */
    private final List<Object> values;
    /** The name of its transactions: 23 characters for the row, 8 for the origin, 32 for the fencing token. */
    private final String label;

    private boolean hasEnded;
    private boolean isWritten;

    ReceiptRow(Transactions transactions, Grant.Facts grant) {
        this.transactions = transactions;
        TokenClaims claims = TokenClaims.parse(grant.token());
        long epoch = grant.fencing().epoch();
        long sequence = grant.fencing().sequence();
        // Tokens grow within one home; those of local grants, within one region.
        String origin = epoch != 0 ? claims.home() : claims.home() + "@" + claims.region();
        values = List.of(
                grant.tenant(),
                grant.key(),
                claims.fingerprint(),
                origin,
                Long.toUnsignedString(epoch),
                Long.toUnsignedString(sequence));
        String name = Bytes.sha256Hex(grant.tenant() + " " + grant.key() + " " + Bytes.hex(claims.fingerprint()));
        label = "holdfast %.14s%.8s%016x%016x".formatted(name, Bytes.sha256Hex(origin), epoch, sequence);
    }

    /** Returns the receipt. After null no earlier attempt has committed, and none will. */
    Envelope fence() throws SQLException {
        return withLock(LOCK, connection -> null);
    }

    /** Returns the receipt, or else runs the work in a transaction that has written its token to the row. */
    Envelope execute(Transactions.Work<Envelope> work) throws SQLException {
        try {
            Envelope receipt = withLock(ENTER, work);
            // A framework calls the application's hooks between the receipt and the commit.
            if (isWritten && !(transactions instanceof OwnTransactions)) {
                checkCommit();
            }
            return receipt;
        } catch (SQLException | RuntimeException e) {
            if (hasEnded && !ENDED.equals(e.getMessage())) {
                throw new IllegalStateException(ENDED, e);
            }
            throw e;
        } finally {
            if (hasEnded) {
                seal();
            }
        }
    }

    /** Whether the work is known to have left its transaction, and so may have committed without a receipt. */
    boolean hasEnded() {
        return hasEnded;
    }

    /** Finds out whether failed work has left its transaction. */
    void checkTransaction(Connection connection) {
        try {
            hasEnded |= !query(connection, HAS_ENDED, label).isEmpty();
        } catch (SQLException e) {
            Tasks.LOG.log(Level.DEBUG, "the transaction is aborted or disconnected, and cannot commit", e);
        }
    }

    /** Rolls the work back, and locks the row again for whatever the work writes next. */
    void restart(Connection connection) throws SQLException {
        checkTransaction(connection);
        connection.rollback();
        if (hasEnded || !lock(connection, ENTER)) {
            throw new FencedException();
        }
    }

    void write(Connection connection, Envelope receipt) throws SQLException {
        String headers = new String(Json.write(receipt.headers()), UTF_8);
        if (query(connection, WRITE, valuesAnd(label, receipt.status(), headers, receipt.body()))
                .isEmpty()) {
            hasEnded = true;
            throw new IllegalStateException(ENDED);
        }
        isWritten = true;
    }

    /** Returns the first column as text. */
    static List<String> query(Connection connection, String sql, Object... parameters) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            for (int i = 0; i < parameters.length; i++) {
                statement.setObject(i + 1, parameters[i]);
            }
            List<String> column = new ArrayList<>();
            ResultSet rows = statement.executeQuery();
            while (rows.next()) {
                column.add(rows.getString(1));
            }
            return column;
        }
    }

    private void checkCommit() throws SQLException {
        if (transactions
                .run(connection -> query(connection, IS_COMMITTED, values.toArray()))
                .isEmpty()) {
            throw new SQLException(
                    "the transaction was rolled back: let the error of a failed statement pass, or use a savepoint",
                    TRANSACTION_ROLLBACK);
        }
    }

    private void seal() {
        try {
            transactions.run(connection -> query(connection, SEAL, values.toArray()));
        } catch (SQLException | RuntimeException e) {
            Tasks.LOG.log(Level.ERROR, "the row of work that ended its transaction may not be sealed", e);
        }
    }

    private boolean lock(Connection connection, String statement) throws SQLException {
        String ownTimeout = query(connection, LABEL, label).get(0);
        return !query(connection, statement, valuesAnd(ownTimeout)).isEmpty();
    }

    private Envelope withLock(String statement, Transactions.Work<Envelope> work) throws SQLException {
        var hasLock = new AtomicBoolean();
        for (int tries = 1; ; tries++) {
            try {
                return transactions.run(connection -> {
                    hasLock.set(lock(connection, statement));
                    return hasLock.get() ? work.apply(connection) : read(connection);
                });
            } catch (SQLException e) {
                boolean isLocked = LOCK_NOT_AVAILABLE.equals(e.getSQLState());
                if (hasLock.get()
                        || tries == LOCK_TRIES
                        || !(isLocked || SERIALIZATION_FAILURE.equals(e.getSQLState()))) {
                    throw e;
                }
                if (isLocked) {
                    transactions.run(connection -> query(connection, TERMINATE, label));
                }
            }
        }
    }

    private Envelope read(Connection connection) throws SQLException {
        Object[] id = values.subList(0, 3).toArray();
        List<String> receipts = query(connection, READ, id);
        if (receipts.isEmpty() && !query(connection, IS_SEALED, id).isEmpty()) {
            throw new IllegalStateException(ENDED);
        }
        if (receipts.isEmpty()) {
            throw new FencedException();
        }
        return Wire.envelope(Json.parse(receipts.get(0).getBytes(UTF_8)));
    }

    private Object[] valuesAnd(Object... more) {
        return Stream.concat(values.stream(), Arrays.stream(more)).toArray();
    }
}
