package holdfast.spring;

import java.util.Collection;
import java.util.Optional;
import org.apache.kafka.common.TopicPartition;
import org.springframework.context.ApplicationListener;
import org.springframework.kafka.event.ConsumerStartingEvent;
import org.springframework.kafka.event.ConsumerStoppedEvent;
import org.springframework.kafka.event.KafkaEvent;
import org.springframework.kafka.listener.AbstractMessageListenerContainer;
import org.springframework.kafka.listener.MessageListenerContainer;

/** Finds the Kafka container that calls a listener. Each announces its consumer on the consumer's own thread. */
final class ListenerContainers implements ApplicationListener<KafkaEvent> {
    private static final ThreadLocal<MessageListenerContainer> OF_THREAD = new ThreadLocal<>();

    /** Is empty for a container that publishes no events. */
    static Optional<MessageListenerContainer> current(TopicPartition partition) {
        return Optional.ofNullable(OF_THREAD.get()).filter(container -> {
            Collection<TopicPartition> assigned = container.getAssignedPartitions();
            return assigned != null && assigned.contains(partition);
        });
    }

    /** Whether the container of this thread waits for its listener to return, in order to stop. */
    static boolean isStopping() {
        MessageListenerContainer container = OF_THREAD.get();
        return container != null && !container.isRunning();
    }

    /** Whether the container of this thread delivers its records again after any exception. */
    static boolean skipsNothing() {
        return OF_THREAD.get() instanceof AbstractMessageListenerContainer<?, ?> container
                && container.getCommonErrorHandler() instanceof RepeatingErrorHandler;
    }

    @Override
    public void onApplicationEvent(KafkaEvent event) {
        if (event instanceof ConsumerStartingEvent && event.getSource() instanceof MessageListenerContainer container) {
            OF_THREAD.set(container);
        } else if (event instanceof ConsumerStoppedEvent) {
            OF_THREAD.remove();
        }
    }

    @Override
    public boolean supportsAsyncExecution() {
        return false;
    }
}
