package holdfast.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.Execution;
import holdfast.HoldfastClient;
import holdfast.KeyRecord;
import holdfast.internal.Logged;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import io.github.resilience4j.circuitbreaker.CircuitBreakerRegistry;
import io.github.resilience4j.circuitbreaker.annotation.CircuitBreaker;
import io.github.resilience4j.retry.annotation.Retry;
import io.github.resilience4j.spring6.circuitbreaker.configure.CircuitBreakerConfiguration;
import io.github.resilience4j.spring6.circuitbreaker.configure.CircuitBreakerConfigurationProperties;
import io.github.resilience4j.spring6.retry.configure.RetryConfiguration;
import io.github.resilience4j.spring6.retry.configure.RetryConfigurationProperties;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.aspectj.lang.ProceedingJoinPoint;
import org.aspectj.lang.annotation.Around;
import org.aspectj.lang.annotation.Aspect;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.Assertions;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Import;
import org.springframework.retry.annotation.Backoff;
import org.springframework.retry.annotation.EnableRetry;
import org.springframework.retry.annotation.Retryable;

/** {@link Idempotent} beside advice that runs a method again, or replaces its result. */
@ExtendWith(HoldfastExtension.class)
class RetriesTest {
    private static ConfigurableApplicationContext context;

    @RegisterExtension
    final Logged logged = new Logged();

    private final Payments payments = context.getBean(Payments.class);
    private final String id = UUID.randomUUID().toString();
    private final List<Boolean> flags = new ArrayList<>();

    @EnableRetry
    @Import({
        RetryConfiguration.class,
        RetryConfigurationProperties.class,
        CircuitBreakerConfiguration.class,
        CircuitBreakerConfigurationProperties.class
    })
    static class Libraries {}

    @Aspect
    static class OwnRetry {
        @Around("execution(* holdfast.spring.RetriesTest.Payments.*OwnAspect(..))")
        Object twice(ProceedingJoinPoint call) throws Throwable {
            try {
                return call.proceed();
            } catch (IllegalStateException e) {
                return call.proceed();
            }
        }
    }

    static class Payments {
        @Retry(name = "bank")
        @Idempotent(name = "resilience4j", key = "#id", repeatable = true)
        public String underResilience4j(String id, Supplier<String> bank) {
            return bank.get();
        }

        @Retryable(backoff = @Backoff(1), maxAttempts = 2)
        @Idempotent(name = "spring-retry", key = "#id", repeatable = true)
        public String underSpringRetry(String id, Supplier<String> bank) {
            return bank.get();
        }

        @Idempotent(name = "own-aspect", key = "#id", repeatable = true)
        public String underOwnAspect(String id, Supplier<String> bank) {
            return bank.get();
        }

        @Idempotent(name = "once-own-aspect", key = "#id")
        public String onceUnderOwnAspect(String id, Supplier<String> bank) {
            return bank.get();
        }

        @Retry(name = "bank")
        @Idempotent(name = "once-resilience4j", key = "#id")
        public String onceUnderResilience4j(String id, Supplier<String> bank) {
            return bank.get();
        }

        @CircuitBreaker(name = "bank", fallbackMethod = "later")
        @Idempotent(name = "breaker", key = "#id")
        public String underBreaker(String id, Supplier<String> bank) {
            return bank.get();
        }

        @Idempotent(name = "nested", key = "#id", releaseFor = IllegalStateException.class)
        public String releasing(String id, Supplier<String> bank) {
            return bank.get();
        }

        String later(Exception error) {
            return "later";
        }
    }

    @BeforeAll
    static void start() {
        context = IdempotentTest.run(Libraries.class, OwnRetry.class, Payments.class);
    }

    @AfterAll
    static void stop() {
        context.close();
    }

    @Test
    void aRetryOfResilience4jIsAFlaggedAttempt() {
        assertThat(payments.underResilience4j(id, this::failsOnce)).isEqualTo("paid in attempt 2");
        assertThat(flags).containsExactly(false, true);
    }

    @Test
    void aRetryOfSpringRetryIsAFlaggedAttempt() {
        assertThat(payments.underSpringRetry(id, this::failsOnce)).isEqualTo("paid in attempt 2");
        assertThat(flags).containsExactly(false, true);
    }

    @Test
    void aRetryOfAnUnknownAspectIsFlaggedAndLogged() {
        payments.underOwnAspect(id, this::failsOnce);
        assertThat(flags).containsExactly(false, true);
        assertThat(logged.text()).contains("underOwnAspect is run again");
    }

    @Test
    void noRetryRunsAMethodThatIsNotRepeatable() {
        assertThatThrownBy(() -> payments.onceUnderResilience4j(id, this::failsOnce))
                .hasMessageContainingAll("releaseFor", "repeatable");
        assertThat(flags).hasSize(1);
        flags.clear();
        assertThatThrownBy(() -> payments.onceUnderOwnAspect(id, this::failsOnce))
                .hasMessageContaining("is run again");
        assertThat(flags).hasSize(1);
    }

    @Test
    void aFallbackIsNotStored() {
        var breaker = context.getBean(CircuitBreakerRegistry.class).circuitBreaker("bank");
        breaker.transitionToForcedOpenState();
        assertThat(payments.underBreaker(id, Assertions::fail)).isEqualTo("later");
        breaker.transitionToClosedState();
        assertThat(payments.underBreaker(id, () -> "paid")).isEqualTo("paid");
    }

    @Test
    void anExceptionReleasesOnlyTheInnermostKey() {
        Supplier<String> inner = () -> payments.releasing(id + 3, this::failsOnce);
        assertThatThrownBy(() -> payments.releasing(id + 1, () -> payments.releasing(id + 2, inner)))
                .hasMessage("timeout");
        assertThat(Stream.of(1, 2, 3))
                .filteredOn(depth -> Jobs.state(context.getBean(HoldfastClient.class), "nested:" + id + depth)
                        == KeyRecord.State.RELEASED)
                .containsExactly(3);
    }

    private String failsOnce() {
        Execution execution = Execution.current().orElseThrow();
        flags.add(execution.isPossibleDuplicate());
        if (flags.size() == 1) {
            throw new IllegalStateException("timeout");
        }
        return "paid in attempt " + execution.attempt();
    }
}
