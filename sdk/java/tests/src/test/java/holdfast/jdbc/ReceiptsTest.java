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
import holdfast.Reservation;
import holdfast.Result;
import holdfast.internal.Grant;
import holdfast.junit.DevStore;
import holdfast.junit.HoldfastExtension;
import holdfast.spring.SpringTransactions;
import holdfast.support.Jobs;
import holdfast.support.Postgres;
import holdfast.support.Program;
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
import org.junit.jupiter.api.io.TempDir;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

class ReceiptsTest {
    private static Postgres postgres;
    private static DevStore holding;
    private static Transactions transactions;
    private static Receipts receipts;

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
            Execution crashed = Jobs.begin(regranting, job);
            order(crashed);
            Jobs.expire(regranting, crashed);
            assertThat(regranting.run(job, this::order)).isEqualTo(new Result(PAID, Result.Status.EXECUTED));
            assertThat(postgres.orders(job.key())).isOne();
        }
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
            ofSpring.transact(execution, work.apply(PAID));
            return ofSpring.transact(execution, work.apply(Envelope.of(204)));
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

    private Envelope order(Execution execution) throws SQLException {
        return receipts.transact(execution, this::insert);
    }

    private Envelope insert(Connection connection) throws SQLException {
        ReceiptRow.query(connection, "INSERT INTO orders (item) VALUES (?) RETURNING id", job.key());
        return PAID;
    }
}
