"""Encodes a response for the store and decodes it, and writes the headers that say what happened to its key."""

import re
import time
from dataclasses import dataclass
from typing import Literal

from .._core.ending import Ending
from .._core.wire import Unavailable
from ..model import Envelope, Headers
from .rules import HEADER_NAME, EffectiveRules, is_never_stored, is_withheld

type Status = Literal["executed", "replayed", "released", "unknown", "unrecorded", "unprotected"]

_UNAVAILABLE = "holdfast-replay-unavailable"
_SHA256 = "holdfast-body-sha256"
_WITHHELD = "holdfast-withheld"
REQUEST_SHA256 = "holdfast-request-sha256"
# In the envelope of a failure after which the work may have happened.
_UNKNOWN_MARK = ("holdfast-outcome", "unknown")
_UNKNOWN_HEADERS = (("idempotency-outcome", "unknown"), ("stripe-should-retry", "false"))
_LIMITER_HINT = "a 429 is final for its key unless it has Retry-After: let the rate limiter send that header"
_HEADER_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_GRPC_WEB = re.compile(r"application/grpc-web(-text)?\s*(?:[+;]|$)", re.IGNORECASE)
# A client of gRPC-Web cannot read a replay without them.
_GRPC_HEADERS = ("grpc-status", "grpc-message", "grpc-status-details-bin", "grpc-encoding")
MAX_LINES, MAX_LINES_BYTES, MAX_NAME_BYTES = 128, 32 * 1024, 256
"""The limits of a node for the headers of a request or an envelope."""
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


def is_grpc_web(headers: Headers) -> bool:
    return _GRPC_WEB.match(header(headers, "content-type") or "") is not None


def is_plain_success(response: Envelope) -> bool:
    """Whether the store needs nothing beside the envelope. Even a failure of gRPC-Web has the HTTP status 200."""
    return 200 <= response.status <= 299 and not is_grpc_web(response.headers)


def ending_of(response: Envelope, rules: EffectiveRules) -> Ending:
    """Returns the facts about a response, with what the program has stated in its rules."""
    stored: list[tuple[str, str]] = []
    others: list[tuple[str, str]] = []
    needed = _GRPC_HEADERS if is_grpc_web(response.headers) else ()
    for name, value in response.headers:
        name = name.lower()
        (stored if name in needed or rules.stores_header(name) else others).append((name, value))
    given = rules.given
    return Ending(
        response=Envelope(response.status, response.body, stored),
        other_headers=() if is_plain_success(response) else _readable(others),
        on_failure=given.on_failure,
        statuses=given.statuses,
        profile=None if given.profile == "default" else given.profile,
        retention=given.retention,
    )


def encode_outcome(status: int, reason: Unavailable, sha256: str | None) -> Envelope:
    return Envelope(status, b"", ((_UNAVAILABLE, reason), *([(_SHA256, sha256)] if sha256 else [])))


def with_headers(envelope: Envelope, added: Headers) -> Envelope:
    return Envelope(envelope.status, envelope.body, (*envelope.headers, *added)) if added else envelope


def as_unknown(headers: Headers) -> Headers:
    """Returns the headers of a stored failure, which tell its caller that a retry cannot help."""
    return [*(line for line in headers if line[0].lower() != "stripe-should-retry"), *_UNKNOWN_HEADERS]


def with_advice(headers: Headers, stored: Envelope) -> Headers:
    """Returns the headers of a replay, with what its caller has to know about a failure or a 429."""
    if _UNKNOWN_MARK in stored.headers:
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
            is_valid = all(_is_valid(name, value) for name, value in lines)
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


def _is_valid(name: str, value: str) -> bool:
    return bool(HEADER_NAME.fullmatch(name) and _HEADER_VALUE.fullmatch(value))


def _readable(lines: Headers) -> Headers:
    """Returns the lines that the store may read, as far as they fit into an envelope."""
    found, room = list[tuple[str, str]](), MAX_LINES_BYTES
    for name, value in lines:
        size = len(name) + len(value)
        if size <= room and len(name) <= MAX_NAME_BYTES and _is_valid(name, value) and not is_withheld(name):
            found.append((name, value))
            room -= size
    return found[:MAX_LINES]


def _rfc3339(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_ms // 1000))
