package holdfast.internal;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.StoreException;
import holdfast.internal.ClusterView.Node;
import holdfast.internal.Look.Finding;
import java.time.Duration;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * Decides whether a request whose Reserve has failed may run without protection.
 *
 * <p>A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that
 * taken for an outage, completed keys would run again without a flag. So the gate opens only if a node says that the
 * key is unused, or if no node can be heard. docs/internals/client-rules.md has the rules.
 */
final class Gate {
    private static final Set<String> UNKNOWN_QUESTION = Set.of("path-unknown", "input-invalid", "body-invalid");

    private final Caller caller;
    private final Call peek;
    private final Deadline failingSince;
    private final boolean isOverload;

    /** What is known of a key. Of what several addresses show, the later constant counts. */
    enum Evidence {
        /** The system refuses every connection, as when the process of a node is dead. */
        REFUSED,
        /** No node can be heard. */
        SILENT,
        UNUSED,
        /** The nodes cannot be asked, so the error of the Reserve decides. */
        OLD,
        /** The key is in use, or a node may have its response. */
        BLOCKS
    }

    /** {@code reserved} is null unless a node has the outcome of the key. No node can contradict a final one. */
    record Decision(Evidence evidence, boolean isFinal, Store.Reserved reserved) {
        static Decision of(Evidence evidence) {
            return new Decision(evidence, false, null);
        }
    }

    /**
     * What a node has said to a question. {@code isHealthy} is null unless it has said that the key is unused. A
     * foreign word is a response of something else.
     */
    record Word(Decision decision, Boolean isHealthy, boolean isForeign) {
        static final Word NONE = new Word(Decision.of(Evidence.BLOCKS), null);
        static final Word FOREIGN = new Word(Decision.of(Evidence.BLOCKS), null, true);

        Word(Decision decision, Boolean isHealthy) {
            this(decision, isHealthy, false);
        }

        static Word of(Json json, String epoch) {
            return switch (json.get("outcome").text()) {
                case "replay", "mismatch", "other_caller" -> {
                    var reserved = new Store.Reserved(null, Wire.outcome(json), epoch);
                    yield new Word(new Decision(Evidence.BLOCKS, true, reserved), null);
                }
                case "unused" -> {
                    var decision =
                            new Decision(Evidence.UNUSED, json.get("confirmed").bool(), null);
                    yield new Word(decision, json.get("healthy").bool());
                }
                default -> new Word(new Decision(Evidence.BLOCKS, true, null), null);
            };
        }

        /** Takes the failure in a response. */
        static Word of(StoreException failure) {
            boolean isForeign = ForeignAnswer.isCauseOf(failure);
            if (!failure.isDefinite()) {
                return isForeign ? FOREIGN : NONE;
            }
            if (isForeign || UNKNOWN_QUESTION.contains(failure.code())) {
                return new Word(Decision.of(Evidence.OLD), null);
            }
            // A node that cannot read its replica cannot replay either.
            boolean isUnavailable =
                    failure.retryAfter().isPresent() && !failure.code().equals("overloaded");
            return isUnavailable ? new Word(Decision.of(Evidence.UNUSED), null) : NONE;
        }

        boolean endsGate() {
            return decision.isFinal() || decision.evidence() == Evidence.OLD;
        }
    }

    Gate(Caller caller, Call peek, Deadline failingSince, boolean isOverload) {
        this.caller = caller;
        this.peek = peek;
        this.failingSince = failingSince;
        this.isOverload = isOverload;
    }

