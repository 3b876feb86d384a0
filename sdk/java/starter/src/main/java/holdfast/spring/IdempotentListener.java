package holdfast.spring;

import holdfast.BatchConsumer;
import holdfast.HoldfastClient;
import holdfast.Reservation;
import java.util.List;
import java.util.function.BiConsumer;
import java.util.function.Function;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.springframework.kafka.listener.BatchAcknowledgingMessageListener;
import org.springframework.kafka.support.Acknowledgment;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Passes the records of a poll to a {@link BatchConsumer}, and commits only those that are done. It throws no exception
 * of a record, so no error handler can skip one. Its container needs the ack mode {@code MANUAL}.
 */
public final class IdempotentListener<K, V> implements BatchAcknowledgingMessageListener<K, V> {
    private final BatchConsumer<ConsumerRecord<K, V>> consumer;

    /** Takes the arguments of {@link BatchConsumer}. */
    public IdempotentListener(
            HoldfastClient client,
            Function<ConsumerRecord<K, V>, Reservation> identify,
            BatchConsumer.Handler<ConsumerRecord<K, V>> handler,
            BiConsumer<ConsumerRecord<K, V>, Exception> deadLetter) {
        consumer = new BatchConsumer<>(client, identify, handler, deadLetter);
    }

    /** Pass the records of the poll unfiltered: an index of this list tells the container what to commit. */
    @Override
    public void onMessage(List<ConsumerRecord<K, V>> records, Acknowledgment acknowledgment) {
        if (acknowledgment == null || TransactionSynchronizationManager.isActualTransactionActive()) {
            // An Error stops the container. After an exception it would commit the records in the end.
            throw new AssertionError(
                    "an IdempotentListener needs a container with the ack mode MANUAL and no transactions");
        }
        BatchConsumer.Progress progress = consumer.consume(records);
        if (progress.done() == records.size()) {
            acknowledgment.acknowledge();
        } else {
            acknowledgment.nack(progress.done(), progress.pause());
        }
    }
}
