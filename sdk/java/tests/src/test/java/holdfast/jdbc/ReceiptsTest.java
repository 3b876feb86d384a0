package holdfast.jdbc;

import static holdfast.support.Jobs.PAID;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.Checkpoint;
import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.KeyRecord;
import holdfast.Reservation;
import holdfast.Result;
import holdfast.internal.Grant;
import holdfast.internal.Logged;
import holdfast.junit.DevStore;
import holdfast.junit.HoldfastExtension;
import holdfast.servlet.IdempotencyFilter;
import holdfast.spring.HoldfastAutoConfiguration;
import holdfast.spring.SpringTransactions;
import holdfast.support.Jobs;
import holdfast.support.Postgres;
import holdfast.support.Program;
import holdfast.support.ProtectedServlet;
import holdfast.support.Seeded;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.Base64;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.function.Function;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.postgresql.PGConnection;
import org.postgresql.jdbc.PgConnection;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

class ReceiptsTest {
    private static Postgres postgres;
    private static DevStore holding;
    private static Transactions transactions;
    private static Receipts receipts;

    @RegisterExtension
    final Logged logged = new Logged();

    private final HoldfastClient client = HoldfastClient.builder(holding.address())
            .tenant("t" + UUID.randomUUID())
            .build();
    private final Reservation job = Jobs.job().withEndpoint("order");
    private final ReceiptWorker worker =
            new ReceiptWorker(client, transactions, "worker", Set.of("order"), Instant.EPOCH);

    @BeforeAll
    static void start(@TempDir Path folder) throws Exception {
        postgres = Postgres.start(folder);
        holding = DevStore.start("--severity", "critical");
        transactions = Transactions.of(postgres.source());
        receipts = new Receipts(transactions);
    }

    @AfterAll
    static void stop() throws Exception {
        holding.close();
        postgres.stop();
    }

    @AfterEach
    void closeClient() {
        client.close();
    }

    @Test
    void theTableIsThatOfTheOtherLanguages() {
        assertThat(Program.ROOT.resolve("docs/guides/receipts.md"))
                .content(UTF_8)
                .contains(Receipts.SCHEMA);
    }

    @Test
    void theRetryAfterACrashGetsTheReceipt() throws Exception {
        try (var regranting =
                HoldfastClient.builder(HoldfastExtension.store().address()).build()) {
            Execution crashed = Jobs.begin(regranting, job.withRepeatable(true));
            order(crashed);
            Jobs.expire(regranting, crashed);
            assertThat(regranting.run(job.withRepeatable(true), this::order))
                    .isEqualTo(new Result(PAID, Result.Status.EXECUTED));
            assertThat(postgres.orders(job.key())).isOne();
        }
    }

    @Test
    void aReceiptHasTheEpochOfItsGrant() throws Exception {
        client.run(job, this::order);
        String query = "SELECT epoch::text FROM holdfast_receipts WHERE key = ?";
        assertThat(postgres.jdbc().queryForObject(query, String.class, job.key()))
                .isEqualTo("1");
    }

    @Test
    void theWorkerCompletesAHeldKeyAndPrunesItOnlyThen() throws Exception {
        Execution crashed = Jobs.begin(client, job);
        order(crashed);
        Jobs.expire(client, crashed);
        assertThat(worker.prune(Duration.ZERO)).isZero();
        assertThat(worker.recover()).isEqualTo(Map.of(job.key(), ReceiptWorker.Recovery.COMPLETED));
        assertThat(client.run(job, Jobs::never).envelope()).isEqualTo(PAID);
        assertThat(worker.prune(Duration.ofDays(1))).isZero();
        assertThat(worker.prune(Duration.ZERO)).isOne();
    }

    @Test
    void anAttemptThatIsPausedBeforeItsLockIsFenced() throws Exception {
        Execution paused = Jobs.begin(client, job.withLease(Duration.ofMinutes(10)));
        Jobs.expire(client, paused);
        assertThat(worker.recover()).containsValue(ReceiptWorker.Recovery.RELEASED);
        assertThatThrownBy(() -> order(paused)).isInstanceOf(FencedException.class);
        assertThat(paused.disposition()).contains(Disposition.LAPSES);
        client.run(job, this::order);
        assertThat(postgres.orders(job.key())).isOne();
    }

