package holdfast.spring;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.Pointcut;
import org.springframework.aop.PointcutAdvisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.core.MethodClassKey;
import org.springframework.core.Ordered;

/**
 * Applies {@link Idempotent}: inside method security, outside transactions. {@link AdviceOrder} moves it inside
 * retries.
 */
final class IdempotentAdvisor implements PointcutAdvisor, Ordered {
    static final Pointcut POINTCUT = new AnnotationMatchingPointcut(null, Idempotent.class, true);

    private final BeanFactory beans;
    private final Map<MethodClassKey, MethodJob> jobs = new ConcurrentHashMap<>();

    IdempotentAdvisor(BeanFactory beans) {
        this.beans = beans;
    }

    @Override
    public Pointcut getPointcut() {
        return POINTCUT;
    }

    @Override
    public MethodInterceptor getAdvice() {
        return invocation -> {
            Class<?> type = AopUtils.getTargetClass(invocation.getThis());
            var id = new MethodClassKey(invocation.getMethod(), type);
            // An advisor is created before other beans may be, and their creation may call a protected method.
            if (!jobs.containsKey(id)) {
                jobs.putIfAbsent(id, new MethodJob(new IdempotentMethod(invocation.getMethod(), type), beans));
            }
            return jobs.get(id).invoke((ProxyMethodInvocation) invocation);
        };
    }

    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE - 100;
    }
}
