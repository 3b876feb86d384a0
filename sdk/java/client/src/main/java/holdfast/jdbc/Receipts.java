package holdfast.jdbc;

import static java.util.Objects.requireNonNull;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.internal.Envelopes;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Optional;

/** Commits a response together with its effect, so that the attempt after a crash knows what happened. */
public final class Receipts {
    /** Creates the table that all languages share. */
    public static final String SCHEMA = """
            CREATE TABLE IF NOT EXISTS holdfast_receipts (
              tenant text NOT NULL,
              key text NOT NULL,
              fingerprint bytea NOT NULL,
              origin text NOT NULL,
              epoch numeric(20) NOT NULL,
              sequence numeric(20) NOT NULL,
              status smallint,
              headers jsonb,
              body bytea,
              written_at timestamptz NOT NULL DEFAULT now(),
              PRIMARY KEY (tenant, key, fingerprint)
            )""";

    private final Transactions transactions;

    public Receipts(Transactions transactions) {
        this.transactions = requireNonNull(transactions);
    }

    /**
     * Commits what the work writes together with its response, or returns the response that was committed before. After
     * an exception no response is stored for the key, and it is safe to call this again.
     *
     * @param execution null for an unprotected request, which gets a transaction without a receipt
     * @throws FencedException if this attempt is outdated
     */
    public Envelope transact(Execution execution, Transactions.Work<Envelope> work) throws SQLException {
        if (execution == null) {
            return transactions.run(work);
        }
        try {
            var row = new ReceiptRow(transactions, execution.grant().facts());
            Envelope receipt = execution.isPossibleDuplicate() ? row.fence() : null;
            if (receipt == null) {
                receipt = row.withLock(connection -> execute(connection, row, execution, work));
            }
            if (execution.disposition().orElse(null) == Disposition.LAPSES) {
                execution.setDisposition(null);
            }
            return receipt;
        } catch (Throwable e) {
            // The store accepts the response of an outdated attempt too. An error page must not displace the receipt.
            if (execution.disposition().orElse(null) != Disposition.RELEASED) {
                execution.setDisposition(Disposition.LAPSES);
            }
            throw e;
        }
    }

    private static Envelope execute(
            Connection connection, ReceiptRow row, Execution execution, Transactions.Work<Envelope> work)
            throws SQLException {
        // This stops an attempt that was paused for so long that its fence is pruned.
        if (execution.remaining().isZero()) {
            throw new FencedException();
        }
        Envelope response = work.apply(connection);
        Envelope kept =
                Optional.ofNullable(response).flatMap(Envelopes::replayable).orElse(null);
        if (kept == null || kept.status() < 200 || kept.status() > 599) {
            throw new IllegalArgumentException("the work must return a status of 200 to 599 and valid headers");
        }
        row.write(connection, kept);
        return response;
    }
}
