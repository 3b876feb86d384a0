"""Endings of advice that changes the identity of keys. Without them, following the advice can repeat an effect."""

_SAFE_ORDER = "follow docs/guides/keys.md#change-the-identity-of-keys"
CHANGES_KEYS = f"changes the keys, so the retry of an earlier operation runs again, without a flag: {_SAFE_ORDER}"
REPEATS_CALL = f"Under another key, the retry of an unfinished operation repeats the call: {_SAFE_ORDER}"
