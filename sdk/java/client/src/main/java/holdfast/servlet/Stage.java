package holdfast.servlet;

/** Which requests of an endpoint are protected. */
public enum Stage {
    /** None. */
    OFF,
    /** None, and what protection would have done is counted. */
    OBSERVE,
    /** Those with a key. */
    OPTIONAL,
    /** All: one without a key is refused. */
    REQUIRED,
    /** As {@link #REQUIRED}, and the endpoint never fails open. */
    STRICT
}
