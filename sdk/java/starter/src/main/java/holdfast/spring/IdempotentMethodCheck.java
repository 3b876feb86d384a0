package holdfast.spring;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.util.ReflectionUtils;

/** Fails the start for an {@link Idempotent} method that could not keep its promise. */
final class IdempotentMethodCheck implements BeanPostProcessor {
    private final Set<Class<?>> checked = ConcurrentHashMap.newKeySet();

    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
        Class<?> type = AopUtils.getTargetClass(bean);
        if (!type.getName().startsWith("org.springframework.") && !checked.contains(type)) {
            ReflectionUtils.doWithMethods(
                    type,
                    method -> new IdempotentMethod(method, type),
                    method -> AnnotatedElementUtils.hasAnnotation(method, Idempotent.class));
            checked.add(type);
        }
        return bean;
    }
}
