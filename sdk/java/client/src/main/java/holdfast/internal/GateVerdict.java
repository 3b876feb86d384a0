package holdfast.internal;

import java.util.List;

/**
 * The decision of the gate, as a pure function. {@link Gate} gathers the facts. Every SDK has the same function, and
 * tests it with sdk/conformance/vectors/gate.json.
 */
final class GateVerdict {
    /** The result of a look. If its connections differ, the later constant counts. */
    enum Finding {
        /** Nothing listens at the address. */
        REFUSED,
        /** Nothing has come from a node. */
        SILENT,
        /** A node has answered that it is cut off, or that its disk hangs. */
        UNHEALTHY,
        /** This process lacks files or ports, or a node or a proxy has refused the request. */
        UNKNOWN,
        HEALTHY;

        boolean isSilence() {
            return this == REFUSED || this == SILENT;
        }

        /** Whether a node has answered, which can be asked. */
        boolean hasNode() {
            return this == HEALTHY || this == UNHEALTHY;
        }
    }

    /** What a node has said to a Peek. */
    enum PeekAnswer {
        /** The Peek was not sent, was lost or refused, or a proxy has answered it. */
        MISSING,
        /** The key is completed, running, lapsed or held. */
        IN_USE,
        /** The key is unused, and its leader has confirmed that. */
        UNUSED,
        /** The replica of a healthy node lacks the key. */
        UNUSED_ON_HEALTHY,
        /** The replica of an unhealthy node lacks the key. */
        UNUSED_ON_UNHEALTHY,
        /** The node cannot read its replica, and so cannot replay either. */
        UNAVAILABLE
    }

    /** The look at one address, and the answer of the node that it has found. */
    record Inquiry(Finding finding, PeekAnswer answer) {
        /** Behind a balancer, the look may reach a healthy node that has the key, and the Peek one that is cut off. */
        boolean mayHaveResponse() {
            return switch (finding) {
                case REFUSED, SILENT -> false;
                case UNKNOWN -> true;
                case UNHEALTHY -> answer == PeekAnswer.MISSING;
                case HEALTHY -> answer != PeekAnswer.UNUSED_ON_HEALTHY;
            };
        }
    }

    /**
     * What the gate knows about one failed Reserve.
     *
     * @param isOverload the Reserve has failed as {@code overloaded}
     * @param isHeard a node has been heard since the Reserve began to fail
     * @param answer the result of {@link Step#ASK}, or null
     * @param addresses how many addresses may get calls
     * @param inquiries the results of {@link Step#LOOK} so far
     * @param hasWaited {@link Step#WAIT} is done
     */
    record Facts(
            boolean isOverload,
            boolean isHeard,
            PeekAnswer answer,
            int addresses,
            List<Inquiry> inquiries,
            boolean hasWaited) {
        boolean has(PeekAnswer wanted) {
            return answer == wanted || inquiries.stream().anyMatch(inquiry -> inquiry.answer() == wanted);
        }
    }

    /** The verdict, or what the gate has to do for one. */
    enum Step {
        /** Send a Peek to the node that was heard last. */
        ASK,
        /** Inquire at all addresses, unless that has begun, and wait until one more inquiry ends. */
        LOOK,
        /** Wait until the time limit of a send has passed since any node was heard. */
        WAIT,
        /** The request runs unprotected. */
        OPEN,
        /** The request does not run. */
        CLOSE
    }

    private GateVerdict() {}

    /** Returns the next step. The gate calls it again after each one, until it returns OPEN or CLOSE. */
    static Step decide(Facts facts) {
        List<Inquiry> inquiries = facts.inquiries();
        if (facts.has(PeekAnswer.IN_USE)) {
            return Step.CLOSE;
        }
        if (facts.has(PeekAnswer.UNUSED)) {
            return Step.OPEN;
        }
        boolean mayAsk = facts.isHeard() && facts.answer() == null;
        if (inquiries.isEmpty() && mayAsk) {
            return Step.ASK;
        }
        // The handshakes of a look would add to an overload. But a leader that cannot commit also refuses Reserves as
        // overloaded, because they pile up.
        if (facts.isOverload() && facts.answer() != PeekAnswer.UNUSED_ON_UNHEALTHY) {
            return Step.CLOSE;
        }
        if (inquiries.size() < facts.addresses()) {
            return Step.LOOK;
        }
        if (inquiries.stream().anyMatch(Inquiry::mayHaveResponse)) {
            return Step.CLOSE;
        }
        if (inquiries.stream().anyMatch(inquiry -> inquiry.finding().hasNode())) {
            return Step.OPEN;
        }
        // No new connection has reached a node. A proxy that drains, or is at its limit, still passes other calls.
        if (facts.isHeard()) {
            return mayAsk ? Step.ASK : Step.CLOSE;
        }
        boolean isDead = inquiries.stream().allMatch(inquiry -> inquiry.finding() == Finding.REFUSED);
        return isDead || facts.hasWaited() ? Step.OPEN : Step.WAIT;
    }
}
