package holdfast.servlet;

/** What happens to a key after a 5xx or a 408. */
public enum OnFailure {
    /** The failure is stored, unless the work is repeatable or the policy says otherwise. */
    POLICY,
    /** Such a status means that nothing was executed. The severity {@code critical}, or {@code hold}, overrules it. */
    RELEASE,
    /** No retry runs before the lease has expired. */
    LAPSE
}
