"""Values that the store takes and returns. Durations are seconds, points in time are Unix milliseconds."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from ._redaction import redacted
from ._typed_json import as_plain

type Headers = Sequence[tuple[str, str]]
"""Header lines in order. One character of a value is one byte (ISO 8859-1)."""

# Not a `type` statement, whose values `get_args` would not return.
KeyState = Literal["absent", "held", "lapsed", "outcome_unknown", "released", "completed"]
"""`held` means in progress. A key that a policy holds is `outcome_unknown`."""
type Disposition = Literal["stored", "released", "lapses"]
"""What happens to a key after its execution."""
type Reason = Literal[
    "executed",
    "replayed",
    "unrecorded",
    "replay_unavailable",
    "in_progress",
    "outcome_unknown",
    "in_doubt",
    "superseded",
    "limited",
    "store_failed",
    "not_now",
    "handler_failed",
    "mismatch",
    "expired",
    "invalid",
]
"""Why `consume` made its decision."""

_JSON = (("content-type", "application/json"),)


def compact_json(value: object, convert: Callable[[Any], object] | None = None) -> bytes:
    """Encodes a value as UTF-8 JSON without white space. Raises `TypeError` or `ValueError` if it is not JSON."""
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False, default=convert).encode()


@dataclass(frozen=True, slots=True)
class Request:
    """What a key is used for. The store computes its fingerprint. `partial`: the body is only the beginning."""

    method: str
    path: str
    headers: Headers = field(default=(), repr=False)
    body: bytes = field(default=b"", repr=False)
    partial: bool = False

    @classmethod
    def json(cls, value: object) -> Request:
        """Describes a job as a POST of JSON, which the store compares by its meaning."""
        return cls("POST", "/", _JSON, compact_json(value))


@dataclass(frozen=True, slots=True)
class Digest:
    """A fingerprint that the caller computed: 1 to 64 bytes."""

    value: bytes


@dataclass(frozen=True, slots=True)
class Envelope:
    """A response, as every retry gets it."""

    status: int
    body: bytes = b""
    headers: Headers = ()

    def __post_init__(self) -> None:
        # A mistake shows here, and not when the store is called after the effect.
        if isinstance(self.body, str) or isinstance(self.headers, Mapping):
            raise TypeError("an envelope takes its body as bytes, and its headers as a list of (name, value)")
        object.__setattr__(self, "headers", tuple((name, value) for name, value in self.headers))

    def __repr__(self) -> str:
        return f"Envelope(status={self.status!r}, body={self.body!r}, headers={redacted(self.headers)!r})"

    @classmethod
    def json(cls, status: int, value: object) -> Envelope:
        """Creates a response of type `application/json`. Decimals, UUIDs and times become strings, models objects."""
        return cls(status, compact_json(value, as_plain), _JSON)

    def parse_json(self) -> Any:
        """Returns the value of a JSON body."""
        return json.loads(self.body)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A named recovery point: up to 8 KiB for the next attempt."""

    name: str
    data: bytes = b""


class FencingToken(NamedTuple):
    """Grows with every grant of a key. Tokens compare in that order; `str` returns `<epoch>.<sequence>`."""

    epoch: int
    sequence: int

    @classmethod
    def parse(cls, text: str) -> FencingToken:
        """Reads the header `Holdfast-Fencing-Token`. Raises `ValueError`."""
        epoch, _, sequence = text.partition(".")
        if not all(part.isascii() and part.isdigit() and int(part) < 2**64 for part in (epoch, sequence)):
            raise ValueError(f"{text!r} is not a fencing token: expected <epoch>.<sequence>")
        return cls(int(epoch), int(sequence))

    def __str__(self) -> str:
        return f"{self.epoch}.{self.sequence}"


