package holdfast.spring;

import holdfast.internal.Tasks;
import java.lang.System.Logger.Level;
import java.time.Duration;
import org.apache.kafka.clients.consumer.Consumer;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.common.TopicPartition;
import org.springframework.kafka.listener.CommonErrorHandler;
import org.springframework.kafka.listener.ListenerUtils;
import org.springframework.kafka.listener.MessageListenerContainer;

/**
 * Delivers a poll again after any exception, such as that of a commit. Records that are done are then replayed.
 *
 * <p>Spring's default handler would call the listener again without regard to its acknowledgments, and would then
 * commit the whole poll, also the records that have not run.
 */
final class RepeatingErrorHandler implements CommonErrorHandler {
    private static final Duration PAUSE = Duration.ofSeconds(1);

    @Override
    public boolean seeksAfterHandling() {
        return true;
    }

    @Override
    public boolean isAckAfterHandle() {
        return false;
    }

    @Override
    public void handleBatch(
            Exception error,
            ConsumerRecords<?, ?> records,
            Consumer<?, ?> consumer,
            MessageListenerContainer container,
            Runnable invokeListener) {
        Tasks.LOG.log(Level.ERROR, "a listener has failed, and its records are delivered again", error);
        for (TopicPartition partition : records.partitions()) {
            if (consumer.assignment().contains(partition)) {
                consumer.seek(partition, records.records(partition).getFirst().offset());
            }
        }
        try {
            ListenerUtils.stoppableSleep(container, PAUSE.toMillis());
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }
}
