package holdfast.jdbc;

import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;

/** Runs work in a new transaction, which has committed when the call returns, and is rolled back if the work throws. */
public interface Transactions {
    <T> T run(Work<T> work) throws SQLException;

    /** Statements of one transaction. They neither commit nor roll back. */
    @FunctionalInterface
    interface Work<T> {
        T apply(Connection connection) throws SQLException;
    }

    /** Takes a connection for each transaction. */
    static Transactions of(DataSource source) {
        return new OwnTransactions(source);
    }
}
