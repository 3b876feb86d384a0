package holdfast.kafka;

import static holdfast.support.Waiting.eventually;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.BatchConsumer;
import holdfast.Disposition;
import holdfast.Execution;
import holdfast.HoldfastClient;
import holdfast.internal.Json;
import holdfast.junit.HoldfastExtension;
import holdfast.spring.HoldfastAutoConfiguration;
import holdfast.spring.IdempotentListener;
import holdfast.support.Jobs;
import holdfast.support.Program;
import holdfast.support.Seeded;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.event.ConsumerPartitionPausedEvent;
import org.springframework.kafka.event.ConsumerPausedEvent;
import org.springframework.kafka.listener.ConcurrentMessageListenerContainer;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.MessageListenerContainer;

/** Two consumers are killed, paused and replaced while they work. Every tenth payment is produced twice. */
@ExtendWith(HoldfastExtension.class)
@Timeout(value = 30, unit = TimeUnit.MINUTES)
class KafkaTest {
    private static final String SOAK_OUT = System.getenv("HOLDFAST_SOAK_OUT");
    private static final int PAYMENTS_PER_ROUND = 400;
    private static final List<String> SIGNALS = List.of("KILL", "STOP", "KILL", "TERM", "KILL");
    private static Broker broker;

    private final Random random = new Random(Seeded.SEED);
    private final List<Program> consumers = new ArrayList<>();
    private final Map<String, Object> settings = Map.of("bootstrap.servers", broker.address());
    private final Admin admin = Admin.create(settings);
    private final KafkaProducer<String, String> producer =
            new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    private HoldfastClient client;
    private Path folder;
    private int payments;
    private int produced;

    record Effect(String id, long token, boolean isFlagged, long pid) {}

    @BeforeAll
    static void startBroker(@TempDir Path data) throws Exception {
        broker = Broker.start(data);
    }

    @AfterAll
    static void stopBroker() {
        broker.program().close();
    }

    @BeforeEach
    void createTopic(HoldfastClient own, @TempDir Path files) throws Exception {
        client = own;
        folder = files;
        admin.createTopics(List.of(new NewTopic(client.tenant(), 6, (short) 1)))
                .all()
                .get();
    }

    @AfterEach
    void stop() {
        consumers.forEach(Program::close);
        producer.close(Duration.ZERO);
        admin.close(Duration.ZERO);
    }

    @Test
    void noRecordIsLostOrRunsTwiceWithoutAFlag() throws Exception {
        int rounds = SOAK_OUT == null ? 1 : 25;
        run(rounds, false);
        assertThat(violations()).as("SEED=" + Seeded.SEED).isEmpty();
        assertThat(lines("dead")).isEmpty();
        long flagged = effects().stream().filter(Effect::isFlagged).count();
        var figures = Json.object("seed", Seeded.SEED, "records", produced, "payments", payments, "faults", rounds);
        figures.putAll(Json.object(
                "flagged",
                flagged,
                "second effects",
                effects().size() - payments,
                "waits",
                lines("waited").size()));
        System.out.println("kafka: " + figures);
        if (SOAK_OUT != null) {
            assertThat(flagged).as("executions that a fault interrupted").isPositive();
            Files.write(Files.createDirectories(Path.of(SOAK_OUT)).resolve("java-kafka.json"), Json.write(figures));
        }
    }

    @Test
    void plantedBugsAreFound() throws Exception {
        run(1, true);
        assertThat(violations()).contains("0 is lost").anyMatch(each -> each.endsWith("ran twice without a flag"));
    }

    @Test
    void aRecordThatWaitsOrFailsStopsOnlyItsPartition() throws Exception {
        Execution other = Jobs.begin(client, Jobs.job("poison"));
        List<String> events = new CopyOnWriteArrayList<>();
        var listener = new IdempotentListener<String, String>(
                client,
                record -> Jobs.job(record.value()),
                (record, execution) -> {
                    events.add(record.value());
                    if (record.value().equals("poison")) {
                        execution.setDisposition(Disposition.RELEASED);
                        throw new IOException("refused");
                    }
                },
                (record, error) -> events.add("dead: " + error.getMessage()),
                2);
        List<Class<?>> pauses = new CopyOnWriteArrayList<>();
        try (var context = listen(listener, client.tenant())) {
            context.addApplicationListener(event -> pauses.add(event.getClass()));
            send(0, "poison");
            send(0, "behind");
            eventually(
                    "the record waits",
                    () -> pauses.contains(ConsumerPartitionPausedEvent.class)
                            || pauses.contains(ConsumerPausedEvent.class));
            send(1, "beside");
            eventually("the other partition is committed", () -> committed() == 1);
            other.grant().release(null);
            eventually("all records are committed", () -> committed() == 3);
        }
        assertThat(pauses).doesNotContain(ConsumerPausedEvent.class);
        assertThat(events).containsExactly("beside", "poison", "poison", "dead: refused", "behind");
    }