    @Test
    void anAttemptThatIsPausedWithItsLockLosesItsSession() throws Exception {
        Execution paused = Jobs.begin(client, job);
        Jobs.expire(client, paused);
        assertThatThrownBy(() -> receipts.transact(paused, connection -> {
                    insert(connection);
                    assertThat(worker.recover()).containsValue(ReceiptWorker.Recovery.RELEASED);
                    return PAID;
                }))
                .isInstanceOf(SQLException.class);
        assertThat(postgres.orders(job.key())).isZero();
        client.run(job, this::order);
        assertThat(postgres.orders(job.key())).isOne();
    }

    @Test
    void theWorkerLeavesWhatReceiptsCannotDecide() throws Exception {
        Jobs.expire(client, Jobs.begin(client, Jobs.job().withEndpoint("other")));
        Execution withCheckpoint = Jobs.begin(client, job);
        withCheckpoint.checkpoint(new Checkpoint("charged", new byte[1]));
        Jobs.expire(client, withCheckpoint);
        assertThat(worker.recover()).isEqualTo(Map.of(job.key(), ReceiptWorker.Recovery.SKIPPED));
        var later = new ReceiptWorker(client, transactions, "worker", Set.of("other"), Instant.MAX);
        assertThat(later.recover().values()).containsExactly(ReceiptWorker.Recovery.SKIPPED);
    }

    @Test
    void statementsOfSpringCommitAndRollBackWithTheReceipt() throws Exception {
        var template = new TransactionTemplate(new JdbcTransactionManager(postgres.source()));
        var ofSpring = new Receipts(new SpringTransactions(template, postgres.source()));
        Function<Envelope, Transactions.Work<Envelope>> work = response -> connection -> {
            postgres.jdbc().update("INSERT INTO orders (item) VALUES (?)", job.key());
            return response;
        };
        Result result = client.run(job, execution -> {
            assertThatThrownBy(() -> ofSpring.transact(execution, work.apply(null)))
                    .hasMessageContaining("must return");
            template.executeWithoutResult(
                    outer -> assertThatThrownBy(() -> ofSpring.transact(execution, work.apply(PAID)))
                            .hasMessageContaining("outside @Transactional"));
            return ofSpring.transact(execution, work.apply(PAID));
        });
        assertThat(result).isEqualTo(new Result(PAID, Result.Status.EXECUTED));
        assertThat(postgres.orders(job.key())).isOne();
    }

    @Test
    void aDamagedTokenIsReadOrRefused() {
        Grant grant = Jobs.begin(client, Reservation.of("a", new Fingerprint.Digest(new byte[] {1, 2})))
                .grant();
        grant.release(null);
        assertThat(TokenClaims.parse(grant.facts().token()).fingerprint()).containsExactly(1, 2);
        byte[] signed = Base64.getUrlDecoder().decode(grant.facts().token().split("\\.")[2]);
        Seeded.check(random -> {
            try {
                assertThat(TokenClaims.parse(Base64.getUrlEncoder().encodeToString(Seeded.damaged(random, signed))))
                        .hasNoNullFieldsOrProperties();
            } catch (IllegalArgumentException e) {
                assertThat(e).hasMessageContaining("unknown format");
            }
        });
    }

