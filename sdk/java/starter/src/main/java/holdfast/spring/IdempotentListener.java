package holdfast.spring;

import holdfast.BatchConsumer;
import holdfast.HoldfastClient;
import holdfast.Reservation;
import holdfast.internal.Tasks;
import holdfast.internal.Warnings;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.function.BiConsumer;
import java.util.function.Function;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.TopicPartition;
import org.springframework.kafka.listener.BatchAcknowledgingMessageListener;
import org.springframework.kafka.listener.MessageListenerContainer;
import org.springframework.kafka.support.Acknowledgment;
import org.springframework.kafka.support.KafkaUtils;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Passes the records of a poll to a {@link BatchConsumer}, and commits only those that are done.
 *
 * <p>Keep it in a field of the class that has the {@code @KafkaListener}, or make it the listener of a container that
 * is a bean. The starter then gives the container the ack mode {@code MANUAL}, and an error handler that skips no
 * record.
 */
public final class IdempotentListener<K, V> implements BatchAcknowledgingMessageListener<K, V> {
    private final BatchConsumer<ConsumerRecord<K, V>> consumer;
    private final Tasks tasks;

    /** Takes the arguments of {@link BatchConsumer}. */
    public IdempotentListener(
            HoldfastClient client,
            Function<ConsumerRecord<K, V>, Reservation> identify,
            BatchConsumer.Handler<ConsumerRecord<K, V>> handler,
            BiConsumer<ConsumerRecord<K, V>, Exception> deadLetter) {
        consumer = new BatchConsumer<>(client, identify, handler, deadLetter);
        tasks = client.store().caller().tasks();
    }

    /** With a limit for the failures of one record, as in {@link BatchConsumer}. */
    public IdempotentListener(
            HoldfastClient client,
            Function<ConsumerRecord<K, V>, Reservation> identify,
            BatchConsumer.Handler<ConsumerRecord<K, V>> handler,
            BiConsumer<ConsumerRecord<K, V>, Exception> deadLetter,
            int maxFailures) {
        consumer = new BatchConsumer<>(client, identify, handler, deadLetter, maxFailures);
        tasks = client.store().caller().tasks();
    }

    /** Pass the records of the poll unfiltered: an index of this list tells the container what to commit. */
    @Override
    public void onMessage(List<ConsumerRecord<K, V>> records, Acknowledgment acknowledgment) {
        if (acknowledgment == null || TransactionSynchronizationManager.isActualTransactionActive()) {
            // An Error stops the container. After an exception it would commit the records in the end.
            throw new AssertionError(
                    "an IdempotentListener needs a container with the ack mode MANUAL and no transactions");
        }
        boolean maySkip = !ListenerContainers.skipsNothing();
        if (maySkip) {
            Warnings.warn(
                    "the error handler of a container may skip records after a failed commit: keep the "
                            + "IdempotentListener in a field of the class with the @KafkaListener, or make its container a bean");
        }
        try {
            consume(records, acknowledgment);
        } catch (RuntimeException e) {
            if (maySkip) {
                throw new AssertionError("the container stops, because its error handler would skip records", e);
            }
            throw e;
        }
    }

    private void consume(List<ConsumerRecord<K, V>> records, Acknowledgment acknowledgment) {
        var source = new BatchConsumer.Source<ConsumerRecord<K, V>>(
                KafkaUtils.getConsumerGroupId(),
                ListenerContainers::isStopping,
                record -> Instant.ofEpochMilli(record.timestamp()));
        BatchConsumer.Progress progress = consumer.consume(records, source);
        if (progress.done() == records.size()) {
            acknowledgment.acknowledge();
        } else {
            // The container reads all records from this index again. A pause of its own would stop all partitions.
            boolean isPaused = pausePartition(records.get(progress.done()), progress.pause());
            acknowledgment.nack(progress.done(), isPaused ? Duration.ZERO : progress.pause());
        }
    }

    private boolean pausePartition(ConsumerRecord<K, V> waiting, Duration pause) {
        var partition = new TopicPartition(waiting.topic(), waiting.partition());
        MessageListenerContainer container =
                ListenerContainers.current(partition).orElse(null);
        if (container == null) {
            Warnings.warn("one record pauses all partitions of its consumer, because the container publishes no "
                    + "events: make it a bean, or use @KafkaListener");
            return false;
        }
        // A pause that the application has requested is the application's to end.
        if (!container.isPartitionPauseRequested(partition)) {
            container.pausePartition(partition);
            tasks.later(pause, () -> container.resumePartition(partition));
        }
        return true;
    }
}