    Decision decide() {
        if (Boolean.FALSE.equals(caller.view().hasPeek())) {
            return Decision.of(Evidence.OLD);
        }
        Word first = askLastHeard();
        if (first.endsGate()) {
            return first.decision();
        }
        // Looks would add handshakes to an overload. But a leader that cannot commit also refuses Reserves as
        // overloaded, because they pile up.
        if (isOverload && !Boolean.FALSE.equals(first.isHealthy())) {
            return withoutWord();
        }
        List<Node> nodes = caller.view().addresses();
        BlockingQueue<Decision> results = new LinkedBlockingQueue<>();
        nodes.forEach(node ->
                inquire(node).exceptionally(error -> Word.NONE.decision()).thenAccept(results::add));
        Evidence evidence = Evidence.REFUSED;
        try {
            for (int i = 0; i < nodes.size(); i++) {
                Decision result = results.take();
                if (result.isFinal()) {
                    return result;
                }
                evidence = result.evidence().compareTo(evidence) > 0 ? result.evidence() : evidence;
            }
            if (evidence == Evidence.SILENT && lastHeard() == null) {
                awaitLongSilence(nodes);
                Word last = askLastHeard();
                if (last.decision().isFinal()) {
                    return last.decision();
                }
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            return Word.NONE.decision();
        }
        boolean isSilence = evidence == Evidence.REFUSED || evidence == Evidence.SILENT;
        return isSilence && lastHeard() != null ? withoutWord() : Decision.of(evidence);
    }

    /** Behind a balancer, the look may reach a healthy node, and the question one that is cut off. */
    static Decision weigh(Finding finding, Word word) {
        return switch (finding) {
            case REFUSED -> Decision.of(Evidence.REFUSED);
            case SILENT -> Decision.of(Evidence.SILENT);
            case OLD -> Decision.of(Evidence.OLD);
            case UNKNOWN -> Decision.of(Evidence.BLOCKS);
            // A proxy that passes only the paths of older nodes may answer Peek with any status.
            case UNHEALTHY -> word.isForeign() ? Decision.of(Evidence.OLD) : word.decision();
            case HEALTHY ->
                word.endsGate() || Boolean.TRUE.equals(word.isHealthy())
                        ? word.decision()
                        : Decision.of(Evidence.BLOCKS);
        };
    }

    /** Looks at an address, and asks the node that answers there. */
    private CompletableFuture<Decision> inquire(Node node) {
        return caller.findings().of(node).thenCompose(finding -> {
            CompletableFuture<Word> word = finding == Finding.HEALTHY || finding == Finding.UNHEALTHY
                    ? caller.tasks().supplyAtOnce(() -> ask(node, peek), Word.NONE)
                    : CompletableFuture.completedFuture(Word.NONE);
            return word.thenApply(said -> weigh(finding, said));
        });
    }

    /** A proxy at its limit refuses a look in a moment, and still passes other calls. */
    private void awaitLongSilence(List<Node> nodes) throws InterruptedException {
        NANOSECONDS.sleep(nodes.stream()
                .map(node -> node.heardAt)
                .filter(Objects::nonNull)
                .mapToLong(at -> at.plus(caller.sendLimit()).remaining().toNanos())
                .max()
                .orElse(0));
    }

    private Word askLastHeard() {
        Node heard = Boolean.TRUE.equals(caller.view().hasPeek()) ? lastHeard() : null;
        // In an overload the question waits among the new calls. Otherwise it goes first, because those may all hang.
        return heard == null ? Word.NONE : ask(heard, isOverload ? peek.ofNewRequest() : peek);
    }

    private Word ask(Node node, Call call) {
        Duration limit = caller.sendLimit();
        boolean isUrgent = limit.equals(caller.deadline());
        var send = new Send(caller, call, node, Duration.ZERO, limit, Deadline.in(limit), isUrgent);
        try {
            Reply reply = send.run(() -> Json.write(call.body()), () -> null);
            if (reply.status() != 200) {
                return Word.of(Wire.failure(reply));
            }
            if (!hasOutcome(reply)) {
                return Word.FOREIGN;
            }
            node.hear();
            return Caller.decoded(() -> Word.of(reply.json(), reply.headers().get("holdfast-epoch")));
        } catch (StoreException e) {
            return Word.NONE;
        }
    }

    private static boolean hasOutcome(Reply reply) {
        try {
            return !reply.json().get("outcome").isNull();
        } catch (IllegalArgumentException e) {
            return false;
        }
    }

    /** Without a topology, the store may be the mock of an application's test. */
    private Decision withoutWord() {
        return Decision.of(Boolean.TRUE.equals(caller.view().hasPeek()) ? Evidence.BLOCKS : Evidence.OLD);
    }

    /** Returns null if nothing has come from any node since the call began to fail. */
    private Node lastHeard() {
        return caller.view().addresses().stream()
                .filter(node -> node.wasHeardSince(failingSince))
                .max(Comparator.comparing((Node node) -> !node.isFar).thenComparing(node -> node.heardAt.nanoTime()))
                .orElse(null);
    }
}
