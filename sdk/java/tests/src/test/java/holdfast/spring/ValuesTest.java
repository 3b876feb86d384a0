package holdfast.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonProperty;
import holdfast.Envelope;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.Keys;
import holdfast.Reservation;
import holdfast.internal.Logged;
import holdfast.junit.HoldfastExtension;
import java.math.BigDecimal;
import java.time.OffsetDateTime;
import java.time.ZoneId;
import java.time.ZonedDateTime;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.function.BiFunction;
import java.util.function.Function;
import java.util.function.Supplier;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.Assertions;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.context.ConfigurableApplicationContext;

/** Arguments and results of {@link Idempotent} methods that plain JSON does not keep. */
@ExtendWith(HoldfastExtension.class)
class ValuesTest {
    private static final OffsetDateTime AT = OffsetDateTime.parse("2025-03-01T10:00+05:30");
    private static ConfigurableApplicationContext context;

    @RegisterExtension
    final Logged logged = new Logged();

    private final Bank bank = context.getBean(Bank.class);
    private final UUID id = UUID.randomUUID();

    record Transfer(
            int cents,

            @JsonProperty(access = JsonProperty.Access.WRITE_ONLY)
            String iban,

            @JsonIgnore Long receivedAt) {}

    static class Amount {
        private final BigDecimal value;

        Amount(String value) {
            this.value = new BigDecimal(value);
        }
    }

    static final class Price extends Amount {
        Price(String value) {
            super(value);
        }

        public String getCurrency() {
            return "EUR";
        }
    }

    sealed interface Decision {}

    record Paid(
            @JsonProperty(access = JsonProperty.Access.READ_ONLY)
            long id,

            OffsetDateTime at,
            ZonedDateTime due) implements Decision {}

    record Declined(String reason) implements Decision {}

    static final class Entity {
        @JsonProperty(access = JsonProperty.Access.READ_ONLY)
        private Long id;
    }

    static class Bank {
        @Idempotent(name = "decide", key = "#id")
        Decision decide(UUID id, Supplier<Decision> work) {
            return work.get();
        }

        @Idempotent(name = "decideAll", key = "#id")
        List<Decision> decideAll(UUID id, Supplier<List<Decision>> work) {
            return work.get();
        }

        @Idempotent(name = "save", key = "#id")
        Entity save(UUID id, Supplier<Entity> work) {
            return work.get();
        }

        @Idempotent(name = "sum", key = "#id")
        Map<String, Object> sum(UUID id, Supplier<Map<String, Object>> work) {
            return work.get();
        }

        @Idempotent(name = "echo", key = "#id")
        Transfer echo(UUID id, Supplier<Transfer> work) {
            return work.get();
        }

        @Idempotent(name = "open", key = "#id")
        Runnable open(UUID id, Supplier<Runnable> work) {
            return work.get();
        }

        @Idempotent(name = "transfer", key = "#id")
        UUID transfer(UUID id, Object details) {
            return UUID.randomUUID();
        }
    }

    @BeforeAll
    static void start() {
        context = IdempotentTest.run(Bank.class);
    }

    @AfterAll
    static void stop() {
        context.close();
    }

    @Test
    void anotherWriteOnlyValueIsAMismatch() {
        Function<String, Object> details = iban -> Map.of("all", List.of(new Transfer(5, iban, System.nanoTime())));
        assertThat(bank.transfer(id, details.apply("DE1"))).isEqualTo(bank.transfer(id, details.apply("DE1")));
        assertThatThrownBy(() -> bank.transfer(id, details.apply("DE2"))).hasMessageContaining("another payload");
        assertThatThrownBy(() -> bank.transfer(id, details.apply(null))).hasMessageContaining("another payload");
        assertThat(logged.text()).isEmpty();
    }

    @Test
    void anotherValueInAClassWithoutGettersIsAMismatch() {
        assertThat(bank.transfer(id, new Amount("5.0"))).isEqualTo(bank.transfer(id, new Amount("5.00")));
        assertThatThrownBy(() -> bank.transfer(id, new Amount("9"))).hasMessageContaining("another payload");
    }

    @Test
    void anArgumentThatCannotBeComparedIsAnError() {
        for (Object argument : List.of(new Price("5"), List.of(new Price("5")), new Object())) {
            assertThatThrownBy(() -> bank.transfer(id, argument))
                    .hasMessageContainingAll("cannot compare", "set payload");
        }
    }

    @Test
    void whatVersion03HasCompletedIsReplayed() {
        var earlier = Reservation.of(Keys.of("transfer", id), Fingerprint.ofJson("[\"" + id + "\",{\"cents\":5}]"))
                .withEndpoint("transfer");
        context.getBean(HoldfastClient.class).run(earlier, execution -> Envelope.json(200, "\"" + id + "\""));
        assertThat(bank.transfer(id, new Transfer(5, "DE1", null))).isEqualTo(id);
    }

    @Test
    void sealedTypesAndTimesAreReplayed() {
        var paid = new Paid(7, AT, AT.atZoneSameInstant(ZoneId.of("Europe/Zurich")));
        assertThat(replay(bank::decide, (Decision) paid)).isEqualTo(paid);
        List<Decision> both = List.of(paid, new Declined("limit"));
        assertThat(replay(bank::decideAll, both)).isEqualTo(both);
        assertThat(logged.text()).isEmpty();
    }

    @Test
    void aReadOnlyIdIsReplayed() {
        var entity = new Entity();
        entity.id = 7L;
        assertThat(replay(bank::save, entity).id).isEqualTo(7);
    }

    @Test
    void numbersInAMapKeepTheirTypes() {
        Map<String, Object> exact = Map.of("total", new BigDecimal("12345678901234567.10"), "count", 2L);
        Map<String, Object> plain = Map.of("total", 1.5, "count", 2);
        assertThat(replay(bank::sum, exact)).isEqualTo(exact);
        assertThat(replay(bank::sum, plain)).isEqualTo(plain);
        assertThat(logged.text()).isEmpty();
    }

    @Test
    void aSecretIsNotStoredAndTheFirstCallSaysSo() {
        bank.echo(id, () -> new Transfer(5, "DE1", null));
        assertThat(logged.text()).contains("replay differs in [Transfer.iban]").doesNotContain("DE1");
        assertThat(bank.echo(id, Assertions::fail).iban()).isNull();
    }

    @Test
    void anUnreadableResultIsLoggedAtOnceAndNotExecutedAgain() {
        bank.open(id, () -> () -> {});
        assertThat(logged.text()).contains("every replay throws");
        assertThatThrownBy(() -> bank.open(id, Assertions::fail)).hasMessageContaining("ReplayUnavailable");
    }

    private static <T> T replay(BiFunction<UUID, Supplier<T>, T> method, T result) {
        UUID key = UUID.randomUUID();
        assertThat(method.apply(key, () -> result)).isSameAs(result);
        return method.apply(key, Assertions::fail);
    }
}
