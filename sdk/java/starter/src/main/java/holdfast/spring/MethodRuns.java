package holdfast.spring;

import holdfast.Execution;
import java.util.Set;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Advisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** What the body of a method has done in one execution. Advice of the application can repeat it, or fail after it. */
final class MethodRuns implements TransactionSynchronization {
    private static final String ATTRIBUTE = MethodRuns.class.getName();
    private static final Set<Integer> WITHOUT_TRANSACTION = Set.of(
            TransactionDefinition.PROPAGATION_SUPPORTS,
            TransactionDefinition.PROPAGATION_NOT_SUPPORTED,
            TransactionDefinition.PROPAGATION_NEVER);

    /** The innermost advice. */
    static final Advisor ADVISOR =
            new DefaultPointcutAdvisor(IdempotentAdvisor.POINTCUT, (MethodInterceptor) MethodRuns::intercept);

    private final ProxyMethodInvocation call;
    private final Execution execution;
    private final IdempotentMethod method;
    private volatile State state = State.NOTHING_EXECUTED;

    private enum State {
        /** The body has not run, or has thrown what {@code releaseFor} names. */
        NOTHING_EXECUTED,
        THREW,
        RETURNED,
        /** The body has returned, and its transaction was rolled back. */
        ROLLED_BACK
    }

    private MethodRuns(ProxyMethodInvocation call, Execution execution, IdempotentMethod method) {
        this.call = call;
        this.execution = execution;
        this.method = method;
    }

    static MethodRuns watch(ProxyMethodInvocation invocation, Execution execution, IdempotentMethod method) {
        var runs = new MethodRuns(invocation, execution, method);
        invocation.setUserAttribute(ATTRIBUTE, runs);
        return runs;
    }

    /** Whether the exception that ends the execution comes after a run of which it says nothing. */
    boolean hasEarlierEffect() {
        return state == State.RETURNED || execution.state().isRepeated();
    }

    /** Whether {@code releaseFor} names the exception, and no transaction commits what was written before it. */
    boolean statesNoEffect(Throwable error) {
        if (!method.statesNoEffect(error, execution)) {
            return false;
        }
        TransactionAttribute transaction = AdviceOrder.innerTransaction(call);
        if (transaction == null
                || transaction.rollbackOn(error)
                || WITHOUT_TRANSACTION.contains(transaction.getPropagationBehavior())) {
            return true;
        }
        method.warn("does not release its key for " + error.getClass().getName()
                + ", after which its transaction commits: name it in rollbackFor too");
        return false;
    }

    boolean hasThrown() {
        return state == State.THREW;
    }

    @Override
    public void afterCompletion(int status) {
        if (status == STATUS_ROLLED_BACK) {
            state = State.ROLLED_BACK;
        }
    }

    private static Object intercept(MethodInvocation invocation) throws Throwable {
        return ((ProxyMethodInvocation) invocation).getUserAttribute(ATTRIBUTE) instanceof MethodRuns runs
                ? runs.run(invocation)
                : invocation.proceed();
    }

    private Object run(MethodInvocation invocation) throws Throwable {
        if (state != State.NOTHING_EXECUTED) {
            execution.state().markRepeated();
            String problem = "is run again by advice inside its protection: give that advice @Order(0)";
            method.refuseIf(execution.grant().facts().holds(), problem);
            method.warn(problem);
        }
        Object result;
        try {
            result = invocation.proceed();
        } catch (Throwable e) {
            state = statesNoEffect(e) ? State.NOTHING_EXECUTED : State.THREW;
            throw e;
        }
        state = State.RETURNED;
        if (TransactionSynchronizationManager.isSynchronizationActive()
                && TransactionSynchronizationManager.isActualTransactionActive()) {
            TransactionSynchronizationManager.registerSynchronization(this);
        }
        return result;
    }
}
