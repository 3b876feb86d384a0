package holdfast.kafka;

import static holdfast.support.Waiting.eventually;
import static java.util.function.UnaryOperator.identity;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.InstanceOfAssertFactories.THROWABLE;

import holdfast.Claim;
import holdfast.Disposition;
import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.KeyRecord;
import holdfast.KeySummary;
import holdfast.Keys;
import holdfast.Reservation;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.UnaryOperator;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.MemberDescription;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringSerializer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.context.ApplicationContext;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.kafka.config.KafkaListenerEndpointRegistry;
import org.springframework.kafka.listener.ConcurrentMessageListenerContainer;

/** The listener of the guide loses no record, on a real broker. */
@ExtendWith(HoldfastExtension.class)
class RecipeTest {
    private static final String METHOD = "@KafkaListener(";
    private static final String CALL = "listener.onMessage(records, acknowledgment);";
    private static Broker broker;

    private final Map<String, Object> settings = Map.of("bootstrap.servers", broker.address());
    private final Admin admin = Admin.create(settings);
    private final KafkaProducer<String, String> producer =
            new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    private final List<String> paid = new CopyOnWriteArrayList<>();
    private HoldfastClient client;
    private Recipe recipe;
    private String topic;
    private boolean hasRefused;

    @BeforeAll
    static void startBroker(@TempDir Path data) throws Exception {
        broker = Broker.start(data);
    }

    @AfterAll
    static void stopBroker() {
        broker.program().close();
    }

