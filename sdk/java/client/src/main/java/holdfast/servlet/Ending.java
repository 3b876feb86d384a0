package holdfast.servlet;

import holdfast.Disposition;

/** What the end of a request does to its key. */
enum Ending {
    STORED,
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

    /** The ending as a caller sees it: a key that has failed is free for the retry. */
    Disposition disposition() {
        return switch (this) {
            case STORED -> Disposition.STORED;
            case RELEASED, FAILED -> Disposition.RELEASED;
            case LAPSES -> Disposition.LAPSES;
        };
    }
}
