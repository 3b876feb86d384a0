package holdfast.servlet;

/** The conventions of the callers. */
public enum Profile {
    /** A reused key gets 409. */
    DEFAULT,
    /** A reused key gets 422. */
    IETF,
    /** A reused key gets 400, and a 5xx or an exception is stored. */
    STRIPE,
    /** OASIS Repeatable Requests. */
    OASIS
}
