"""Holds a response back until its outcome is recorded, unless it is a stream or too long."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Literal

from .._core.runtime import Cancel
from ..model import Envelope, Headers
from .attempt import Attempt
from .envelopes import Unavailable, content_length, encode_outcome, encode_response, header
from .memory import Share


@dataclass(frozen=True, slots=True)
class Opening:
    """The head of the response with the bytes so far. `is_replay`: it replaces that of the application."""

    response: Envelope
    is_complete: bool = False
    is_replay: bool = False


class Recorder:
    """The adapter calls `start`, then `write` for each chunk, and always `close`.

    Exactly one call returns an `Opening`, which the adapter sends. It passes later chunks on after `write`, unless the
    opening was a replay.
    """

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._shared = attempt.endpoint.shared
        self._state: Literal["new", "buffering", "hashing", "done"] = "new"
        self._status = 0
        self._headers: Headers = ()
        self._body = bytearray()
        self._share = Share()
        self._hash = hashlib.sha256()
        self._cancel_limit: Cancel | None = None
        self.idle_timeout: float | None = None
        """After this silence the adapter calls `interrupt`; `None` if the body has a known length."""

    async def start(self, status: int, headers: Headers) -> Opening | None:
        self._status, self._headers, self._state = status, headers, "buffering"
        if self._attempt.disposition(status) != "stored":
            self._state = "done"
            return Opening(Envelope(status, b"", await self._attempt.leave_unrecorded(status, headers)))
        if (header(headers, "content-type") or "").lower().startswith("text/event-stream"):
            return await self.interrupt()
        length = content_length(headers)
        if length is None:
            self.idle_timeout = self._shared.buffer_idle_timeout
        return self._overflow() if (length or 0) > self._attempt.endpoint.rules.max_response_bytes else None

    async def write(self, chunk: bytes, *, is_last: bool) -> Opening | None:
        if self._state == "hashing":
            self._hash.update(chunk)
            if is_last:
                await self._end_overflow(self._hash.hexdigest())
        if self._state != "buffering":
            return None
        self._body += chunk
        has_room = self._shared.responses.reserve(self._share, len(chunk), self._shared.runtime.now())
        fits = has_room and len(self._body) <= self._attempt.endpoint.rules.max_response_bytes
        if not is_last:
            return None if fits else self._overflow()
        if fits and not self._attempt.is_partial:
            return await self._record(None, None, is_complete=True)
        return await self._record("size-exceeded", hashlib.sha256(self._body).hexdigest(), is_complete=True)

    async def interrupt(self) -> Opening | None:
        """The body is a stream, which may never end, or it broke off. Its status is recorded now."""
        return await self._record("streaming", None, is_complete=False) if self._state == "buffering" else None

    async def close(self) -> None:
        """Records or gives up what is left, when the application has ended or the caller is gone."""
        try:
            if self._state == "new":
                self._state = "done"
                self._attempt.die()
            await self.interrupt()
            await self._end_overflow(None)
        finally:
            self._shared.responses.free(self._share)

    async def _record(self, unavailable: Unavailable | None, sha256: str | None, *, is_complete: bool) -> Opening:
        self._state, body = "done", self._take_body()
        if unavailable:
            stored = encode_outcome(self._status, unavailable, sha256)
        else:
            stored = encode_response(Envelope(self._status, body, self._headers), self._attempt.endpoint.rules)
        result = await self._attempt.record(stored, self._headers, unavailable)
        if isinstance(result, Envelope):
            return Opening(result, is_complete=True, is_replay=True)
        return Opening(Envelope(self._status, body, result), is_complete)

    def _overflow(self) -> Opening:
        self._state, body = "hashing", self._take_body()
        self._hash.update(body)
        # The request was executed, even if its caller reads for longer than the lease is extended.
        self._cancel_limit = self._shared.runtime.later(
            self._attempt.work_time_left(), lambda: self._end_overflow(None)
        )
        headers = self._attempt.marks.apply(self._headers, "executed", None, "size-exceeded")
        return Opening(Envelope(self._status, body, headers))

    async def _end_overflow(self, sha256: str | None) -> None:
        if self._state == "hashing":
            self._state = "done"
            if self._cancel_limit:
                self._cancel_limit()
            await self._attempt.record(encode_outcome(self._status, "size-exceeded", sha256), (), "size-exceeded")

    def _take_body(self) -> bytes:
        body, self._body = bytes(self._body), bytearray()
        return body
