package holdfast.servlet;

/** Whether the application has failed to read its request's body. Any thread may ask. */
final class BodyProgress {
    private volatile boolean isBroken;

    void markBroken() {
        isBroken = true;
    }

    /**
     * Whether a response answers a broken body, and so says nothing about the whole request. A filter in front that
     * limits the size also throws from the stream, but its 413 is the same for every retry.
     */
    boolean spoils(int status) {
        return isBroken && status != 413;
    }
}
