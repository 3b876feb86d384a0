package holdfast.conformance.kafka;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import kafka.Kafka;
import kafka.tools.StorageTool;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.kafka.config.KafkaListenerEndpointRegistry;
import org.springframework.kafka.listener.MessageListenerContainer;

/**
 * The Kafka side of the scenario "outage". A broker and a worker print {@code ready}, and run until they are killed.
 */
public final class Launcher {
    private static final String USAGE =
            "usage: broker PORT CONTROLLER_PORT FOLDER | send PORT COUNT | work PORT NODE JDBC_URL";
    private static final String TOPIC = "payments";
    private static final int PARTITIONS = 6;
    /** As in production, the broker creates no topic by itself. */
    private static final String SETTINGS = """
            process.roles=broker,controller
            node.id=1
            listeners=PLAINTEXT://%1$s,CONTROLLER://%2$s
            controller.listener.names=CONTROLLER
            controller.quorum.voters=1@%2$s
            log.dirs=%3$s
            log.cleaner.dedupe.buffer.size=2097152
            auto.create.topics.enable=false
            offsets.topic.replication.factor=1
            offsets.topic.num.partitions=1
            """;

    private Launcher() {}

    public static void main(String[] args) throws Exception {
        switch (args.length == 0 ? "" : args[0] + " " + (args.length - 1)) {
            case "broker 3" -> startBroker(address(args[1]), address(args[2]), Path.of(args[3]));
            case "send 2" -> send(address(args[1]), Integer.parseInt(args[2]));
            case "work 3" -> startWorker(address(args[1]), args[2], args[3]);
            default -> {
                System.err.println(USAGE);
                System.exit(2);
            }
        }
    }

    private static void startBroker(String address, String controller, Path folder) throws Exception {
        String settings = SETTINGS.formatted(address, controller, folder.resolve("data"));
        String file = Files.writeString(Files.createDirectories(folder).resolve("server.properties"), settings)
                .toString();
        StorageTool.execute(new String[] {"format", "-c", file, "--cluster-id=" + Uuid.randomUuid()}, System.err);
        Thread.ofPlatform().start(() -> Kafka.main(new String[] {file}));
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", address))) {
            admin.createTopics(List.of(new NewTopic(TOPIC, PARTITIONS, (short) 1)))
                    .all()
                    .get();
        }
        System.out.println("ready");
    }

    private static void send(String broker, int count) throws Exception {
        var text = new StringSerializer();
        try (var producer = new KafkaProducer<>(Map.of("bootstrap.servers", broker), text, text)) {
            var sends = IntStream.range(0, count)
                    .mapToObj(n -> producer.send(new ProducerRecord<>(TOPIC, "m" + n, "{\"id\":\"m" + n + "\"}")))
                    .toList();
            for (Future<?> send : sends) {
                send.get();
            }
        }
    }

    private static void startWorker(String broker, String node, String database) throws InterruptedException {
        var application = new SpringApplicationBuilder(Payments.class)
                .web(WebApplicationType.NONE)
                .properties(
                        "spring.main.banner-mode=off",
                        "spring.kafka.bootstrap-servers=" + broker,
                        "spring.kafka.consumer.group-id=payments",
                        "holdfast.nodes=" + node,
                        "holdfast.tenant=conformance",
                        "database=" + database)
                .run();
        var containers =
                application.getBean(KafkaListenerEndpointRegistry.class).getListenerContainers();
        // A worker that joined its group after the records were sent might get none of them.
        while (containers.stream().noneMatch(Launcher::readsPayments)) {
            Thread.sleep(50);
        }
        System.out.println("ready");
    }

    private static boolean readsPayments(MessageListenerContainer container) {
        return container.getAssignedPartitions().stream()
                .anyMatch(partition -> partition.topic().equals(TOPIC));
    }

    private static String address(String port) {
        return "127.0.0.1:" + port;
    }
}
