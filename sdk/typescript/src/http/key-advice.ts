// Endings of advice that changes the identity of keys. Without them, following the advice can repeat an effect.

const SAFE_ORDER = "follow docs/guides/keys.md#change-the-identity-of-keys";
export const CHANGES_KEYS = `changes the keys, so the retry of an earlier operation runs again, without a flag: ${SAFE_ORDER}`;
export const REPEATS_CALL = `Under another key, the retry of an unfinished operation repeats the call: ${SAFE_ORDER}`;
