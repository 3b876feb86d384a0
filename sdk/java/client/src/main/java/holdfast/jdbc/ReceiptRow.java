package holdfast.jdbc;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.Envelope;
import holdfast.internal.Bytes;
import holdfast.internal.Grant;
import holdfast.internal.Json;
import holdfast.internal.Wire;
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
            WHERE r.status IS NULL
            AND (r.origin <> excluded.origin OR (r.epoch, r.sequence) <= (excluded.epoch, excluded.sequence))
            RETURNING set_config('lock_timeout', ?, true)""";

    private static final String READ = """
            SELECT json_build_object('status', status, 'headers', headers,
              'body_base64', translate(encode(body, 'base64'), chr(10), ''))
            FROM holdfast_receipts WHERE (tenant, key, fingerprint) = (?, ?, ?) AND status IS NOT NULL""";

    /** An UPDATE would take predicate locks, on which serializable transactions of different keys conflict. */
    private static final String WRITE = """
            INSERT INTO holdfast_receipts (tenant, key, fingerprint, origin, epoch, sequence)
            SELECT ?, ?, ?, ?, ?::numeric, ?::numeric WHERE current_setting('application_name') = ?
            ON CONFLICT (tenant, key, fingerprint) DO UPDATE SET status = ?, headers = ?::jsonb, body = ?
            RETURNING 1""";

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
        return withLock(connection -> null);
    }

    /** Returns the receipt, or else runs the work in a transaction that has written its token to the row. */
    Envelope withLock(Transactions.Work<Envelope> work) throws SQLException {
        var hasLock = new AtomicBoolean();
        for (int tries = 1; ; tries++) {
            try {
                return transactions.run(connection -> {
                    String ownTimeout = query(connection, LABEL, label).get(0);
                    hasLock.set(!query(connection, LOCK, valuesAnd(ownTimeout)).isEmpty());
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

    void write(Connection connection, Envelope receipt) throws SQLException {
        String headers = new String(Json.write(receipt.headers()), UTF_8);
        if (query(connection, WRITE, valuesAnd(label, receipt.status(), headers, receipt.body()))
                .isEmpty()) {
            throw new IllegalStateException(
                    "the work ended its transaction or set application_name: leave both to transact");
        }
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

    private Envelope read(Connection connection) throws SQLException {
        List<String> receipts = query(connection, READ, values.subList(0, 3).toArray());
        if (receipts.isEmpty()) {
            throw new FencedException();
        }
        return Wire.envelope(Json.parse(receipts.get(0).getBytes(UTF_8)));
    }

    private Object[] valuesAnd(Object... more) {
        return Stream.concat(values.stream(), Arrays.stream(more)).toArray();
    }
}
