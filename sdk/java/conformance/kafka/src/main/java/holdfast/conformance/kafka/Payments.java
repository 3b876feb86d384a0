package holdfast.conformance.kafka;

import holdfast.BatchConsumer.HeldException;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.Keys;
import holdfast.Reservation;
import holdfast.spring.IdempotentListener;
import java.util.List;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.TopicBuilder;
import org.springframework.kafka.core.KafkaAdmin.NewTopics;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.support.Acknowledgment;

/** The listener of docs/guides/java.md, with a row in PostgreSQL as its effect. */
@EnableAutoConfiguration
final class Payments {
    private final IdempotentListener<String, String> listener;

    Payments(HoldfastClient client, KafkaTemplate<String, String> kafka, @Value("${database}") String database) {
        var effects = new Effects(database);
        listener = new IdempotentListener<>(
                client,
                record -> Reservation.of(Keys.of("pay", record.key()), Fingerprint.ofJson(record.value()))
                        .withEndpoint("pay"),
                (record, execution) -> effects.add(record.key()),
                (record, error) -> {
                    String topic = error instanceof HeldException ? "payments.held" : "payments.dead";
                    kafka.send(new ProducerRecord<>(topic, null, record.key(), record.value(), record.headers()))
                            .join();
                });
    }

    @Bean
    NewTopics deadLetters() {
        return new NewTopics(
                TopicBuilder.name("payments.held").build(),
                TopicBuilder.name("payments.dead").config("retention.ms", "-1").build());
    }

    @KafkaListener(
            topics = {"payments", "payments.held"},
            properties = {"auto.offset.reset=earliest", "max.poll.records=50"})
    void onPayments(List<ConsumerRecord<String, String>> records, Acknowledgment acknowledgment) {
        listener.onMessage(records, acknowledgment);
    }
}
