"""Reads the status of a gRPC-Web call, and says what it means for the key. Even a failure has the HTTP status 200."""

from __future__ import annotations

import base64
import binascii
import re
from typing import Literal, TypeAlias

from ..model import Headers
from .envelopes import header
from .rules import Profile

Ending: TypeAlias = Literal["stored", "failed"]

# A client cannot read a replay without them.
STORED_HEADERS = ("grpc-status", "grpc-message", "grpc-status-details-bin", "grpc-encoding")

_TYPE = re.compile(r"application/grpc-web(-text)?\s*(?:[+;]|$)", re.IGNORECASE)
_STATUS_LINE = re.compile(rb"^[ \t]*grpc-status[ \t]*:(.*)", re.IGNORECASE | re.MULTILINE)
_CODES = {str(code): code for code in range(17)}
_UNKNOWN = 2
# OK, INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, FAILED_PRECONDITION, OUT_OF_RANGE
_OUTCOMES = (0, 3, 5, 6, 9, 11)
# PERMISSION_DENIED, UNIMPLEMENTED, UNAUTHENTICATED
_REFUSALS = (7, 12, 16)
# A frame begins with its flags and its length.
_PREFIX_BYTES, _TRAILERS, _COMPRESSED = 5, 0x80, 0x01


def ending(code: int, profile: Profile, *, regrants: bool) -> Ending:
    """No code releases the key: 0.7.0 stored every such response, so handlers may return any after an effect."""
    if code in _REFUSALS:
        # Under `hold` a failure needs a person, and any caller without credentials could cause one.
        return "failed" if regrants else "stored"
    return "stored" if code in _OUTCOMES or profile == "stripe" else "failed"


def has_type(headers: Headers) -> bool:
    return _TYPE.match(header(headers, "content-type") or "") is not None


def is_response(status: int, headers: Headers) -> bool:
    return status == 200 and has_type(headers)


def read_status(headers: Headers, body: bytes | None) -> int | None:
    """Reads the headers, or else the whole `body`. `None` for another kind of response, or one that cannot be read."""
    kind = _TYPE.match(header(headers, "content-type") or "")
    if kind is None:
        return None
    if (code := header(headers, "grpc-status")) is not None:
        return _CODES.get(code.strip(), _UNKNOWN)
    if body is None or header(headers, "content-encoding") not in (None, "identity"):
        return None
    try:
        return _status_in(_from_text(body) if kind[1] else body)
    except binascii.Error:
        return None


def _from_text(text: bytes) -> bytes:
    """A server pads each part that it flushes, so padding may be anywhere."""
    return b"".join(base64.b64decode(part, validate=True) for part in re.split(rb"(?<==)(?!=)", text))


def _status_in(frames: bytes) -> int | None:
    at = 0
    while (end := at + _PREFIX_BYTES + int.from_bytes(frames[at + 1 : at + _PREFIX_BYTES], "big")) <= len(frames):
        if frames[at] & _TRAILERS:
            line = _STATUS_LINE.search(frames[at + _PREFIX_BYTES : end])
            code = _CODES.get(line[1].strip().decode("latin-1"), _UNKNOWN) if line else _UNKNOWN
            return None if frames[at] & _COMPRESSED else code
        at = end
    # Clients treat a call without a status as failed.
    return _UNKNOWN
