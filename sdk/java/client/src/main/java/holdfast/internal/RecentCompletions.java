package holdfast.internal;

import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Keeps the last completions, and sends them again after a failover. A region confirms a completion before it has
 * replicated it, so without this the keys of its last moment are in doubt until it returns.
 */
final class RecentCompletions {
    private static final int MAX_COMPLETIONS = 32_768;
    private static final int MAX_BYTES = 32 << 20;
    private static final Duration MAX_AGE = Duration.ofMinutes(1);
    /** How much of the end of an epoch is repeated. By default a region that lags so far stops granting. */
    private static final Duration REPEATED_SPAN = Duration.ofSeconds(10);

    private static final Duration EPOCHS_TIMEOUT = Duration.ofSeconds(2);
    /** Completions that are sent at a time. Each takes a connection. */
    private static final int BATCH = 32;

    private static final Pattern EPOCH = Pattern.compile("(.+)=(\\d{1,18})");

    private final Caller caller;
    private final ClusterView view;
    private final Duration sendTimeout;
    /** Newest first. */
    private final Deque<Kept> queue = new ArrayDeque<>();

    private int bytes;
    private int turn;

    /** The place is {@code HOME/PARTITION}. */
    private record Epoch(String place, long number) {}

    private static final class Kept {
        final String name;
        /** The encoded call. It is a copy, because the application may change its array. */
        final byte[] body;

        final Epoch epoch;
        final Deadline confirmedAt = Deadline.now();
        final Deadline until;
        volatile boolean isSettled;

        Kept(Call call, Epoch epoch, Duration age) {
            name = call.name();
            body = Json.write(call.body());
            this.epoch = epoch;
            until = confirmedAt.plus(age);
        }
    }

    RecentCompletions(Caller caller, ClusterView view, Duration sendTimeout) {
        this.caller = caller;
        this.view = view;
        this.sendTimeout = sendTimeout;
    }

    /** Ignores all calls but a Complete or an End whose response is the stored one. */
    void keep(Call call, Caller.Answer answer) {
        boolean isStored = switch (call.name()) {
            case "complete" -> !answer.json().get("recorded").text().equals("late");
            case "end" -> answer.json().get("outcome").text().equals("stored");
            default -> false;
        };
        if (!isStored) {
            return;
        }
        Matcher epoch = EPOCH.matcher(String.valueOf(answer.epoch()));
        // Only its own region completes a local grant, which has epoch 0.
        boolean isLocal = call.body().get("token").toString().startsWith("0.");
        if (!epoch.matches() || isLocal) {
            return;
        }
        // The key of an expired record may have been used again.
        Instant expiry = answer.json().get("expires_at_unix_ms").instant();
        Duration age = Collections.min(List.of(MAX_AGE, Duration.between(Instant.now(), expiry)));
        add(new Kept(call, new Epoch(epoch.group(1), Long.parseLong(epoch.group(2))), age));
    }

    /** Asks another region, or else this one. Each round has the next node: one that is cut off has old epochs. */
    void round() {
        List<Kept> waiting = prune();
        turn++;
        for (boolean isFar : List.of(true, false)) {
            List<ClusterView.Node> nodes = view.nodes(isFar);
            if (waiting.isEmpty() || nodes.isEmpty()) {
                continue;
            }
            ClusterView.Node node = nodes.get(Math.floorMod(turn, nodes.size()));
            try {
                var current = caller.sendOnce(node, "epochs", null, RecentCompletions::epochs, EPOCHS_TIMEOUT);
                repeatAll(node, ofEndedEpochs(waiting, current));
                return;
            } catch (StoreException e) {
                Tasks.LOG.log(Level.DEBUG, "the epochs were not read", e);
            }
        }
    }

    private synchronized void add(Kept kept) {
        queue.addFirst(kept);
        bytes += kept.body.length;
        while (queue.size() > MAX_COMPLETIONS || bytes > MAX_BYTES) {
            bytes -= queue.removeLast().body.length;
        }
    }

    /** Drops what is settled or too old, and returns the rest. */
    private synchronized List<Kept> prune() {
        queue.removeIf(kept -> kept.isSettled || kept.until.hasPassed());
        bytes = queue.stream().mapToInt(kept -> kept.body.length).sum();
        return List.copyOf(queue);
    }

    private void repeatAll(ClusterView.Node node, List<Kept> repeated) {
        for (int first = 0; first < repeated.size(); first += BATCH) {
            List<Kept> batch = repeated.subList(first, Math.min(first + BATCH, repeated.size()));
            var sends = batch.stream().<Supplier<Boolean>>map(kept -> () -> repeat(node, kept));
            if (!caller.tasks().runBatch(sends.toList())) {
                return;
            }
        }
    }

    private boolean repeat(ClusterView.Node node, Kept kept) {
        try {
            if (!kept.until.hasPassed()) {
                caller.sendOnce(node, kept.name, kept.body, answer -> answer, sendTimeout);
            }
            kept.isSettled = true;
        } catch (StoreException e) {
            kept.isSettled = e.retryAfter().isEmpty() && !e.isAccessDenied() && !ForeignAnswer.isCauseOf(e);
        }
        return kept.isSettled;
    }

    /** Returns the last completions of ended epochs, newest first, and settles their earlier ones. */
    private static List<Kept> ofEndedEpochs(List<Kept> waiting, Map<String, Long> current) {
        Map<Epoch, Deadline> last = new HashMap<>();
        List<Kept> ended = new ArrayList<>(waiting);
        ended.removeIf(kept -> kept.epoch.number() >= current.getOrDefault(kept.epoch.place(), 0L));
        for (Kept kept : ended) {
            Deadline end = last.computeIfAbsent(kept.epoch, epoch -> kept.confirmedAt);
            kept.isSettled = end.nanoTime() - kept.confirmedAt.nanoTime() > REPEATED_SPAN.toNanos();
        }
        ended.removeIf(kept -> kept.isSettled);
        return ended;
    }

    private static Map<String, Long> epochs(Json answer) {
        Map<String, Long> epochs = new HashMap<>();
        for (Json at : answer.get("epochs").list(each -> each)) {
            String place = at.get("home").text() + "/" + at.get("partition").integer();
            epochs.put(place, at.get("epoch").unsigned());
        }
        return epochs;
    }
}
