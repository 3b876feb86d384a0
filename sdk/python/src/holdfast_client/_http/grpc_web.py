"""Reads the status of a gRPC-Web call, and what it corresponds to in HTTP. Even a failure has the HTTP status 200."""

import base64
import binascii
import re
from dataclasses import dataclass

from ..model import Headers
from .envelopes import header

# A client cannot read a replay without them.
STORED_HEADERS = ("grpc-status", "grpc-message", "grpc-status-details-bin", "grpc-encoding")

_TYPE = re.compile(r"application/grpc-web(-text)?\s*(?:[+;]|$)", re.IGNORECASE)
_CODES = {str(code): code for code in range(17)}
_UNKNOWN = 2
# The status that each code ends like.
HTTP_STATUSES = (200, 500, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 415, 500, 503, 500, 401)
# The field `domain` of an `ErrorInfo` in protobuf, with the value that Holdfast's refusals have.
_OWN_DOMAIN = b"\x12\x08holdfast"
# A frame begins with its flags and its length.
_PREFIX_BYTES, _TRAILERS, _COMPRESSED = 5, 0x80, 0x01


@dataclass(frozen=True, slots=True)
class CallStatus:
    """How a call has ended.

    Attributes:
        invites_retry: It has the equivalent of `Retry-After`. `RetryInfo` is none: handlers pass on that of a provider.
        may_have_run: It follows a message, or passes on a refusal of Holdfast from another service.
    """

    code: int
    invites_retry: bool = False
    may_have_run: bool = False


def has_type(headers: Headers) -> bool:
    return _TYPE.match(header(headers, "content-type") or "") is not None


def is_response(status: int, headers: Headers) -> bool:
    return status == 200 and has_type(headers)


def read_status(headers: Headers, body: bytes | None) -> CallStatus | None:
    """Reads the headers, or else the whole `body`. `None` for another kind of response, or one that cannot be read."""
    kind = _TYPE.match(header(headers, "content-type") or "")
    if kind is None:
        return None
    if header(headers, "grpc-status") is not None:
        return _status_of(headers, follows_message=False)
    if body is None or header(headers, "content-encoding") not in (None, "identity"):
        return None
    try:
        return _status_in(_from_text(body) if kind[1] else body)
    except binascii.Error:
        return None


def _from_text(text: bytes) -> bytes:
    """A server pads each part that it flushes, so padding may be anywhere."""
    return b"".join(base64.b64decode(part, validate=True) for part in re.split(rb"(?<==)(?!=)", text))


def _status_in(frames: bytes) -> CallStatus | None:
    at = 0
    while (end := at + _PREFIX_BYTES + int.from_bytes(frames[at + 1 : at + _PREFIX_BYTES], "big")) <= len(frames):
        if frames[at] & _TRAILERS:
            lines = (line.partition(":") for line in frames[at + _PREFIX_BYTES : end].decode("latin-1").split("\n"))
            trailers = [(name.strip(), value) for name, _, value in lines]
            return None if frames[at] & _COMPRESSED else _status_of(trailers, follows_message=at > 0)
        at = end
    # Clients treat a call without a status as failed.
    return CallStatus(_UNKNOWN)


def _status_of(fields: Headers, *, follows_message: bool) -> CallStatus:
    code, pushback, details = (
        (header(fields, name) or "").strip()
        for name in ("grpc-status", "grpc-retry-pushback-ms", "grpc-status-details-bin")
    )
    try:
        is_passed_on = _OWN_DOMAIN in base64.b64decode(f"{details}==")
    except ValueError:
        is_passed_on = False
    invites_retry = pushback.isascii() and pushback.isdigit()
    return CallStatus(_CODES.get(code, _UNKNOWN), invites_retry, follows_message or is_passed_on)