    @BeforeEach
    void createTopic(HoldfastClient own, @TempDir Path folder) throws Exception {
        client = own;
        topic = client.tenant();
        recipe = new Recipe(folder, broker, topic);
        admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1))).all().get();
    }

    @AfterEach
    void stop() {
        producer.close(Duration.ZERO);
        admin.close(Duration.ZERO);
    }

    @ParameterizedTest
    @ValueSource(strings = {"type=single", "async-acks=true"})
    void theSettingsOfOtherListenersDiscardNothing(String setting) throws Exception {
        assertAllRun(identity(), "spring.kafka.listener." + setting);
    }

    /** A commit that fails reaches the error handler in the same way. */
    @Test
    void anExceptionAroundTheListenerDiscardsNothing() throws Exception {
        assertAllRun(source -> source.replace(METHOD, "int calls; " + METHOD)
                .replace(CALL, "if (calls++ == 0) throw new ClassCastException(); " + CALL));
    }

    @Test
    void aListenerOfAnotherClassAndAPostProcessorOfTheApplicationWork() throws Exception {
        String own = """
                @Bean
                static ContainerPostProcessor<String, String, org.springframework.kafka.listener.AbstractMessageListenerContainer<String, String>> own() {
                    return container -> container.getContainerProperties().setGroupId("payments");
                }
                """;
        assertAllRun(
                source -> source.replace("IdempotentListener<String, String> listener", "Object listener")
                        .replace("IdempotentListener<>", "IdempotentListener<String, String>")
                        .replace("listener.onMessage", "((IdempotentListener) listener).onMessage")
                        .replace("class Payments", "@SuppressWarnings(\"unchecked\") class Payments")
                        .replace(METHOD, own + METHOD + "containerPostProcessor = \"own\", "),
                "spring.kafka.consumer.group-id=");
    }

    @ParameterizedTest
    @ValueSource(strings = {"consumer.enable-auto-commit=true", "producer.transaction-id-prefix=pay"})
    void settingsThatCommitPastTheListenerStopTheStart(String setting) {
        assertThatThrownBy(() -> recipe.start(identity(), paid::add, "spring.kafka." + setting)
                        .close())
                .extracting(NestedExceptionUtils::getMostSpecificCause, THROWABLE)
                .hasMessageFindingMatch("auto commit|transaction");
    }

    @Test
    void aHeldRecordRunsAfterItsVerdictThoughAnEarlierOneStaysHeld() throws Exception {
        Jobs.expire(client, Jobs.begin(client, payment("1")));
        // This record and its first copy are old, which spares the test the wait before each of them moves.
        producer.send(new ProducerRecord<>(topic, 0, System.currentTimeMillis() - 60_000, "1", "1"));
        send("2", "3");
        UnaryOperator<String> edit =
                source -> source.replace(".withEndpoint(", ".withLease(java.time.Duration.ofSeconds(2)).withEndpoint(")
                        .replace("(topic, null, ", "(topic, null, copies++ == 0 ? record.timestamp() : null, ")
                        .replace(METHOD, "int copies; " + METHOD);
        producer.send(new ProducerRecord<>(topic, "3", "33")).get();
        try (var application = recipe.start(edit, payment -> {
            if (payment.equals("2") && Execution.current().orElseThrow().attempt() == 1) {
                throw new IOException("the bank has failed");
            }
            paid.add(payment);
        })) {
            eventually("the first copy moves behind the second", () -> length(topic + ".held") == 3);
            eventually("the key is held", () -> Jobs.state(client, "pay:2") == KeyRecord.State.OUTCOME_UNKNOWN);
            resolve("pay:2");
            eventually("the resolved record is committed", () -> committed(topic + ".held") == 2);
            assertThat(paid).containsExactly("3", "2");
            resolve("pay:1");
            eventually("no record waits", () -> committed(topic + ".held") == length(topic + ".held"));
        }
        assertThat(paid).containsExactly("3", "2", "1");
        assertThat(length(topic + ".held")).as("copies").isLessThan(6);
        assertThat(length(topic + ".dead")).as("records that can never run").isOne();
    }

    @Test
    void noRecordBeginsAfterAStop() throws Exception {
        var stopped = new CompletableFuture<Callable<Boolean>>();
        send(IntStream.range(0, 50).mapToObj(String::valueOf).toArray(String[]::new));
        try (var application = recipe.start(identity(), payment -> {
            paid.add(payment);
            if (payment.equals("2")) {
                eventually("the application stops", stopped.get());
            }
        })) {
            var consumer = containerOf(application).getContainers().getFirst();
            stopped.complete(() -> !consumer.isRunning());
            eventually("a record is in work", () -> paid.size() == 3);
        }
        assertThat(paid).containsExactly("0", "1", "2");
        assertThat(committed(topic)).isEqualTo(3);
        assertThat(client.listKeys(null, null)).extracting(KeySummary::state).containsOnly(KeyRecord.State.COMPLETED);
    }

    @Test
    void whileTheStorePausesTheEndpointRecordsWaitInTheirGroup() throws Exception {
        var isDown = new AtomicBoolean(true);
        List<String> payments = IntStream.range(0, 40).mapToObj(String::valueOf).toList();
        List<String> failed = new CopyOnWriteArrayList<>();
        send(payments.toArray(String[]::new));
        try (var application = recipe.start(identity(), payment -> {
            if (isDown.get()) {
                failed.add(payment);
                throw new IOException("the database is down");
            }
            paid.add(payment);
        })) {
            eventually("a trial has failed", () -> failed.size() > 5);
            var members = members();
            isDown.set(false);
            eventually("all records are committed", () -> committed(topic) == payments.size());
            assertThat(members()).hasSize(1).isEqualTo(members);
        }
        assertThat(failed).hasSizeLessThan(10);
        assertThat(paid).isEqualTo(payments.subList(failed.size(), payments.size()));
        assertThat(length(topic + ".held")).isGreaterThanOrEqualTo(failed.size());
        assertThat(length(topic + ".dead")).isZero();
    }

    /** The second record has to wait once, so the container has to commit a part of its poll. */
    private void assertAllRun(UnaryOperator<String> edit, String... properties) throws Exception {
        send("1", "2", "3", "4", "5");
        try (var application = recipe.start(edit, this::refuseSecondOnce, properties)) {
            eventually("all records are committed", () -> committed(topic) == 5);
        }
        assertThat(paid).containsExactly("1", "2", "3", "4", "5");
    }

    private void refuseSecondOnce(String payment) throws IOException {
        if (payment.equals("2") && !hasRefused) {
            hasRefused = true;
            Execution.current().orElseThrow().setDisposition(Disposition.RELEASED);
            throw new IOException("not now");
        }
        paid.add(payment);
    }

    private void send(String... payments) throws Exception {
        Stream.of(payments).forEach(payment -> producer.send(new ProducerRecord<>(topic, payment, payment)));
        producer.flush();
    }

    private static Reservation payment(String id) {
        return Reservation.of(Keys.of("pay", id), Fingerprint.ofJson(id)).withEndpoint("pay");
    }

    private void resolve(String key) {
        try (Claim claim = client.claim(key, "test").orElseThrow()) {
            assertThat(claim.resolveNotExecuted("the bank has no payment")).isTrue();
        }
    }

    private static ConcurrentMessageListenerContainer<?, ?> containerOf(ApplicationContext application) {
        return (ConcurrentMessageListenerContainer<?, ?>) application
                .getBean(KafkaListenerEndpointRegistry.class)
                .getListenerContainers()
                .iterator()
                .next();
    }

    private List<String> members() throws Exception {
        return admin.describeConsumerGroups(List.of(topic)).all().get().get(topic).members().stream()
                .map(MemberDescription::consumerId)
                .toList();
    }

    private long length(String name) throws Exception {
        var partition = new TopicPartition(name, 0);
        return admin.listOffsets(Map.of(partition, OffsetSpec.latest()))
                .partitionResult(partition)
                .get()
                .offset();
    }

    private long committed(String name) throws Exception {
        var offsets = admin.listConsumerGroupOffsets(topic).partitionsToOffsetAndMetadata();
        return Optional.ofNullable(offsets.get().get(new TopicPartition(name, 0)))
                .map(OffsetAndMetadata::offset)
                .orElse(0L);
    }
}
