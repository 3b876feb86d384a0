package holdfast.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.HoldfastClient;
import holdfast.InvalidKeyException;
import holdfast.KeyRecord;
import holdfast.NotExecutedException;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import holdfast.support.Postgres;
import java.math.BigDecimal;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.Assertions;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;

@ExtendWith(HoldfastExtension.class)
class IdempotentTest {
    private static Postgres postgres;
    private static ConfigurableApplicationContext context;
    private static Orders orders;

    record Item(String name, BigDecimal price) {}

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

        @Idempotent(name = "gift", key = "#number", scope = "#user")
        void give(String user, int number) {
            postgres.jdbc().update("INSERT INTO orders (item) VALUES ('gift')");
        }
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
    void aCallInsideATransactionIsRefused() {
        assertThatThrownBy(() -> place("outer", () -> place("inner", Assertions::fail)))
                .hasMessageContaining("is called in a transaction");
        assertThat(state("inner")).isEqualTo(KeyRecord.State.ABSENT);
    }

    @Test
    void methodsThatCannotBeProtectedFailTheStart() {
        assertThatThrownBy(() -> run(Unreachable.class)).hasMessageContaining("is private");
        assertThatThrownBy(() -> run(Deferred.class)).hasMessageContaining("works after it has returned");
        assertThatThrownBy(() -> run(Listening.class)).hasMessageContaining("use IdempotentListener");
    }

    private static List<Item> place(String name, Runnable more) {
        return orders.place(new Item(name, new BigDecimal("1.50")), more);
    }

    private static KeyRecord.State state(String name) {
        return Jobs.state(context.getBean(HoldfastClient.class), "order:" + name);
    }

    private static ConfigurableApplicationContext run(Class<?>... beans) {
        return new SpringApplicationBuilder(beans)
                .sources(HoldfastAutoConfiguration.class)
                .web(WebApplicationType.NONE)
                .run();
    }
}