    @ParameterizedTest
    @CsvSource({"BEGIN, false", "BEGIN, true", "ROLLBACK, false", "ROLLBACK, true"})
    void workThatCommitsByItselfHoldsItsKey(String first, boolean fails) throws Exception {
        Execution attempt = Jobs.begin(client, job);
        assertThatThrownBy(() -> receipts.transact(attempt, connection -> {
                    connection.createStatement().execute(first);
                    insert(connection);
                    connection.createStatement().execute("COMMIT");
                    if (fails) {
                        attempt.setDisposition(Disposition.RELEASED);
                        throw new SQLException("of the work");
                    }
                    return PAID;
                }))
                .hasMessageContaining("ended its transaction");
        assertThat(attempt.disposition()).contains(Disposition.LAPSES);
        assertThatThrownBy(() -> order(attempt)).hasMessageContaining("ended its transaction");
        Jobs.expire(client, attempt);
        assertThat(worker.recover()).containsValue(ReceiptWorker.Recovery.FAILED);
        assertThat(Jobs.state(client, job.key())).isEqualTo(KeyRecord.State.OUTCOME_UNKNOWN);
        assertThat(postgres.orders(job.key())).isOne();
    }

    @Test
    void aLibraryCannotCommitTheConnectionOfTheWork() throws Exception {
        client.run(job, execution -> {
            assertThatThrownBy(() -> receipts.transact(execution, connection -> {
                        insert(connection);
                        var library = new TransactionTemplate(
                                new JdbcTransactionManager(new SingleConnectionDataSource(connection, true)));
                        return library.execute(status -> PAID);
                    }))
                    .hasStackTraceContaining("must not commit");
            return order(execution);
        });
        assertThat(postgres.orders(job.key())).isOne();
    }

    @Test
    void whatFollowsARollbackIsCommittedWithTheReceipt() throws Exception {
        client.run(job, execution -> {
            return receipts.transact(execution, connection -> {
                assertThat(connection).isInstanceOf(PGConnection.class);
                insert(connection);
                connection.rollback();
                return insert(connection);
            });
        });
        assertThat(postgres.orders(job.key())).isOne();
    }

    @Test
    void aSecondTransactionIsAnError() throws Exception {
        client.run(job, execution -> {
            Envelope receipt = receipts.transact(execution, connection -> {
                assertThatThrownBy(() -> order(execution)).hasMessageContaining("one transaction");
                return insert(connection);
            });
            assertThatThrownBy(() -> order(execution)).hasMessageContaining("one transaction");
            return receipt;
        });
        assertThat(postgres.orders(job.key())).isOne();
    }

    @ParameterizedTest
    @CsvSource({"true", "false"})
    void aFailureDoesNotDisplaceAReceipt(boolean isThrown, @TempDir Path folder) throws Exception {
        ProtectedServlet.Handler handler = (request, response) -> {
            order(Execution.current().orElseThrow());
            if (isThrown) {
                throw new IllegalStateException("after the commit");
            }
            response.setStatus(500);
        };
        try (var plain = HoldfastClient.builder(HoldfastExtension.store().address())
                        .build();
                var service = new ProtectedServlet(
                        folder, handler, IdempotencyFilter.builder(plain).build())) {
            assertThat(service.post("/", job.key(), new byte[1]).status()).isEqualTo(500);
            assertThat(Jobs.state(plain, job.key())).isEqualTo(KeyRecord.State.HELD);
        }
    }

    @Test
    void workOnAnotherConnectionIsLogged() throws Exception {
        client.run(
                job,
                execution -> receipts.transact(execution, connection -> {
                    postgres.jdbc().update("INSERT INTO orders (item) VALUES (?)", job.key());
                    return PAID;
                }));
        assertThat(logged.text()).contains("has not used its connection");
    }

    @Test
    void theFirstTaskOfAnExecutorWritesTheReceiptAndNoOtherIsSkipped() throws Exception {
        try (var context = withExecutor()) {
            var executor = context.getBean(ThreadPoolTaskExecutor.class);
            Execution crashed = Jobs.begin(client, job);
            try (var binding = crashed.bind()) {
                executor.submit(() -> order(Execution.current().orElse(null))).get();
                assertThatThrownBy(
                                executor.submit(() -> order(Execution.current().orElse(null)))::get)
                        .hasMessageContaining("one transaction");
                assertThatThrownBy(() -> order(crashed)).hasMessageContaining("one transaction");
            }
            Jobs.expire(client, crashed);
            assertThat(worker.recover()).containsValue(ReceiptWorker.Recovery.COMPLETED);
            assertThat(postgres.orders(job.key())).isOne();
        }
    }

