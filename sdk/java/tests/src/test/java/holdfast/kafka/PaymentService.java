package holdfast.kafka;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.Keys;
import holdfast.Reservation;
import holdfast.spring.HoldfastAutoConfiguration;
import holdfast.spring.IdempotentListener;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.List;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.support.Acknowledgment;

/** The consumer that is killed. Its effect is a line in the file {@code effects}. */
@ImportAutoConfiguration(HoldfastAutoConfiguration.class)
final class PaymentService {
    /** Plants two bugs: a record in progress is committed, and a key depends on the delivery. */
    private static final boolean HAS_BUGS = Boolean.getBoolean("bugs");

    private final IdempotentListener<String, String> payments;

    PaymentService(HoldfastClient client) {
        payments = new IdempotentListener<>(
                client,
                PaymentService::identify,
                PaymentService::pay,
                (record, error) -> append("dead", record.value()));
    }

    public static void main(String[] args) throws ClassNotFoundException {
        new SpringApplicationBuilder(PaymentService.class, Recipe.kafkaConfiguration())
                .web(WebApplicationType.NONE)
                .properties(
                        "spring.kafka.listener.poll-timeout=200ms",
                        "spring.kafka.consumer.auto-offset-reset=earliest",
                        "spring.kafka.consumer.max-poll-records=50",
                        "spring.kafka.consumer.heartbeat-interval=300ms",
                        "spring.kafka.consumer.properties.session.timeout.ms=3000")
                .run(args);
    }

    /** The lease outlasts the session, so the next owner of a partition finds records in progress. */
    static Reservation reservation(String id) {
        return Reservation.of(Keys.of("pay", id), Fingerprint.of(id.getBytes(UTF_8)))
                .withLease(Duration.ofSeconds(5))
                .withRepeatable(true);
    }

    @KafkaListener(topics = "${holdfast.tenant}", groupId = "${holdfast.tenant}", batch = "true")
    void onRecords(List<ConsumerRecord<String, String>> records, Acknowledgment acknowledgment) {
        payments.onMessage(records, new Acknowledgment() {
            @Override
            public void acknowledge() {
                acknowledgment.acknowledge();
            }

            @Override
            public void nack(int index, Duration pause) {
                append("waited", records.get(index).value());
                if (HAS_BUGS) {
                    acknowledge();
                } else {
                    acknowledgment.nack(index, pause);
                }
            }
        });
    }

    private static Reservation identify(ConsumerRecord<String, String> record) {
        return reservation(HAS_BUGS && record.key().startsWith("again") ? record.key() : record.value());
    }

    private static void pay(ConsumerRecord<String, String> record, Execution execution) throws InterruptedException {
        // The work takes time, so that kills hit it both before and after its effect.
        Thread.sleep(2);
        append(
                "effects",
                "%s %s %s %s"
                        .formatted(
                                record.value(),
                                execution.fencingToken().sequence(),
                                execution.isPossibleDuplicate(),
                                ProcessHandle.current().pid()));
        Thread.sleep(3);
    }

    private static void append(String file, String line) {
        try (var out = new FileOutputStream(file, true)) {
            out.write((line + "\n").getBytes(UTF_8));
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }
}
