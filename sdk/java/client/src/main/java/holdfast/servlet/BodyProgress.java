package holdfast.servlet;

/** Whether the application has failed to read its request's body. Any thread may ask. */
final class BodyProgress {
    private volatile boolean isBroken;

    void markBroken() {
        isBroken = true;
    }

    boolean isBroken() {
        return isBroken;
    }
}
