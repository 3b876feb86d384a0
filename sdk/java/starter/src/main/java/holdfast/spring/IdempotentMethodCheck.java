package holdfast.spring;

import holdfast.internal.KeyAdvice;
import java.lang.reflect.Method;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Fails the start for an {@link Idempotent} method that could not keep its promise, and logs likely mistakes. */
final class IdempotentMethodCheck implements BeanPostProcessor {
    private final Set<Class<?>> checked = ConcurrentHashMap.newKeySet();
    private final Map<String, String> methodByName = new ConcurrentHashMap<>();

    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
        Class<?> type = AopUtils.getTargetClass(bean);
        if (!type.getName().startsWith("org.springframework.") && !checked.contains(type)) {
            ReflectionUtils.doWithMethods(
                    type,
                    method -> check(method, type),
                    method -> AnnotatedElementUtils.hasAnnotation(method, Idempotent.class));
            checked.add(type);
        }
        return bean;
    }

    private void check(Method declared, Class<?> type) {
        var method = new IdempotentMethod(declared, type);
        Set<String> callers = SelfCalls.of(declared);
        if (!callers.isEmpty()) {
            method.warn("is not protected when " + callers + " of its own class calls it: call it from another bean");
        }
        String own = ClassUtils.getQualifiedMethodName(declared, type);
        String first = methodByName.putIfAbsent(method.options().name(), own);
        method.refuseIf(
                first != null && !first.equals(own),
                "has the same name as " + first + ", so only one of them would run for a key: rename it, or let "
                        + "both call one method. A new name " + KeyAdvice.CHANGES_KEYS);
    }
}
