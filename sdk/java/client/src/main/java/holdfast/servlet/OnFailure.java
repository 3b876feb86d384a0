package holdfast.servlet;

/** What happens to a key after a 5xx or a 408. */
public enum OnFailure {
    /** The retry runs at once as a possible duplicate, unless the policy holds the key. */
    POLICY,
    /** Such a status means that nothing was executed. */
    RELEASE,
    /** No retry runs before the lease has expired. */
    LAPSE
}
