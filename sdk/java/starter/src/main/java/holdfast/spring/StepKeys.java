package holdfast.spring;

import holdfast.Execution;
import holdfast.Keys;
import java.io.IOException;
import java.util.Set;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpResponse;

/**
 * The child keys of one step.
 *
 * <p>A service replays its refusal of an earlier attempt even after the cause is repaired. The call then moves on to
 * the step's next key. Every attempt walks the same keys, so it stops at one under which the call may have been
 * executed.
 */
record StepKeys(Execution execution, String step) {
    /** So that a call which is refused for good costs a bounded number of sends. */
    private static final int MAX_KEYS = 16;
    /** A service that answers with one of these has executed nothing. */
    private static final Set<Integer> DEFINITE_REFUSALS = Set.of(400, 404, 422);

    /** Gives the request each key in turn, and returns the last response. */
    ClientHttpResponse walk(HttpRequest request, IdempotencyKeyInterceptor.Send send) throws IOException {
        for (int number = 1; ; number++) {
            String key = execution.childKey(number == 1 ? step : step + "#" + number);
            request.getHeaders().set("idempotency-key", Keys.toHeader(key));
            ClientHttpResponse response = send.run();
            if (execution.attempt() == 1 || number == MAX_KEYS || !isDefiniteRefusal(response)) {
                return response;
            }
            // A retry loop within this execution would otherwise use up the keys before anyone can repair the cause.
            if (!"true".equals(response.getHeaders().getFirst("idempotent-replayed"))) {
                execution.state().noteRefused(key);
            }
            if (execution.state().wasRefused(key)) {
                return response;
            }
            response.close();
        }
    }

    private static boolean isDefiniteRefusal(ClientHttpResponse response) throws IOException {
        return DEFINITE_REFUSALS.contains(response.getStatusCode().value())
                && !"unknown".equals(response.getHeaders().getFirst("idempotency-outcome"));
    }
}
