package holdfast.kafka;

import static holdfast.support.Waiting.eventually;
import static java.util.function.UnaryOperator.identity;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.InstanceOfAssertFactories.THROWABLE;

import holdfast.Disposition;
import holdfast.Execution;
import holdfast.HoldfastClient;
import holdfast.junit.HoldfastExtension;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.UnaryOperator;
import java.util.stream.Stream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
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
import org.springframework.core.NestedExceptionUtils;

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

    private long committed(String name) throws Exception {
        var offsets = admin.listConsumerGroupOffsets(topic).partitionsToOffsetAndMetadata();
        return Optional.ofNullable(offsets.get().get(new TopicPartition(name, 0)))
                .map(OffsetAndMetadata::offset)
                .orElse(0L);
    }
}
