"""Encodes a response for the store and decodes it, and writes the headers that say what happened to its key."""

import re
import time
from dataclasses import dataclass
from typing import Literal

from ..model import Envelope, Headers
from .rules import HEADER_NAME, EffectiveRules, is_never_stored

type Unavailable = Literal["size-exceeded", "streaming"]
type Status = Literal["executed", "replayed", "released", "unknown", "unrecorded", "unprotected"]

_UNAVAILABLE = "holdfast-replay-unavailable"
_SHA256 = "holdfast-body-sha256"
_WITHHELD = "holdfast-withheld"
REQUEST_SHA256 = "holdfast-request-sha256"
# In the envelope of a failure after which the work may have happened.
UNKNOWN_MARK = ("holdfast-outcome", "unknown")
_UNKNOWN_HEADERS = (("idempotency-outcome", "unknown"), ("stripe-should-retry", "false"))
_LIMITER_HINT = "a 429 is final for its key unless it has Retry-After: let the rate limiter send that header"
_HEADER_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_MARKS = frozenset(
    """idempotency-status idempotency-expires idempotent-replayed idempotency-replay-unavailable holdfast-epoch
    idempotency-outcome idempotency-hint repeatability-result""".split()
)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The request was executed, and only the status of its response is stored."""

    status: int
    reason: Unavailable
    sha256: str | None
    is_sealed: bool = False


def header(headers: Headers, name: str) -> str | None:
    """Returns the first value of a header; `name` is in lower case."""
    for other, value in headers:
        if other.lower() == name:
            return value
    return None


def content_length(headers: Headers) -> int | None:
    text = header(headers, "content-length") or ""
    return int(text) if text.isascii() and text.isdigit() and len(text) < 20 else None


def encode_response(response: Envelope, rules: EffectiveRules) -> Envelope:
    lines = ((name.lower(), value) for name, value in response.headers)
    return Envelope(response.status, response.body, tuple(line for line in lines if rules.stores_header(line[0])))


def encode_outcome(status: int, reason: Unavailable, sha256: str | None) -> Envelope:
    return Envelope(status, b"", ((_UNAVAILABLE, reason), *([(_SHA256, sha256)] if sha256 else [])))


def as_outcome(envelope: Envelope) -> Envelope:
    """Returns what is stored in place of an envelope that a node refuses."""
    outcome = encode_outcome(envelope.status, "size-exceeded", None)
    return with_headers(outcome, [UNKNOWN_MARK]) if is_unknown(envelope) else outcome


def is_unknown(envelope: Envelope) -> bool:
    return UNKNOWN_MARK in envelope.headers


def with_headers(envelope: Envelope, added: Headers) -> Envelope:
    return Envelope(envelope.status, envelope.body, (*envelope.headers, *added)) if added else envelope


def as_unknown(headers: Headers) -> Headers:
    """Returns the headers of a stored failure, which tell its caller that a retry cannot help."""
    return [*(line for line in headers if line[0].lower() != "stripe-should-retry"), *_UNKNOWN_HEADERS]


def with_advice(headers: Headers, stored: Envelope) -> Headers:
    """Returns the headers of a replay, with what its caller has to know about a failure or a 429."""
    if is_unknown(stored):
        return as_unknown(headers)
    return [*headers, ("idempotency-hint", _LIMITER_HINT)] if stored.status == 429 else headers


def decode_envelope(envelope: Envelope) -> Envelope | Outcome | None:
    """Drops headers that are never stored, since other clients may have stored them. `None`: not valid HTTP."""
    if not 100 <= envelope.status <= 999:
        return None
    match header(envelope.headers, _UNAVAILABLE):
        case None:
            lines = tuple(
                (name.lower(), value) for name, value in envelope.headers if not is_never_stored(name.lower())
            )
            is_valid = all(HEADER_NAME.fullmatch(name) and _HEADER_VALUE.fullmatch(value) for name, value in lines)
            return Envelope(envelope.status, envelope.body, lines) if is_valid else None
        case "size-exceeded" | "streaming" as reason:
            is_sealed = header(envelope.headers, _WITHHELD) == "sealed"
            return Outcome(envelope.status, reason, header(envelope.headers, _SHA256), is_sealed)
        case _:
            return None


def with_length(response: Envelope) -> Envelope:
    if response.status < 200 or response.status in (204, 304):
        return response
    return Envelope(response.status, response.body, (*response.headers, ("content-length", str(len(response.body)))))


@dataclass(slots=True)
class Marks:
    """The headers that are added to a response of the application. `key_line` is the key as it was sent."""

    rules: EffectiveRules
    key_line: str
    epoch: str | None

    def apply(
        self,
        headers: Headers,
        status: Status,
        expires_at_unix_ms: int | None = None,
        unavailable: Unavailable | None = None,
    ) -> Headers:
        """Returns `headers` with the marks, which replace those of the application."""
        marks: dict[str, str | None] = {"idempotency-status": status}
        if status != "unprotected":
            is_recorded = status in ("executed", "replayed") and expires_at_unix_ms is not None
            marks |= {
                self.rules.key_header: self.key_line,
                "idempotent-replayed": "true" if status == "replayed" else None,
                "idempotency-expires": None if expires_at_unix_ms is None else _rfc3339(expires_at_unix_ms),
                "holdfast-epoch": self.epoch,
                "idempotency-replay-unavailable": unavailable,
                "repeatability-result": "accepted" if is_recorded and self.rules.profile == "oasis" else None,
            }
        own = [line for line in headers if line[0].lower() not in _MARKS and line[0].lower() not in marks]
        return own + [(name, value) for name, value in marks.items() if value is not None]


def _rfc3339(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_ms // 1000))
