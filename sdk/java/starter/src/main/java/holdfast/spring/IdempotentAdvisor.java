package holdfast.spring;

import holdfast.HoldfastClient;
import java.lang.reflect.Method;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.Pointcut;
import org.springframework.aop.PointcutAdvisor;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.core.MethodClassKey;
import org.springframework.core.Ordered;
import org.springframework.util.function.SingletonSupplier;
import tools.jackson.databind.json.JsonMapper;

/** Applies {@link Idempotent}: inside method security, outside transactions. */
final class IdempotentAdvisor implements PointcutAdvisor, Ordered {
    private final Supplier<HoldfastClient> client;
    private final Supplier<JsonMapper> mapper;
    private final Map<MethodClassKey, IdempotentMethod> methods = new ConcurrentHashMap<>();

    IdempotentAdvisor(ObjectProvider<HoldfastClient> client, ObjectProvider<JsonMapper> mapper) {
        // An advisor is created before other beans may be.
        this.client = SingletonSupplier.of(() -> client.getObject());
        this.mapper = SingletonSupplier.of(() -> mapper.getIfUnique(JsonMapper::shared));
    }

    @Override
    public Pointcut getPointcut() {
        return new AnnotationMatchingPointcut(null, Idempotent.class, true);
    }

    @Override
    public MethodInterceptor getAdvice() {
        return invocation -> {
            Class<?> type = AopUtils.getTargetClass(invocation.getThis());
            Method method = invocation.getMethod();
            return methods.computeIfAbsent(
                            new MethodClassKey(method, type), absent -> new IdempotentMethod(method, type))
                    .invoke(invocation, client.get(), mapper.get());
        };
    }

    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE - 100;
    }
}
