package holdfast.examples;

import holdfast.Execution;
import holdfast.spring.IdempotencyKeyInterceptor;
import io.github.resilience4j.retry.Retry;
import java.util.UUID;
import org.springframework.http.MediaType;
import org.springframework.web.client.RestClient;

/**
 * A retry loop above a {@code RestClient}. Each try is a new call for the interceptor, which would give it a new random
 * key, so that a timeout could charge twice. The key is therefore made above the loop.
 *
 * <p>With {@code @Retryable} or {@code @Retry}, make the key in the caller, and pass it to the annotated method.
 */
public final class RetriedCharges {
    private final RestClient bank;
    private final Retry retry;

    public RetriedCharges(RestClient.Builder bank, Retry retry) {
        this.bank = bank.requestInterceptor(new IdempotencyKeyInterceptor()).build();
        this.retry = retry;
    }

    public String charge(String json) {
        // Protected work may run again, and a random key would then repeat the charge. Each charge needs its own step.
        String key = Execution.current()
                .map(execution -> execution.childKey("charge"))
                .orElseGet(() -> UUID.randomUUID().toString());
        return retry.executeSupplier(() -> bank.post()
                .uri("/charges")
                .header("Idempotency-Key", key)
                .contentType(MediaType.APPLICATION_JSON)
                .body(json)
                .retrieve()
                .body(String.class));
    }
}
