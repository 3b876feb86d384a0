package holdfast.spring;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.Keys;
import holdfast.Reservation;
import holdfast.Result;
import holdfast.internal.Envelopes;
import holdfast.internal.Tasks;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.BaseStream;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.support.AopUtils;
import org.springframework.context.expression.MethodBasedEvaluationContext;
import org.springframework.core.DefaultParameterNameDiscoverer;
import org.springframework.core.GenericTypeResolver;
import org.springframework.core.KotlinDetector;
import org.springframework.core.ParameterNameDiscoverer;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.MergedAnnotations;
import org.springframework.expression.Expression;
import org.springframework.expression.spel.standard.SpelExpressionParser;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;
import tools.jackson.databind.json.JsonMapper;

/**
 * A call of an {@link Idempotent} method as a job: key and fingerprint from its arguments, its result as a response.
 */
final class IdempotentMethod {
    private static final SpelExpressionParser PARSER = new SpelExpressionParser();
    private static final ParameterNameDiscoverer NAMES = new DefaultParameterNameDiscoverer();
    private static final List<Class<?>> LAZY_TYPES =
            List.of(Future.class, CompletionStage.class, Callable.class, Flow.Publisher.class, BaseStream.class);

    private final Method method;
    private final Idempotent options;
    private final Type resultType;
    private final List<Expression> key;
    private final Expression payload;
    private final Expression scope;

    IdempotentMethod(Method declared, Class<?> type) {
        method = AopUtils.getMostSpecificMethod(declared, type);
        options = AnnotatedElementUtils.findMergedAnnotation(method, Idempotent.class);
        resultType = GenericTypeResolver.resolveType(method.getGenericReturnType(), type);
        key = Arrays.stream(options.key()).map(PARSER::parseExpression).toList();
        payload = options.payload().isEmpty() ? null : PARSER.parseExpression(options.payload());
        scope = options.scope().isEmpty() ? null : PARSER.parseExpression(options.scope());
        Class<?> result = method.getReturnType();
        refuseIf(options.name().isEmpty() || key.isEmpty(), "has no name or no key");
        refuseIf(
                (method.getModifiers() & (Modifier.PRIVATE | Modifier.STATIC | Modifier.FINAL)) != 0,
                "is private, static or final, so no proxy can protect it");
        refuseIf(
                LAZY_TYPES.stream().anyMatch(lazy -> lazy.isAssignableFrom(result))
                        || ReactiveAdapterRegistry.getSharedInstance().getAdapter(result) != null
                        || KotlinDetector.isSuspendingFunction(method),
                "works after it has returned: return the result itself");
        refuseIf(
                result.getName().matches("org\\.springframework\\.(http|web)\\..*"),
                "returns an HTTP response: leave it to the filter");
        refuseIf(
                MergedAnnotations.from(method, MergedAnnotations.SearchStrategy.TYPE_HIERARCHY).stream()
                        .anyMatch(each -> each.getType().getName().startsWith("org.springframework.kafka.")),
                "is a Kafka listener, whose error handler commits a record in progress: use IdempotentListener");
    }

    Object invoke(MethodInvocation invocation, HoldfastClient client, JsonMapper mapper) throws Throwable {
        refuseIf(
                TransactionSynchronizationManager.isActualTransactionActive(),
                "is called in a transaction, which could roll back after the result is stored: call it outside");
        var returned = new AtomicReference<>();
        Result result = client.run(reservation(invocation.getArguments(), mapper), execution -> {
            returned.set(proceed(invocation, execution));
            return envelope(returned.get(), mapper);
        });
        if (result.status() != Result.Status.REPLAYED) {
            return returned.get();
        }
        byte[] body = result.envelope().body();
        // An operator may have resolved the key without a body.
        return body.length == 0 || resultType == void.class
                ? null
                : mapper.readValue(body, mapper.constructType(resultType));
    }

    private Object proceed(MethodInvocation invocation, Execution execution) throws Throwable {
        try {
            return invocation.proceed();
        } catch (Throwable e) {
            if (execution.disposition().isEmpty()
                    && Arrays.stream(options.releaseFor()).anyMatch(type -> type.isInstance(e))) {
                execution.setDisposition(Disposition.RELEASED);
            }
            throw e;
        }
    }

    private Envelope envelope(Object result, JsonMapper mapper) {
        try {
            // The declared type keeps the type ids of the items of a collection.
            var writer = resultType instanceof ParameterizedType
                    ? mapper.writerFor(mapper.constructType(resultType))
                    : mapper.writer();
            return Envelope.json(200, writer.writeValueAsString(result));
        } catch (RuntimeException e) {
            // The method was executed, so its key is completed in any case.
            Tasks.LOG.log(System.Logger.Level.ERROR, "a result is not stored, because it cannot be written as JSON", e);
            return Envelopes.statusOnly(200, Envelopes.STREAMING, null);
        }
    }

    private Reservation reservation(Object[] arguments, JsonMapper mapper) {
        var context = new MethodBasedEvaluationContext(null, method, arguments, NAMES);
        String own = Keys.of(
                options.name(), key.stream().map(part -> part.getValue(context)).toArray());
        Object compared = payload == null ? arguments : payload.getValue(context);
        refuseIf(compared == null, "has the payload null, which would make all calls equal: check the expression");
        return Reservation.of(
                        scope == null ? own : Keys.scoped(scope.getValue(context, String.class), own),
                        Fingerprint.ofJson(mapper.writeValueAsString(compared)))
                .withEndpoint(options.name())
                .withWaitFor(Duration.ofMillis(options.waitMillis()))
                .withWorkLimit(Duration.ofMillis(options.workLimitMillis()));
    }

    private void refuseIf(boolean condition, String problem) {
        if (condition) {
            throw new IllegalStateException("@Idempotent " + ClassUtils.getQualifiedMethodName(method) + " " + problem);
        }
    }
}
