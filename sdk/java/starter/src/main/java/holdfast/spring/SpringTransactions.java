package holdfast.spring;

import holdfast.jdbc.Transactions;
import java.lang.reflect.UndeclaredThrowableException;
import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.util.Assert;

/** Runs receipts in transactions of Spring, which {@code JdbcClient} and {@code @Transactional} methods then join. */
public final class SpringTransactions implements Transactions {
    private final TransactionTemplate template;
    private final DataSource source;

    /** The transaction manager of the template has to be that of the data source. */
    public SpringTransactions(TransactionTemplate template, DataSource source) {
        this.template = template;
        this.source = source;
    }

    @Override
    public <T> T run(Transactions.Work<T> work) throws SQLException {
        TransactionTemplate own = ownTransaction();
        try {
            return own.execute(status -> {
                Connection connection = DataSourceUtils.getConnection(source);
                try {
                    Assert.state(!connection.getAutoCommit(), "the transaction manager is not that of the data source");
                    T result = work.apply(connection);
                    // The template would roll back without an exception, and the response would be stored.
                    Assert.state(!status.isRollbackOnly(), "the transaction of a receipt is marked for rollback");
                    return result;
                } catch (SQLException e) {
                    throw new UndeclaredThrowableException(e);
                } finally {
                    DataSourceUtils.releaseConnection(connection, source);
                }
            });
        } catch (UndeclaredThrowableException e) {
            if (e.getCause() instanceof SQLException cause) {
                throw cause;
            }
            throw e;
        }
    }

    private TransactionTemplate ownTransaction() {
        CallerTransaction caller = CallerTransaction.find();
        if (caller == CallerTransaction.NONE
                || template.getPropagationBehavior() == TransactionDefinition.PROPAGATION_REQUIRES_NEW) {
            return template;
        }
        Assert.state(
                caller == CallerTransaction.FINISHED,
                "a receipt commits its own transaction: call transact outside @Transactional");
        var own = new TransactionTemplate(template.getTransactionManager(), template);
        own.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
        return own;
    }
}
