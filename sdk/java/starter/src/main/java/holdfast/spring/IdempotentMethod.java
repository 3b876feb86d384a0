package holdfast.spring;

import holdfast.Execution;
import holdfast.Keys;
import holdfast.internal.Warnings;
import java.io.InputStream;
import java.io.Reader;
import java.lang.reflect.AnnotatedElement;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Type;
import java.util.Arrays;
import java.util.Iterator;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;
import java.util.stream.BaseStream;
import java.util.stream.Stream;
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
import org.springframework.util.ClassUtils;

/** The checked declaration of an {@link Idempotent} method, and the key and payload of its calls. */
final class IdempotentMethod {
    private static final SpelExpressionParser PARSER = new SpelExpressionParser();
    private static final ParameterNameDiscoverer NAMES = new DefaultParameterNameDiscoverer();
    private static final List<Class<?>> LAZY_TYPES = List.of(
            Future.class,
            CompletionStage.class,
            Callable.class,
            Flow.Publisher.class,
            BaseStream.class,
            Iterator.class,
            InputStream.class,
            Reader.class);

    private static final String LAZY = "works after it has returned: return the result itself";

    private final Method method;
    private final Idempotent options;
    private final Type resultType;
    private final List<Expression> key;
    private final Expression payload;
    private final Expression scope;
    private final boolean isRetried;

    IdempotentMethod(Method declared, Class<?> type) {
        method = AopUtils.getMostSpecificMethod(declared, type);
        options = AnnotatedElementUtils.findMergedAnnotation(method, Idempotent.class);
        resultType = GenericTypeResolver.resolveType(method.getGenericReturnType(), type);
        key = Arrays.stream(options.key()).map(PARSER::parseExpression).toList();
        payload = options.payload().isEmpty() ? null : PARSER.parseExpression(options.payload());
        scope = options.scope().isEmpty() ? null : PARSER.parseExpression(options.scope());
        isRetried = Stream.<AnnotatedElement>of(method, type)
                .flatMap(element ->
                        MergedAnnotations.from(element, MergedAnnotations.SearchStrategy.TYPE_HIERARCHY).stream())
                .anyMatch(each -> each.getType().getSimpleName().matches("Retry|Retryable"));
        Class<?> result = method.getReturnType();
        refuseIf(options.name().isEmpty() || key.isEmpty(), "has no name or no key");
        refuseIf(
                (method.getModifiers() & (Modifier.PRIVATE | Modifier.STATIC | Modifier.FINAL)) != 0,
                "is private, static or final, so no proxy can protect it");
        refuseIf(isLazy(result) || KotlinDetector.isSuspendingFunction(method), LAZY);
        refuseIf(
                result.getName().matches("org\\.springframework\\.(http|web)\\..*"),
                "returns an HTTP response: leave it to the filter");
        refuseIf(
                MergedAnnotations.from(method, MergedAnnotations.SearchStrategy.TYPE_HIERARCHY).stream()
                        .anyMatch(each -> each.getType().getName().startsWith("org.springframework.kafka.")),
                "is a Kafka listener, whose error handler commits a record in progress: use IdempotentListener");
    }

    Idempotent options() {
        return options;
    }

    /** Whether it has the annotation for retries of Spring, Spring Retry or Resilience4j. */
    boolean isRetried() {
        return isRetried;
    }

    Type resultType() {
        return resultType;
    }

    String key(Object[] arguments) {
        var context = new MethodBasedEvaluationContext(null, method, arguments, NAMES);
        String own = Keys.of(
                options.name(), key.stream().map(part -> part.getValue(context)).toArray());
        return scope == null ? own : Keys.scoped(scope.getValue(context, String.class), own);
    }

    Object payload(Object[] arguments) {
        Object compared = payload == null
                ? arguments
                : payload.getValue(new MethodBasedEvaluationContext(null, method, arguments, NAMES));
        refuseIf(compared == null, "has the payload null, which would make all calls equal: check the expression");
        return compared;
    }

    /** The declared type may hide that a result has yet to do its work, and so must not complete the key. */
    void checkResult(Object result) {
        refuseIf(result != null && isLazy(result.getClass()), LAZY);
    }

    boolean statesNoEffect(Throwable error, Execution execution) {
        return execution.state().statesNoEffect(List.of(options.releaseFor()), error);
    }

    void warn(String problem) {
        Warnings.warn("@Idempotent " + ClassUtils.getQualifiedMethodName(method) + " " + problem);
    }

    void refuseIf(boolean condition, String problem) {
        if (condition) {
            throw new IllegalStateException("@Idempotent " + ClassUtils.getQualifiedMethodName(method) + " " + problem);
        }
    }

    private static boolean isLazy(Class<?> result) {
        return LAZY_TYPES.stream().anyMatch(lazy -> lazy.isAssignableFrom(result))
                || ReactiveAdapterRegistry.getSharedInstance().getAdapter(result) != null;
    }
}
