package holdfast.jdbc;

import static java.util.Objects.requireNonNull;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.internal.Envelopes;
import holdfast.internal.ThreadContext;
import holdfast.internal.Warnings;
import java.sql.Connection;
import java.sql.SQLException;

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
     * @param execution null for an unprotected request, which gets a transaction without a receipt. In a task of one of
     *     Spring's executors, the null of {@code Execution.current().orElse(null)} stands for the execution that has
     *     submitted it.
     * @throws FencedException if this attempt is outdated
     * @throws IllegalStateException if another call of this execution runs or has returned
     */
    public Envelope transact(Execution execution, Transactions.Work<Envelope> work) throws SQLException {
        if (execution == null) {
            return withoutExecution(work);
        }
        if (!execution.state().tryTakeReceipt()) {
            throw new IllegalStateException(
                    "a key has one transaction, and this is the second: move its writes into the first");
        }
        try {
            return withReceipt(execution, work);
        } catch (Throwable e) {
            execution.state().returnReceipt();
            throw e;
        }
    }

    private Envelope withoutExecution(Transactions.Work<Envelope> work) throws SQLException {
        Execution submitter = ThreadContext.wanted().orElse(null);
        if (submitter == null || submitter.grant().isFinished()) {
            ThreadContext.warnIfLost("transact writes no receipt");
            return transactions.run(work);
        }
        return transact(submitter, work);
    }

    private Envelope withReceipt(Execution execution, Transactions.Work<Envelope> work) throws SQLException {
        var row = new ReceiptRow(transactions, execution.grant().facts());
        try {
            Envelope receipt = execution.isPossibleDuplicate() ? row.fence() : null;
            if (receipt == null) {
                receipt = row.execute(connection -> execute(connection, row, execution, work));
            }
            if (execution.disposition().orElse(null) == Disposition.LAPSES) {
                execution.setDisposition(null);
            }
            return receipt;
        } catch (Throwable e) {
            // The store accepts the response of an outdated attempt too. An error page must not displace the receipt.
            if (row.hasEnded() || execution.disposition().orElse(null) != Disposition.RELEASED) {
                execution.setDisposition(Disposition.LAPSES);
            }
            throw e;
        }
    }

    private Envelope execute(
            Connection connection, ReceiptRow row, Execution execution, Transactions.Work<Envelope> work)
            throws SQLException {
        // This stops an attempt that was paused for so long that its fence is pruned.
        if (execution.remaining().isZero()) {
            throw new FencedException();
        }
        var guarded = new WorkConnection(connection, row);
        Envelope response = guarded.run(work);
        if (transactions instanceof OwnTransactions && !guarded.isUsed() && response.status() < 300) {
            Warnings.warnWithStack("the work of a receipt has not used its connection, and what it writes on another "
                    + "one can be repeated: use its argument, or SpringTransactions");
        }
        row.write(connection, Envelopes.replayable(response).orElseThrow());
        return response;
    }
}
