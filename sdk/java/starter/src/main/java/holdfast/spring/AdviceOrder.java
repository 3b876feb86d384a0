package holdfast.spring;

import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import org.springframework.aop.Advisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.aspectj.AbstractAspectJAdvice;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.SmartInstantiationAwareBeanPostProcessor;
import org.springframework.core.Ordered;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.interceptor.TransactionInterceptor;

/**
 * Moves {@link IdempotentAdvisor} inside the retries and fallbacks of each proxy, and adds {@link MethodRuns}. No order
 * does that: theirs is directly before that of transactions, which have to stay inside.
 */
final class AdviceOrder implements SmartInstantiationAwareBeanPostProcessor, Ordered {
    private static final List<String> RETRY_PACKAGES = List.of("io.github.resilience4j.", "org.springframework.retry.");

    /** Returns the transaction that the proxy applies inside the protection of a method, or null. */
    static TransactionAttribute innerTransaction(ProxyMethodInvocation invocation) {
        if (!(invocation.getProxy() instanceof Advised proxy)) {
            return null;
        }
        Class<?> type = AopUtils.getTargetClass(invocation.getThis());
        return Arrays.stream(proxy.getAdvisors())
                .dropWhile(advisor -> !(advisor instanceof IdempotentAdvisor))
                .map(advisor -> advisor.getAdvice() instanceof TransactionInterceptor advice
                        ? advice.getTransactionAttributeSource()
                        : null)
                .filter(Objects::nonNull)
                .findFirst()
                .map(source -> source.getTransactionAttribute(invocation.getMethod(), type))
                .orElse(null);
    }

    @Override
    public Object getEarlyBeanReference(Object bean, String name) {
        return postProcessAfterInitialization(bean, name);
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof Advised proxy && proxy.indexOf(MethodRuns.ADVISOR) < 0) {
            Arrays.stream(proxy.getAdvisors())
                    .filter(IdempotentAdvisor.class::isInstance)
                    .findFirst()
                    .ifPresent(own -> arrange(proxy, own));
        }
        return bean;
    }

    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE;
    }

    private static void arrange(Advised proxy, Advisor own) {
        Advisor[] chain = proxy.getAdvisors();
        int position = proxy.indexOf(own);
        for (int i = position + 1; i < chain.length && !(chain[i].getAdvice() instanceof TransactionInterceptor); i++) {
            Object advice = chain[i].getAdvice();
            Class<?> source = advice instanceof AbstractAspectJAdvice aspect
                    ? aspect.getAspectJAdviceMethod().getDeclaringClass()
                    : advice.getClass();
            if (RETRY_PACKAGES.stream().anyMatch(source.getName()::startsWith)) {
                position = i;
            }
        }
        proxy.removeAdvisor(own);
        proxy.addAdvisor(position, own);
        proxy.addAdvisor(MethodRuns.ADVISOR);
    }
}