    @ParameterizedTest
    @CsvSource({"none", "fails", "commits"})
    void anAuditInAnExecutorDoesNotStandForTheOrder(String order) throws Exception {
        Execution crashed = Jobs.begin(client, job);
        try (var context = withExecutor();
                var binding = crashed.bind()) {
            context.getBean(ThreadPoolTaskExecutor.class)
                    .submit(() -> receipts.transact(null, connection -> Envelope.of(202)))
                    .get();
        }
        if (order.equals("commits")) {
            assertThat(order(crashed)).isEqualTo(PAID);
        } else if (order.equals("fails")) {
            assertThatThrownBy(() -> receipts.transact(crashed, connection -> null))
                    .hasMessageContaining("must return");
        }
        Jobs.expire(client, crashed);
        assertThat(worker.recover())
                .containsValue(
                        order.equals("commits") ? ReceiptWorker.Recovery.COMPLETED : ReceiptWorker.Recovery.RELEASED);
        assertThat(client.run(job, this::order).envelope()).isEqualTo(PAID);
        assertThat(postgres.orders(job.key())).isOne();
    }

    @Test
    void aCommitThatBecomesARollbackIsNoSuccess() {
        var template = new TransactionTemplate(new JdbcTransactionManager(postgres.source()));
        var ofSpring = new Receipts(new SpringTransactions(template, postgres.source()));
        var catchesAFailure = new TransactionSynchronization() {
            @Override
            public void beforeCommit(boolean readOnly) {
                assertThatThrownBy(() -> postgres.jdbc().execute("SELECT 1/0")).hasMessageContaining("division");
            }
        };
        assertThatThrownBy(() -> client.run(
                        job,
                        execution -> ofSpring.transact(execution, connection -> {
                            TransactionSynchronizationManager.registerSynchronization(catchesAFailure);
                            return insert(connection);
                        })))
                .hasMessageContaining("rolled back");
        assertThat(Jobs.state(client, job.key())).isNotEqualTo(KeyRecord.State.COMPLETED);
    }

    @Test
    void workCastsItsConnectionToAClass() throws Exception {
        client.run(job, execution -> receipts.transact(execution, Casting.before(this::insert)));
        assertThat(postgres.orders(job.key())).isOne();
        assertThat(logged.text()).contains("call unwrap").hasLineCount(1);
    }

    @Test
    void aCommitAfterACastSealsTheRow() throws Exception {
        Execution attempt = Jobs.begin(client, job);
        assertThatThrownBy(() -> receipts.transact(attempt, Casting.before(connection -> {
                    connection.commit();
                    return PAID;
                })))
                .hasMessageContaining("ended its transaction");
        Jobs.expire(client, attempt);
        assertThat(worker.recover()).containsValue(ReceiptWorker.Recovery.FAILED);
    }

    @Test
    void aCastInAnotherClassFailsOnce() throws Exception {
        Transactions.Work<Envelope> work =
                connection -> Casting.before(this::insert).apply(connection);
        client.run(job, execution -> {
            assertThatThrownBy(() -> receipts.transact(execution, work)).isInstanceOf(ClassCastException.class);
            return receipts.transact(execution, work);
        });
        assertThat(postgres.orders(job.key())).isOne();
    }

    private interface Casting {
        static Transactions.Work<Envelope> before(Transactions.Work<Envelope> work) {
            return connection -> work.apply((PgConnection) connection);
        }
    }

    private static ConfigurableApplicationContext withExecutor() {
        return new SpringApplicationBuilder(ThreadPoolTaskExecutor.class, HoldfastAutoConfiguration.class)
                .web(WebApplicationType.NONE)
                .run("--holdfast.nodes=" + holding.address());
    }

    private Envelope order(Execution execution) throws SQLException {
        return receipts.transact(execution, this::insert);
    }

    private Envelope insert(Connection connection) throws SQLException {
        ReceiptRow.query(connection, "INSERT INTO orders (item) VALUES (?) RETURNING id", job.key());
        return PAID;
    }
}
