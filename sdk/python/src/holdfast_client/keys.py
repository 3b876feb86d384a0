"""Idempotency keys: validation, tagged, scoped and child keys, keys from parts, and partitions.

A key is 1 to 255 visible ASCII characters. One that starts with `hf1.` is a tagged key,
`hf1.<home>.<mint epoch>.<uuid v7>`, or a scoped one, `hf1.@<digest of the scope>.<key>`.
Every implementation computes the same results from the same bytes.
"""

import hashlib
import re
import uuid
from dataclasses import dataclass

__all__ = [
    "InvalidKeyError",
    "KeyPart",
    "TaggedKey",
    "child_key",
    "key_from_parts",
    "parse_header_value",
    "parse_key",
    "partition",
    "quote_key",
    "scoped_key",
    "uuid_key",
]

type KeyPart = str | int | uuid.UUID

MAX_KEY_BYTES = 255
_TAG_PREFIX = "hf1."
_SCOPE = re.compile(r"\Ahf1\.@[0-9a-f]{32}\.(?=.)")
# What is left of a key behind its scope.
_MAX_INNER_BYTES = 217
_MAX_JOINED_BYTES = 200
_ESCAPED = re.compile(rb'[^\x21-\x7e]|[%:"\\]')
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_MAX_EPOCH = 2**64 - 1
_MAX_UNIX_MS = 2**48 - 1
_NOT_VISIBLE = re.compile(rb"[^\x21-\x7e]")
_CHILD = re.compile(r"child\.[0-9a-f]{64}")
_UUID_KEY = re.compile(r"[0-9a-f]{8}-6866-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")
_HOME = re.compile(r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?")
_EPOCH = re.compile(r"0|[1-9][0-9]*")
_UUID_V7 = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")
_QUOTED = re.compile(r'"((?:[^"\\]|\\["\\])*)"')
_MESSAGES = {
    "empty": "idempotency key is empty: send 1 to 255 visible ascii characters",
    "too_long": "idempotency key has {} bytes: send at most 255",
    "not_visible": "idempotency key has byte 0x{:02x} at {}: send visible ascii only (0x21 to 0x7e, no spaces)",
    "quoting": "idempotency key header is not a quoted string: close the quote, "
    'escape only \\" and \\\\, add nothing after',
    "tag_parts": "key starts with hf1. but is not hf1.<home>.<mint epoch>.<uuid v7>: "
    "mint it with the sdk, or use another prefix",
    "tag_home": "home of a tagged key is not 1 to 32 of a-z, 0-9 and inner hyphens: use the home's exact name",
    "tag_mint_epoch": "mint epoch of a tagged key is not a decimal u64 without sign and leading zeros: "
    "write 0 if it is unknown",
    "tag_uuid": "uuid of a tagged key is not a lower-case hyphenated uuid of version 7: mint a new key",
    "mint_time": "key time {} ms is over 281474976710655: check the clock that minted it",
    "part": "part {} of the key is missing or not valid: use unicode text that is not empty, an integer or a uuid",
    "scope": "the scope is empty or no text: pass a string that identifies the caller, such as str(user.id)",
}


class InvalidKeyError(ValueError):
    """A text is not an idempotency key. `reason` names the broken rule, such as `too_long`."""

    def __init__(self, reason: str, *values: int) -> None:
        super().__init__(reason, *values)
        self.reason = reason

    def __str__(self) -> str:
        return _MESSAGES[self.reason].format(*self.args[1:])


@dataclass(frozen=True, slots=True)
class TaggedKey:
    """The parts of a tagged key. `str` returns the key."""

    home: str
    mint_epoch: int
    uuid: uuid.UUID

    @classmethod
    def mint(cls, home: str, mint_epoch: int, unix_ms: int, random: bytes) -> TaggedKey:
        """Makes a key from the wall-clock time and 10 random bytes. `Client.mint_key` supplies both."""
        if not _HOME.fullmatch(home):
            raise InvalidKeyError("tag_home")
        if unix_ms > _MAX_UNIX_MS:
            raise InvalidKeyError("mint_time", unix_ms)
        raw = bytearray(unix_ms.to_bytes(6, "big") + random)
        raw[6] = raw[6] & 0x0F | 0x70
        raw[8] = raw[8] & 0x3F | 0x80
        return cls(home, mint_epoch, uuid.UUID(bytes=bytes(raw)))

    @property
    def unix_ms(self) -> int:
        """When the key was made, by its client's clock."""
        return self.uuid.int >> 80

    def __str__(self) -> str:
        return f"{_TAG_PREFIX}{self.home}.{self.mint_epoch}.{self.uuid}"


def parse_key(key: str) -> TaggedKey | None:
    """Validates a key. Returns its parts if it is tagged, and raises `InvalidKeyError` if it is no key.

    A scoped key has the parts of the key behind its scope.
    """
    _check_bytes(key)
    return _parse_tag(_SCOPE.sub("", key))


def key_from_parts(name: str, *values: KeyPart) -> str:
    """Returns the key of an operation, such as `refund:7`, from a name for its kind and the values that identify it.

    Raises `InvalidKeyError` if a part is missing or empty: all operations without it would share one key.
    """
    if not values:
        raise InvalidKeyError("part", 2)
    text = ":".join(_escape(part, number) for number, part in enumerate((name, *values), 1))
    return _digest(text) if len(text) > _MAX_JOINED_BYTES or text.startswith(_TAG_PREFIX) else text


def scoped_key(scope: str, key: str) -> str:
    """Returns the key under which the store has `key` of the caller `scope`. Raises `InvalidKeyError`."""
    if not _is_text(scope):
        raise InvalidKeyError("scope")
    parse_key(key)
    digits = hashlib.sha256(b"holdfast scope v1\0" + scope.encode()).hexdigest()[:32]
    return f"{_TAG_PREFIX}@{digits}.{_digest(key) if len(key) > _MAX_INNER_BYTES or _SCOPE.match(key) else key}"


def parse_header_value(value: bytes) -> str:
    """Returns the key in an `Idempotency-Key` header: an RFC 8941 string or bare text. Raises `InvalidKeyError`."""
    value = value.strip(b" \t")
    if len(value) > 2 * MAX_KEY_BYTES + 2:
        raise InvalidKeyError("too_long", len(value))
    try:
        key = value.decode()
    except UnicodeDecodeError as error:
        raise InvalidKeyError("not_visible", value[error.start], error.start) from None
    if key.startswith('"'):
        quoted = _QUOTED.fullmatch(key)
        if not quoted:
            raise InvalidKeyError("quoting")
        key = re.sub(r"\\(.)", r"\1", quoted[1])
    _check_bytes(key)
    # It refuses a scoped key: no caller may choose its scope.
    _parse_tag(key)
    return key


def quote_key(key: str) -> str:
    """Returns a key as an RFC 8941 string, for an `Idempotency-Key` header."""
    return '"' + key.replace("\\", "\\\\").replace('"', '\\"') + '"'


def child_key(parent: str, step: str) -> str:
    """Returns the key for one step of an operation: the same in every attempt, and different for each step."""
    parts = b"".join(len(part).to_bytes(4, "big") + part for part in (parent.encode(), step.encode()))
    digest = hashlib.sha256(b"holdfast child key v1\0" + parts).digest()
    tagged = parse_key(parent)
    if tagged is None or _SCOPE.match(parent):
        return f"child.{digest.hex()}"
    return str(TaggedKey.mint(tagged.home, 0, tagged.unix_ms, digest[:10]))


def is_child_key(key: str) -> bool:
    """Whether a valid key has a form that `child_key` returns."""
    tagged = parse_key(key)
    return tagged.mint_epoch == 0 if tagged else _CHILD.fullmatch(_SCOPE.sub("", key)) is not None


def uuid_key(key: str) -> str:
    """Returns a key as a UUID, always the same one, for a service that refuses longer keys or other forms."""
    digest = hashlib.sha256(b"holdfast uuid key v1\0" + key.encode()).digest()
    return str(uuid.UUID(bytes=digest[:4] + b"hf" + digest[6:16], version=4))


def is_uuid_key(key: str) -> bool:
    """Whether a key has the form that `uuid_key` returns, as one in 65,536 random UUIDs does."""
    return _UUID_KEY.fullmatch(key) is not None


def partition(tenant: str, key: str, partitions: int) -> int:
    """Returns the partition of a tenant's key. The mint epoch and the scope of a tagged key have no effect on it."""
    tagged = parse_key(key)
    text = key if tagged is None else f"{_TAG_PREFIX}{tagged.home}.{tagged.uuid}"
    return int.from_bytes(hashlib.sha256(f"{tenant}\0{text}".encode()).digest()[:8], "big") % partitions


def _check_bytes(key: str) -> None:
    raw = key.encode(errors="surrogatepass")
    if not raw:
        raise InvalidKeyError("empty")
    if len(raw) > MAX_KEY_BYTES:
        raise InvalidKeyError("too_long", len(raw))
    if found := _NOT_VISIBLE.search(raw):
        raise InvalidKeyError("not_visible", raw[found.start()], found.start())


def _parse_tag(key: str) -> TaggedKey | None:
    if not key.startswith(_TAG_PREFIX):
        return None
    if key.count(".") != 3:
        raise InvalidKeyError("tag_parts")
    _, home, epoch, identifier = key.split(".")
    if not _HOME.fullmatch(home):
        raise InvalidKeyError("tag_home")
    if not _EPOCH.fullmatch(epoch) or int(epoch) > _MAX_EPOCH:
        raise InvalidKeyError("tag_mint_epoch")
    if not _UUID_V7.fullmatch(identifier):
        raise InvalidKeyError("tag_uuid")
    return TaggedKey(home, int(epoch), uuid.UUID(identifier))


def _is_text(value: object) -> bool:
    return isinstance(value, str) and value != "" and not _SURROGATE.search(value)


def _escape(part: object, number: int) -> str:
    if isinstance(part, uuid.UUID):
        return str(part)
    if isinstance(part, int) and not isinstance(part, bool):
        return str(int(part))
    if not (isinstance(part, str) and _is_text(part)):
        raise InvalidKeyError("part", number)
    return _ESCAPED.sub(lambda found: b"%%%02X" % found[0][0], part.encode()).decode()


def _digest(text: str) -> str:
    return f"digest.{hashlib.sha256(text.encode()).hexdigest()}"