@dataclass(frozen=True, slots=True)
class Replay:
    """The request was executed before: return the stored response."""

    envelope: Envelope
    completed_at_unix_ms: int
    expires_at_unix_ms: int
    fencing: FencingToken


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The key was used for another request."""


@dataclass(frozen=True, slots=True)
class OtherCaller(Mismatch):
    """The key belongs to other credentials or another host name. Only middleware gets this outcome.

    Attributes:
        advice: For the log of the service, and never for its caller: what differs, and how to mend that.
        digest_fields: If there are any, the store cannot tell yet, and asks for one digest of these fields.
    """

    advice: str = field(default="", compare=False)
    digest_fields: tuple[str, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class InProgress:
    """Another attempt is running."""

    retry_after: float


@dataclass(frozen=True, slots=True)
class OutcomeUnknown:
    """An attempt has ended without an outcome, so the key is held: reconcile, then claim it."""

    attempt: int
    checkpoint: Checkpoint | None


@dataclass(frozen=True, slots=True)
class InDoubt:
    """A failed region may have granted the key."""

    retry_after: float


@dataclass(frozen=True, slots=True)
class Superseded:
    """The key is of a later epoch than `epoch`, which this region knows: retry in another region."""

    epoch: int


@dataclass(frozen=True, slots=True)
class Expired:
    """The key is older than the retention."""


@dataclass(frozen=True, slots=True)
class Limited:
    """A limit refuses new grants. It allows `quota` keys in `window` seconds, if it counts keys."""

    limit: str
    retry_after: float
    quota: int | None = None
    window: int | None = None


# Not a `type` statement, which `isinstance` would refuse.
NotGranted = Mismatch | InProgress | OutcomeUnknown | InDoubt | Superseded | Expired | Limited
"""The outcomes of `reserve` without a grant or a response."""


@dataclass(frozen=True, slots=True)
class NotClaimable:
    """The key is in a state that `claim` does not take."""

    state: KeyState


@dataclass(frozen=True, slots=True)
class Completed:
    """A completion is recorded. `late`: another response was recorded first, and retries get that one."""

    recorded: Literal["answer", "repeated", "late"]
    expires_at_unix_ms: int


@dataclass(frozen=True, slots=True)
class ReplayUnavailable:
    """The key was executed earlier, and its response is not stored, for example because it was too large."""

    status: int
    withheld: str | None = None
    """`erased` or `policy`, if that is why the store does not have it."""


@dataclass(frozen=True, slots=True)
class Result:
    """What `run` returns. `status` has the meaning of the header `Idempotency-Status`.

    `unrecorded`: the effect was executed, and the store did not confirm its result. `error` is the store's failure.
    """

    envelope: Envelope
    status: Literal["executed", "replayed", "released", "unknown", "unrecorded"]
    error: Exception | None = None


@dataclass(frozen=True, slots=True)
class Decision:
    """What `consume` returns: what to do with a message.

    Attributes:
        delay: With `later`: the seconds until the next delivery, at least 1.
        envelope: With `acknowledge`: the response, unless it is not stored.
        error: What `run` would have raised or reported.
    """

    action: Literal["acknowledge", "later", "dead_letter"]
    reason: Reason
    delay: float = 0.0
    envelope: Envelope | None = None
    error: Exception | None = None


@dataclass(frozen=True, slots=True)
class HistoryEvent:
    """An event in the history of a key."""

    at_unix_ms: int
    kind: str
    fencing: FencingToken
    detail: str


@dataclass(frozen=True, slots=True)
class Record:
    """What the store has of a key."""

    key: str
    state: KeyState
    endpoint: str
    fingerprint: bytes
    fencing: FencingToken | None
    attempt: int
    checkpoint: Checkpoint | None
    envelope: Envelope | None
    completed_at_unix_ms: int | None
    expires_at_unix_ms: int | None
    history: Sequence[HistoryEvent]


@dataclass(frozen=True, slots=True)
class KeySummary:
    """A key in a list, or after a change."""

    key: str
    state: KeyState
    endpoint: str
    fencing: FencingToken | None
    attempt: int
    changed_at_unix_ms: int
    checkpoint_name: str | None
    expires_at_unix_ms: int | None


@dataclass(frozen=True, slots=True)
class Changes:
    """Changes of a tenant's keys, each at least once. Pass `position` to the next `watch`."""

    events: Sequence[KeySummary]
    position: str


@dataclass(frozen=True, slots=True)
class Conflict:
    """A key was executed twice. `ran` has the responses of the execution that lost, `answer` what retries get."""

    id: str
    tenant: str
    key: str
    endpoint: str
    found_at_unix_ms: int
    fencing: FencingToken | None
    ran: Sequence[Envelope]
    answer: Envelope | None
    worker: str | None


@dataclass(frozen=True, slots=True)
class Contract:
    """The store's policy for an endpoint. `policy` is `None` for the defaults, `statuses` for the default ones."""

    policy: str | None
    revision: int
    severity: Literal["critical", "high", "medium", "low"]
    stage: Literal["off", "observe", "optional", "required", "strict"]
    consistency: str
    fail: Literal["open", "closed"]
    on_lapse: Literal["regrant", "hold"]
    lease: float
    retention: float
    statuses: frozenset[int] | None
    headers: frozenset[str]
    max_body_bytes: int
    fingerprint_headers: frozenset[str]
    path_prefixes: tuple[str, ...] = ()
    """If method and path of a request begin with one of these, their policy may hold the key."""
    client_header: str = ""
    """The request header that names the client and its version, in lower case. Empty: `User-Agent`."""
    hold_by_default: bool = False
    """`on_lapse` is `hold` only because nothing else was chosen, so `repeatable` applies."""


@dataclass(frozen=True, slots=True)
class Recovery:
    """What `recover` did with a key. `skipped`: it could not be claimed, for example because a retry has it."""

    key: str
    status: Literal["completed", "suspended", "skipped", "failed"]
    envelope: Envelope | None = None
    error: Exception | None = None


@dataclass(frozen=True, slots=True)
class Compensation:
    """What `compensate` did with a conflict. `skipped`: another worker has it."""

    conflict: Conflict
    status: Literal["compensated", "not_needed", "skipped", "failed"]
    error: Exception | None = None
