package holdfast.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Executes a method of a bean once for each key. Later calls get its result, which is stored as JSON.
 *
 * <p>The advice runs inside the retries and fallbacks of Spring and Resilience4j, and outside {@code @Transactional},
 * so a result is stored only after its commit. A call that would join its caller's transaction is refused, except in a
 * listener that runs after a commit. As with all Spring advice, a call from the same bean is not protected. A call
 * throws what {@link holdfast.HoldfastClient#run} throws.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface Idempotent {
    /** The kind of operation: the first part of its keys, and the endpoint that selects its policy. */
    String name();

    /** SpEL expressions such as {@code #order.id} for the other parts: strings, integers or UUIDs. */
    String[] key();

    /** A SpEL expression for what has to be equal, as JSON, whenever the key is. Default: all arguments. */
    String payload() default "";

    /** A SpEL expression for the id of the caller, who then has keys of its own. */
    String scope() default "";

    /** How long a call waits for a running one with its key. */
    long waitMillis() default 10_000;

    /** How long the lease is renewed. */
    long workLimitMillis() default 300_000;

    /**
     * Exceptions which mean that nothing was executed. After any other, after one for which the method's transaction
     * commits, and after one that has released the key of an inner call, the key is held, unless the method is
     * {@link #repeatable}.
     */
    Class<? extends Throwable>[] releaseFor() default {};

    /**
     * States that the method is safe to repeat: after an exception or a crash the next call runs as a possible
     * duplicate. The severity {@code critical}, or a policy with {@code hold}, overrules it.
     */
    boolean repeatable() default false;
}
