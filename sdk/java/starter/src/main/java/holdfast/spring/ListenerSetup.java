package holdfast.spring;

import java.lang.reflect.AnnotatedElement;
import java.lang.reflect.Method;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.stream.Stream;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.springframework.beans.factory.config.BeanExpressionContext;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableBeanFactory;
import org.springframework.core.ResolvableType;
import org.springframework.kafka.annotation.KafkaListenerAnnotationBeanPostProcessor.AnnotationEnhancer;
import org.springframework.kafka.config.ContainerPostProcessor;
import org.springframework.kafka.listener.AbstractMessageListenerContainer;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.ContainerProperties.AckMode;
import org.springframework.kafka.support.Acknowledgment;
import org.springframework.util.Assert;

/**
 * Gives the container of an {@link IdempotentListener} the settings that it needs, before the container starts.
 *
 * <p>The listener cannot check them itself. If a container passes single records or no acknowledgment, Spring fails
 * before it calls the method, and its default error handler then commits the records.
 */
final class ListenerSetup implements AnnotationEnhancer {
    private static final String POST_PROCESSOR = "containerPostProcessor";

    private final ConfigurableBeanFactory beans;

    /**
     * For containers that are beans. It is a bean of its own, because Spring Kafka looks for enhancers only once, and
     * would miss one that is being created as a post-processor at that time.
     */
    static final class OfBeans implements BeanPostProcessor {
        @Override
        public Object postProcessAfterInitialization(Object bean, String name) {
            if (bean instanceof AbstractMessageListenerContainer<?, ?> container
                    && container.getContainerProperties().getMessageListener() instanceof IdempotentListener) {
                commitManually(container.getContainerProperties());
                skipNothing(container);
            }
            return bean;
        }
    }

    ListenerSetup(ConfigurableBeanFactory beans) {
        this.beans = beans;
    }

    /**
     * A method that takes records and an acknowledgment needs batches and manual commits, whatever it calls. Its error
     * handler is replaced only if its class has an {@link IdempotentListener}.
     */
    @Override
    public Map<String, Object> apply(Map<String, Object> attributes, AnnotatedElement element) {
        if (!(element instanceof Method method) || !acknowledgesRecords(method)) {
            return attributes;
        }
        String own = (String) attributes.get(POST_PROCESSOR);
        ContainerPostProcessor<Object, Object, AbstractMessageListenerContainer<Object, Object>> setup = container -> {
            if (!own.isEmpty()) {
                postProcessor(own).postProcess(container);
            }
            commitManually(container.getContainerProperties());
            if (hasListener(method.getDeclaringClass())) {
                skipNothing(container);
            }
        };
        // The attribute takes the name of a bean.
        String name = "holdfastListenerSetup-" + UUID.randomUUID();
        beans.registerSingleton(name, setup);
        attributes.put(POST_PROCESSOR, name);
        attributes.put("batch", "true");
        return attributes;
    }

    @SuppressWarnings("unchecked")
    private ContainerPostProcessor<Object, Object, AbstractMessageListenerContainer<Object, Object>> postProcessor(
            String attribute) {
        Object found = beans.getBeanExpressionResolver()
                .evaluate(beans.resolveEmbeddedValue(attribute), new BeanExpressionContext(beans, null));
        return (ContainerPostProcessor<Object, Object, AbstractMessageListenerContainer<Object, Object>>)
                (found instanceof String name ? beans.getBean(name) : found);
    }

    private static void commitManually(ContainerProperties properties) {
        if (properties.getAckMode() != AckMode.MANUAL_IMMEDIATE) {
            properties.setAckMode(AckMode.MANUAL);
        }
    }

    private static void skipNothing(AbstractMessageListenerContainer<?, ?> container) {
        ContainerProperties properties = container.getContainerProperties();
        Assert.state(
                properties.getKafkaAwareTransactionManager() == null,
                "the container of an IdempotentListener has transactions, which could roll back after a record's key "
                        + "is completed: give the listener a container factory without a transaction manager");
        // A container with asynchronous acknowledgments cannot deliver a record again.
        properties.setAsyncAcks(false);
        container.setCommonErrorHandler(new RepeatingErrorHandler());
    }

    private static boolean acknowledgesRecords(Method method) {
        List<ResolvableType> parameters = Arrays.stream(method.getGenericParameterTypes())
                .map(ResolvableType::forType)
                .toList();
        return parameters.stream().anyMatch(type -> type.resolve() == Acknowledgment.class)
                && parameters.stream()
                        .anyMatch(
                                type -> type.resolve() == List.class && type.resolveGeneric() == ConsumerRecord.class);
    }

    private static boolean hasListener(Class<?> type) {
        return Stream.<Class<?>>iterate(type, Objects::nonNull, Class::getSuperclass)
                .flatMap(each -> Arrays.stream(each.getDeclaredFields()))
                .anyMatch(field -> field.getType() == IdempotentListener.class);
    }
}
