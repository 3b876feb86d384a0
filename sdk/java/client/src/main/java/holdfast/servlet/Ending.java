package holdfast.servlet;

import holdfast.Disposition;

/** What the end of a request does to its key. */
enum Ending {
    STORED,
    /** Stored, with a mark that tells every retry that the work may have happened. */
    STORED_FAILURE,
    /** Stored for the credentials that got it. Any others run. */
    REFUSED,
    RELEASED,
    /** The lease ends at once, and the next attempt is flagged or held. */
    FAILED,
    /** The lease runs out, since the work may continue. */
    LAPSES;

    static Ending of(Disposition chosen) {
        return switch (chosen) {
            case STORED -> STORED;
            case RELEASED -> RELEASED;
            case LAPSES -> LAPSES;
        };
    }

    /** Whether the store gets the response. */
    boolean keepsResponse() {
        return this == STORED || this == STORED_FAILURE || this == REFUSED;
    }
}
