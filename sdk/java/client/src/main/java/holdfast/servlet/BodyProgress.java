package holdfast.servlet;

import holdfast.internal.Deadline;
import java.time.Duration;

/** Whether the application waits for its request's body, and whether reading it has failed. Any thread may ask. */
final class BodyProgress {
    private volatile Deadline waitingSince;
    private volatile boolean isBroken;
    private volatile Runnable afterWait = () -> {};

    /** Replaces what runs at the end of each wait. It must not block. */
    void afterWait(Runnable action) {
        afterWait = action;
    }

    void beginWait() {
        if (waitingSince == null) {
            waitingSince = Deadline.now();
        }
    }

    void endWait() {
        waitingSince = null;
        afterWait.run();
    }

    void markBroken() {
        isBroken = true;
    }

    boolean isStalled(Duration limit) {
        Deadline since = waitingSince;
        return since != null && since.plus(limit).hasPassed();
    }

    /**
     * Whether a response answers a broken body, and so says nothing about the whole request. A filter in front that
     * limits the size also throws from the stream, but its 413 is the same for every retry.
     */
    boolean spoils(int status) {
        return isBroken && status != 413;
    }
}
