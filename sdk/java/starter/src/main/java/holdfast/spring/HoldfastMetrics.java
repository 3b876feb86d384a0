package holdfast.spring;

import holdfast.HoldfastListener;
import io.micrometer.core.instrument.MeterRegistry;
import java.time.Duration;
import java.util.HashSet;
import java.util.Set;

/** The timer {@code holdfast.calls} and the counter {@code holdfast.verdicts}. */
public final class HoldfastMetrics implements HoldfastListener {
    /** Callers choose paths, so further endpoints share one tag. */
    private static final int MAX_ENDPOINTS = 200;

    private final MeterRegistry registry;
    private final Set<String> endpoints = new HashSet<>();

    public HoldfastMetrics(MeterRegistry registry) {
        this.registry = registry;
    }

    @Override
    public void onCall(String call, String result, Duration duration) {
        registry.timer("holdfast.calls", "call", call, "result", result).record(duration);
    }

    @Override
    public void onVerdict(String endpoint, String verdict) {
        registry.counter("holdfast.verdicts", "endpoint", tag(endpoint), "verdict", verdict)
                .increment();
    }

    private synchronized String tag(String endpoint) {
        if (endpoints.size() < MAX_ENDPOINTS) {
            endpoints.add(endpoint);
        }
        return endpoints.contains(endpoint) ? endpoint : "(other)";
    }
}
