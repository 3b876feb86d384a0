package holdfast.spring;

import static holdfast.support.Waiting.eventually;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.Execution;
import holdfast.HoldfastClient;
import holdfast.InvalidKeyException;
import holdfast.KeyRecord;
import holdfast.NotExecutedException;
import holdfast.internal.Logged;
import holdfast.jdbc.Receipts;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import holdfast.support.Postgres;
import java.io.IOException;
import java.io.InputStream;
import java.math.BigDecimal;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.Assertions;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.retry.annotation.Backoff;
import org.springframework.retry.annotation.EnableRetry;
import org.springframework.retry.annotation.Retryable;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

@ExtendWith(HoldfastExtension.class)
class IdempotentTest {
    private static Postgres postgres;
    private static ConfigurableApplicationContext context;
    private static Orders orders;

    @RegisterExtension
    final Logged logged = new Logged();

    record Item(String name, BigDecimal price) {}

    @EnableRetry
    @EnableTransactionManagement
    static class Database {
        @Bean
        JdbcTransactionManager transactionManager() {
            return new JdbcTransactionManager(postgres.source());
        }
    }

    static class Orders {
        @Transactional
        @Idempotent(name = "order", key = "#item.name", payload = "#item", releaseFor = IllegalArgumentException.class)
        List<Item> place(Item item, Runnable more) {
            postgres.jdbc().update("INSERT INTO orders (item) VALUES (?)", item.name());
            more.run();
            return List.of(item);
        }

        @Retryable(backoff = @Backoff(1), maxAttempts = 2)
        @Transactional(propagation = Propagation.REQUIRES_NEW)
        @Idempotent(name = "apart", key = "#name", releaseFor = IOException.class, repeatable = true)
        void placeApart(String name, Callable<?> more) throws Exception {
            postgres.jdbc().update("INSERT INTO orders (item) VALUES (?)", name);
            more.call();
        }

        @Idempotent(name = "order-lazily", key = "#name", payload = "#name")
        Object placeLazily(String name, Object result) {
            return result;
        }

        @TransactionalEventListener
        void afterCommit(Runnable event) {
            event.run();
        }

        @Idempotent(name = "gift", key = "#number", scope = "#user")
        void give(String user, int number) {
            postgres.jdbc().update("INSERT INTO orders (item) VALUES ('gift')");
        }
    }

    static class Careless {
        private Careless self;

        @Idempotent(name = "paid", key = "1")
        void bill() {}

        void direct() {
            bill();
        }

        void throughProxy() {
            self.bill();
        }
    }

    static class Namesake {
        @Idempotent(name = "paid", key = "1")
        void mail() {}
    }

    static class Unreachable {
        @Idempotent(name = "a", key = "1")
        private void run() {}
    }

    static class Deferred {
        @Idempotent(name = "a", key = "1")
        CompletableFuture<String> run() {
            return new CompletableFuture<>();
        }
    }

    static class Listening {
        @KafkaListener
        @Idempotent(name = "a", key = "1")
        void run() {}
    }

    @BeforeAll
    static void start(@TempDir Path folder) throws Exception {
        postgres = Postgres.start(folder);
        context = run(Database.class, Orders.class);
        orders = context.getBean(Orders.class);
    }

    @AfterAll
    static void stop() throws Exception {
        context.close();
        postgres.stop();
    }

    @Test
    void aSecondCallGetsTheFirstResultWithItsTypes() {
        assertThat(place("book", () -> {})).isEqualTo(place("book", Assertions::fail));
        assertThatThrownBy(() -> orders.place(new Item("book", BigDecimal.ONE), Assertions::fail))
                .isInstanceOf(NotExecutedException.class);
        assertThatThrownBy(() -> place(null, Assertions::fail)).isInstanceOf(InvalidKeyException.class);
        assertThat(postgres.orders("book")).isOne();
    }

    @Test
    void callersHaveTheirOwnKeys() {
        List.of("ann", "bob", "ann").forEach(user -> orders.give(user, 1));
        assertThat(postgres.orders("gift")).isEqualTo(2);
    }

    @Test
    void aCommitThatFailsStoresNoResult() {
        String failsAtCommit = "CREATE TABLE t (n int UNIQUE INITIALLY DEFERRED); INSERT INTO t VALUES (1), (1)";
        assertThatThrownBy(() -> place("lamp", () -> postgres.jdbc().execute(failsAtCommit)))
                .hasMessageContaining("commit");
        assertThat(postgres.orders("lamp")).isZero();
        assertThat(state("lamp")).isIn(KeyRecord.State.HELD, KeyRecord.State.LAPSED);
    }

    @Test
    void aListedExceptionReleasesTheKey() {
        assertThatThrownBy(() -> place("pen", () -> Integer.parseInt("x"))).isInstanceOf(NumberFormatException.class);
        assertThat(state("pen")).isEqualTo(KeyRecord.State.RELEASED);
    }

    @Test
    void aResultThatHasYetToDoItsWorkCompletesNoKey() {
        List<Object> lazy =
                List.of(Stream.of(1), List.of(1).iterator(), new CompletableFuture<>(), InputStream.nullInputStream());
        for (Object result : lazy) {
            String name = "n" + lazy.indexOf(result);
            assertThatThrownBy(() -> orders.placeLazily(name, result))
                    .hasMessageContaining("works after it has returned");
            assertThat(Jobs.state(context.getBean(HoldfastClient.class), "order-lazily:" + name))
                    .isEqualTo(KeyRecord.State.HELD);
        }
    }

    @Test
    void aCallInsideATransactionIsRefused() {
        assertThatThrownBy(() -> place("outer", () -> place("inner", Assertions::fail)))
                .hasMessageContaining("is called in a transaction");
        assertThat(state("inner")).isEqualTo(KeyRecord.State.ABSENT);
    }

