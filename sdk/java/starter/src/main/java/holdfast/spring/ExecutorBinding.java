package holdfast.spring;

import holdfast.internal.ThreadContext;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.function.Consumer;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.TaskDecorator;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;

/**
 * Lets the tasks of Spring's executors, and so {@code @Async} methods, know the execution that has submitted them. A
 * {@link TaskDecorator} bean would miss the application's own executors, and in Spring Boot 3 switch its decorator off.
 */
final class ExecutorBinding implements BeanPostProcessor {
    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
        // A subclass or a rejection handler of the application may depend on the class of a task.
        if (bean.getClass() == ThreadPoolTaskExecutor.class && hasStandardRejection(bean)) {
            decorate(bean, ((ThreadPoolTaskExecutor) bean)::setTaskDecorator);
        } else if (bean.getClass() == SimpleAsyncTaskExecutor.class) {
            decorate(bean, ((SimpleAsyncTaskExecutor) bean)::setTaskDecorator);
        }
        return bean;
    }

    private static boolean hasStandardRejection(Object executor) {
        var fields = new DirectFieldAccessor(executor);
        return fields.isReadableProperty("rejectedExecutionHandler")
                && fields.getPropertyValue("rejectedExecutionHandler")
                                .getClass()
                                .getEnclosingClass()
                        == ThreadPoolExecutor.class;
    }

    /** No getter returns the decorator that an executor has. Tasks of one that is left out log their lost execution. */
    private static void decorate(Object executor, Consumer<TaskDecorator> setDecorator) {
        var fields = new DirectFieldAccessor(executor);
        if (fields.isReadableProperty("taskDecorator")) {
            var own = (TaskDecorator) fields.getPropertyValue("taskDecorator");
            setDecorator.accept(task -> ThreadContext.follow(own == null ? task : own.decorate(task)));
        }
    }
}
