package holdfast.internal;

import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.atomic.AtomicBoolean;

/** Sends the counts of requests to the store, once a period. No request waits for it, and no failure leaves it. */
public final class TrafficReporter {
    /** A test compares the version with that of the store. */
    private static final String PROGRAM = "holdfast-java/0.11.0";

    private static final int MAX_REPORT_ENDPOINTS = 200;
    private static final Duration SEND_LIMIT = Duration.ofSeconds(2);

    private final Caller caller;
    private final Duration period;
    private final String id = Bytes.hex(Bytes.random(16));
    private final TrafficCounts counts = new TrafficCounts();
    private final AtomicBoolean isStarted = new AtomicBoolean();
    /** Reports that are not acknowledged. Each is sent unchanged until it is, and counts once. */
    private final Queue<Map<String, Object>> pending = new ArrayDeque<>();

    private long sequence;
    private boolean isClosed;

    TrafficReporter(Caller caller, Duration period) {
        this.caller = caller;
        this.period = period;
    }

    /** The first call begins the reports. */
    public TrafficCounts counts() {
        if (!isStarted.getAndSet(true)) {
            caller.tasks().run(this::report);
        }
        return counts;
    }

    synchronized void close() {
        if (isStarted.get() && !isClosed) {
            isClosed = true;
            takeCounts();
            sendPending();
        }
    }

    private synchronized void report() {
        // While a report is pending the counts stay where they are, which bounds the memory.
        if (!isClosed && sendPending()) {
            takeCounts();
            sendPending();
        }
        caller.tasks().later(period, this::report);
    }

    private void takeCounts() {
        List<Map<String, Object>> endpoints = counts.take();
        for (int start = 0; start == 0 || start < endpoints.size(); start += MAX_REPORT_ENDPOINTS) {
            int end = Math.min(start + MAX_REPORT_ENDPOINTS, endpoints.size());
            var report = Json.object("reporter", id, "program", PROGRAM, "period_ms", period, "sequence", ++sequence);
            report.put("last", isClosed && end == endpoints.size());
            report.put("endpoints", endpoints.subList(start, end));
            pending.add(report);
        }
    }

    /** Returns whether none is left. */
    private boolean sendPending() {
        Deadline limit = Deadline.in(SEND_LIMIT);
        while (!pending.isEmpty()) {
            try {
                caller.call(new Call("traffic", "", pending.peek(), null, null, limit), answer -> answer);
            } catch (StoreException e) {
                Tasks.LOG.log(Level.INFO, "traffic was not reported: {0}", e.getMessage());
                if (!e.code().matches("forbidden|body-too-large|.*-invalid")) {
                    return false;
                }
            }
            pending.remove();
        }
        return true;
    }
}