    @Test
    void methodsThatCannotBeProtectedFailTheStart() {
        assertThatThrownBy(() -> run(Unreachable.class)).hasMessageContaining("is private");
        assertThatThrownBy(() -> run(Deferred.class)).hasMessageContaining("works after it has returned");
        assertThatThrownBy(() -> run(Careless.class, Namesake.class)).hasMessageContaining("has the same name");
        assertThatThrownBy(() -> run(Listening.class)).hasMessageContaining("use IdempotentListener");
    }

    @Test
    void callsPastTheProxyAreLoggedAtTheStart() {
        run(Careless.class).close();
        assertThat(logged.text())
                .contains("bill is not protected when [direct]")
                .hasLineCount(1);
    }

    @Test
    void aNewTransactionOutlastsThatOfItsCaller() throws Exception {
        inNewTransaction(status -> {
            Assertions.assertDoesNotThrow(() -> orders.placeApart("desk", () -> null));
            status.setRollbackOnly();
        });
        orders.placeApart("desk", Assertions::fail);
        assertThat(postgres.orders("desk")).isOne();
    }

    @Test
    void eachRetryHasItsOwnTransactionAndAttempt() throws Exception {
        orders.placeApart("sofa", () -> 1 / (Execution.current().orElseThrow().attempt() - 1));
        assertThat(postgres.orders("sofa")).isOne();
    }

    @Test
    void listenersRunAndCommitAfterACommit() {
        List<Integer> committed = new ArrayList<>();
        Function<String, Runnable> listener = name -> () -> {
            place(name, () -> {});
            committed.add(
                    CompletableFuture.supplyAsync(() -> postgres.orders(name)).join());
        };
        inNewTransaction(status -> Stream.of("cup", "mug", "cup").map(listener).forEach(context::publishEvent));
        assertThat(committed).containsExactly(1, 1, 1);
        assertThat(state("mug")).isEqualTo(KeyRecord.State.COMPLETED);
    }

    @Test
    void inTheTransactionOfAListenerAResultWaitsForTheCommit() throws Exception {
        Runnable commits = () -> inNewTransaction(status -> place("fork", () -> {}));
        Runnable rollsBack = () -> inNewTransaction(status -> {
            place("knife", () -> {});
            status.setRollbackOnly();
        });
        inNewTransaction(status -> List.of(commits, rollsBack).forEach(context::publishEvent));
        assertThat(List.of(postgres.orders("fork"), postgres.orders("knife"))).containsExactly(1, 0);
        assertThat(state("fork")).isEqualTo(KeyRecord.State.COMPLETED);
        eventually("the key is held", () -> state("knife") == KeyRecord.State.OUTCOME_UNKNOWN);
    }

    @Test
    void aCaughtFailureInTheTransactionOfAListenerStoresNoResult() {
        Runnable listener = () -> inNewTransaction(status -> {
            place("spoon", () -> {});
            assertThatThrownBy(() -> postgres.jdbc().execute("SELECT 1/0")).hasMessageContaining("division");
        });
        inNewTransaction(status -> context.publishEvent(listener));
        assertThat(postgres.orders("spoon")).isZero();
        assertThat(state("spoon")).isIn(KeyRecord.State.HELD, KeyRecord.State.OUTCOME_UNKNOWN);
    }

    @Test
    void aListenerWritesAReceipt(HoldfastClient client) {
        var receipts = new Receipts(new SpringTransactions(
                new TransactionTemplate(context.getBean(JdbcTransactionManager.class)), postgres.source()));
        Runnable listener = () -> Assertions.assertDoesNotThrow(() ->
                client.run(Jobs.job("a"), execution -> receipts.transact(execution, connection -> Jobs.PAID)));
        inNewTransaction(status -> context.publishEvent(listener));
        assertThat(postgres.jdbc().queryForList("SELECT status FROM holdfast_receipts", Integer.class))
                .containsExactly(201);
    }

    @Test
    void aListedExceptionAfterTheCommitReleasesNothing() {
        var failing = new TransactionSynchronization() {
            @Override
            public void afterCommit() {
                throw new IllegalArgumentException("no address");
            }
        };
        assertThatThrownBy(() -> place("ink", () -> TransactionSynchronizationManager.registerSynchronization(failing)))
                .hasMessage("no address");
        assertThat(postgres.orders("ink")).isOne();
        assertThat(state("ink")).isIn(KeyRecord.State.HELD, KeyRecord.State.LAPSED);
    }

    @Test
    void aListedExceptionThatCommitsReleasesNothing() {
        List<Boolean> flags = new ArrayList<>();
        assertThatThrownBy(() -> orders.placeApart("bed", () -> {
                    flags.add(Execution.current().orElseThrow().isPossibleDuplicate());
                    throw new IOException();
                }))
                .isInstanceOf(IOException.class);
        assertThat(flags).containsExactly(false, true);
        assertThat(logged.text()).contains("name it in rollbackFor");
    }

    private static void inNewTransaction(Consumer<TransactionStatus> work) {
        var template = new TransactionTemplate(context.getBean(JdbcTransactionManager.class));
        template.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
        template.executeWithoutResult(work);
    }

    private static List<Item> place(String name, Runnable more) {
        return orders.place(new Item(name, new BigDecimal("1.50")), more);
    }

    private static KeyRecord.State state(String name) {
        return Jobs.state(context.getBean(HoldfastClient.class), "order:" + name);
    }

    static ConfigurableApplicationContext run(Class<?>... beans) {
        return new SpringApplicationBuilder(beans)
                .sources(HoldfastAutoConfiguration.class)
                .web(WebApplicationType.NONE)
                .run();
    }
}