    @Test
    void aRecordThatAnotherGroupHasExecutedIsADeadLetter() throws Exception {
        List<Exception> dead = new CopyOnWriteArrayList<>();
        var listener = new IdempotentListener<String, String>(
                client,
                record -> Jobs.job(record.value()),
                (record, execution) -> {},
                (record, error) -> dead.add(error));
        send(0, "order");
        try (var billing = listen(listener, "billing");
                var mail = listen(listener, "mail")) {
            eventually("a group gives the record up", () -> !dead.isEmpty());
        }
        assertThat(dead).singleElement().isInstanceOf(BatchConsumer.OtherGroupException.class);
        assertThat(dead.get(0)).hasMessageContainingAll("=billing", "=mail");
    }

    private ConfigurableApplicationContext listen(IdempotentListener<String, String> listener, String group) {
        var properties = new ContainerProperties(client.tenant());
        properties.setGroupId(group);
        properties.setMessageListener(listener);
        var factory = new DefaultKafkaConsumerFactory<>(
                Map.of("bootstrap.servers", broker.address(), "auto.offset.reset", "earliest"),
                new StringDeserializer(),
                new StringDeserializer());
        var context = new AnnotationConfigApplicationContext();
        context.register(HoldfastAutoConfiguration.class);
        context.registerBean(
                MessageListenerContainer.class, () -> new ConcurrentMessageListenerContainer<>(factory, properties));
        context.refresh();
        return context;
    }

    private void send(int partition, String value) throws Exception {
        producer.send(new ProducerRecord<>(client.tenant(), partition, value, value))
                .get();
    }

    private void run(int rounds, boolean hasBugs) throws Exception {
        startConsumers(hasBugs);
        // Whatever the timing of the faults is, one record is in progress at an attempt that then does nothing.
        Execution other = Jobs.begin(client, PaymentService.reservation("0").withLease(Duration.ofMinutes(5)));
        produce(1);
        eventually(
                "a consumer finds a record in progress", () -> lines("waited").contains("0"));
        other.grant().release(null);
        for (int round = 0; round < rounds; round++) {
            startConsumers(hasBugs);
            int due = lines("effects").size() + random.nextInt(20, PAYMENTS_PER_ROUND / 2);
            produce(PAYMENTS_PER_ROUND);
            eventually("the consumers work", () -> lines("effects").size() >= due);
            disturb(SIGNALS.get(round % SIGNALS.size()));
        }
    }

    private void disturb(String signal) throws Exception {
        List<Effect> effects = effects();
        long busy = effects.getLast().pid();
        Program victim = consumers.stream()
                .filter(each -> each.process().pid() == busy)
                .findAny()
                .orElseThrow();
        victim.signal(signal);
        eventually("all records are committed", () -> committed() == produced);
        if (signal.equals("STOP")) {
            victim.signal("CONT");
        } else {
            victim.process().waitFor();
            consumers.remove(victim);
        }
    }

    private void startConsumers(boolean hasBugs) throws Exception {
        for (Program consumer : consumers) {
            consumer.assertAlive();
        }
        while (consumers.size() < 2) {
            consumers.add(Program.java(
                    folder,
                    "-Dbugs=" + hasBugs,
                    PaymentService.class.getName(),
                    "--holdfast.nodes=" + HoldfastExtension.store().address(),
                    "--holdfast.tenant=" + client.tenant(),
                    "--spring.kafka.bootstrap-servers=" + broker.address()));
        }
    }

    private void produce(int count) throws Exception {
        List<Future<?>> sends = new ArrayList<>();
        for (int i = 0; i < count; i++) {
            String id = String.valueOf(payments++);
            // The copy usually goes to another partition, and so may reach the other consumer at the same time.
            for (String key : payments % 10 == 0 ? List.of(id, "again" + id) : List.of(id)) {
                sends.add(producer.send(new ProducerRecord<>(client.tenant(), key, id)));
            }
        }
        for (Future<?> send : sends) {
            send.get();
            produced++;
        }
    }

    private long committed() throws Exception {
        return admin.listConsumerGroupOffsets(client.tenant()).partitionsToOffsetAndMetadata().get().values().stream()
                .mapToLong(OffsetAndMetadata::offset)
                .sum();
    }

    private List<String> violations() throws IOException {
        Map<String, List<Effect>> byId = effects().stream()
                .sorted(Comparator.comparing(Effect::token))
                .collect(Collectors.groupingBy(Effect::id));
        List<String> violations = new ArrayList<>();
        for (int id = 0; id < payments; id++) {
            List<Effect> runs = byId.getOrDefault(String.valueOf(id), List.of());
            if (runs.isEmpty()) {
                violations.add(id + " is lost");
            } else if (!runs.stream().skip(1).allMatch(Effect::isFlagged)) {
                violations.add(id + " ran twice without a flag");
            } else if (runs.stream().map(Effect::token).distinct().count() < runs.size()) {
                violations.add(id + " ran twice under one grant");
            }
        }
        return violations;
    }

    private List<Effect> effects() throws IOException {
        return lines("effects").stream()
                .map(line -> line.split(" "))
                .map(parts -> new Effect(
                        parts[0], Long.parseLong(parts[1]), Boolean.parseBoolean(parts[2]), Long.parseLong(parts[3])))
                .toList();
    }

    /** Returns the lines that are written to their end. */
    private List<String> lines(String name) throws IOException {
        String text = Files.exists(folder.resolve(name)) ? Files.readString(folder.resolve(name)) : "";
        return text.substring(0, text.lastIndexOf('\n') + 1).lines().toList();
    }
}
