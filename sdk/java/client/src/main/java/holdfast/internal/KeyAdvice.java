package holdfast.internal;

/** Endings of advice that changes the identity of keys. Without them, following the advice can repeat an effect. */
public final class KeyAdvice {
    private static final String SAFE_ORDER = ": follow docs/guides/keys.md#change-the-identity-of-keys";

    public static final String CHANGES_KEYS =
            "changes the keys, so the retry of an earlier operation runs again, without a flag" + SAFE_ORDER;
    public static final String CHANGES_FINGERPRINTS =
            "changes the fingerprints, so the retry of an earlier operation is refused, and must not get a new key"
                    + SAFE_ORDER;
    public static final String REPEATS_CALL =
            "Under another key, the retry of an unfinished operation repeats the call" + SAFE_ORDER;

    private KeyAdvice() {}
}
