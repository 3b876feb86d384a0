package holdfast.spring;

import holdfast.Disposition;
import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.NotExecutedException;
import holdfast.Outcome;
import holdfast.Reservation;
import holdfast.Result;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.interceptor.TransactionAttribute;

/** Runs the calls of an {@link Idempotent} method as jobs. */
final class MethodJob {
    private final IdempotentMethod method;
    private final HoldfastClient client;
    private final ObjectProvider<PlatformTransactionManager> managers;
    private final JsonCodec json;
    private final StoredResults results;

    MethodJob(IdempotentMethod method, BeanFactory beans) {
        this.method = method;
        client = beans.getBean(HoldfastClient.class);
        managers = beans.getBeanProvider(PlatformTransactionManager.class);
        json = JsonCodec.ofApplication(beans);
        results = new StoredResults(method, json);
    }

    Object invoke(ProxyMethodInvocation invocation) throws Throwable {
        CallerTransaction caller = suspendsTransaction(invocation) ? CallerTransaction.NONE : CallerTransaction.find();
        method.refuseIf(
                caller == CallerTransaction.OPEN,
                "is called in a transaction, which could roll back after the result is stored: "
                        + "call it outside, or give it the propagation REQUIRES_NEW");
        String key = method.key(invocation.getArguments());
        Object payload = method.payload(invocation.getArguments());
        String text = json.write(payload, null);
        Reservation reservation = Reservation.of(key, Fingerprint.ofJson(text))
                .withEndpoint(method.options().name())
                .withRepeatable(method.options().repeatable())
                .withWaitFor(Duration.ofMillis(method.options().waitMillis()))
                .withWorkLimit(Duration.ofMillis(method.options().workLimitMillis()));
        OmittedFields omitted = OmittedFields.find(method, payload, text);
        var returned = new AtomicReference<>();
        Result result = client.run(reservation, execution -> {
            returned.set(proceed(invocation, execution, caller));
            method.checkResult(returned.get());
            if (caller == CallerTransaction.OF_LISTENER) {
                execution.state().storeAfter(CallerTransaction.commit());
            }
            return omitted.addTo(results.write(returned.get()), key);
        });
        if (result.status() != Result.Status.REPLAYED) {
            return returned.get();
        }
        if (omitted.differFrom(result.envelope(), key)) {
            throw new NotExecutedException(new Outcome.Mismatch());
        }
        return results.read(result.envelope());
    }

    private Object proceed(ProxyMethodInvocation invocation, Execution execution, CallerTransaction caller)
            throws Throwable {
        MethodRuns runs = MethodRuns.watch(invocation, execution, method);
        if (method.isRetried()) {
            execution.state().expectRetry();
        }
        try {
            Object result = caller == CallerTransaction.FINISHED
                    ? CallerTransaction.proceedOutside(managers.iterator(), invocation)
                    : invocation.proceed();
            if (runs.hasThrown()) {
                method.warn("has thrown, and the fallback of advice inside its protection is stored: "
                        + "give that advice @Order(0)");
            }
            return result;
        } catch (Throwable e) {
            if (execution.disposition().isEmpty() && runs.statesNoEffect(e) && !runs.hasEarlierEffect()) {
                execution.setDisposition(Disposition.RELEASED);
            }
            throw e;
        }
    }

    private static boolean suspendsTransaction(ProxyMethodInvocation invocation) {
        TransactionAttribute own = AdviceOrder.innerTransaction(invocation);
        return own != null
                && (own.getPropagationBehavior() == TransactionDefinition.PROPAGATION_REQUIRES_NEW
                        || own.getPropagationBehavior() == TransactionDefinition.PROPAGATION_NOT_SUPPORTED);
    }
}
