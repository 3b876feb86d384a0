"""Holds a response back until its outcome is recorded, unless it is a stream or too long.

No success is recorded before its body has ended: an application may do its work while it writes that.
"""

import hashlib
import sys
from dataclasses import dataclass
from typing import Literal

from .._core.runtime import Cancel
from .._core.wire import Unavailable
from ..model import Envelope, Headers
from .attempt import Attempt, Response
from .envelopes import content_length, header
from .memory import Share

# Seconds in which an application returns after its response, unless it has work left.
RETURN_TIMEOUT = 0.1


@dataclass(slots=True)
class Opening:
    """The head of the response with the bytes so far. `is_replay`: it replaces that of the application."""

    response: Envelope
    is_complete: bool = False
    is_replay: bool = False


class Recorder:
    """The adapter calls `start`, then `write` for each chunk, and always `close`.

    Exactly one call returns an `Opening`, which the adapter sends. It passes later chunks on after `write`, unless the
    opening was a replay.

    A response is not the end of the work: timeout middleware answers while the handler runs. So the error of an
    application that `is_running` is held back (`waiting`) until `end`. If `interrupt` comes first, the error is sent,
    and the store is told that the work may continue.

    A success that cannot be stored is `passing`: the caller gets it at once, and its outcome is recorded at its end.
    """

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._shared = attempt.endpoint.shared
        self._state: Literal["new", "buffering", "passing", "waiting", "done"] = "new"
        self._status = 0
        self._unavailable: Unavailable = "streaming"
        self._headers: Headers = ()
        self._body = bytearray()
        self._share = Share()
        self._hash = hashlib.sha256()
        self._cancel_limit: Cancel | None = None
        self._has_raised = False
        self._has_responded = False
        """The application has begun a response that was not made from an exception."""
        self._fits = True
        self.awaits_return = False
        """The response is an error, and may not be that of the handler."""
        self.idle_timeout: float | None = None
        """After this silence the adapter calls `interrupt`; `None` if the body has a known length."""
        self.awaits_commit = False
        """A transaction around the application is open. If it still is at the end of a stream, the key lapses."""

    @property
    def is_buffering(self) -> bool:
        """A response has begun, and nothing of it has been recorded or sent."""
        return self._state == "buffering"

    async def start(self, status: int, headers: Headers, *, is_running: bool = False) -> Opening | None:
        self.discard()
        # An error handler may have chosen another status for the exception.
        if status == 500 and (answer := await self.answer_not_now()):
            return answer
        self._state, self._status, self._headers = "buffering", status, headers
        self._has_responded = not self._attempt.has_raised
        has_declared = self._attempt.execution.disposition in ("stored", "released")
        self.awaits_return = is_running and status >= 400 and not has_declared
        if (header(headers, "content-type") or "").lower().startswith("text/event-stream"):
            return await self.interrupt()
        length = content_length(headers)
        if length is None:
            self.idle_timeout = self._shared.buffer_idle_timeout
        is_too_long = (length or 0) > self._attempt.endpoint.rules.max_response_bytes
        return await self._pass_on("size-exceeded") if is_too_long else None

    async def write(self, chunk: bytes, *, is_last: bool) -> Opening | None:
        if self._state == "passing":
            if self._unavailable == "size-exceeded":
                self._hash.update(chunk)
            if is_last:
                await self._end_passing(is_whole=True)
        if self._state != "buffering":
            return None
        self._body += chunk
        has_room = self._shared.responses.reserve(self._share, len(chunk), self._shared.runtime.now())
        self._fits = has_room and len(self._body) <= self._attempt.endpoint.rules.max_response_bytes
        if not is_last:
            return None if self._fits else await self._pass_on("size-exceeded")
        if not self.awaits_return:
            return await self._record(is_running=False)
        self._state, self.idle_timeout = "waiting", RETURN_TIMEOUT
        return None

    async def interrupt(self) -> Opening | None:
        """The body is a stream, which may never end, or the application works on. So its caller waits no longer."""
        if self._state == "waiting":
            return await self._record(is_running=True)
        return await self._pass_on("streaming") if self._state == "buffering" else None

    async def end(self, *, is_caller_gone: bool = False) -> Opening | None:
        """The application has ended. A body that has not is broken off."""
        if self._state == "waiting":
            return await self._record(is_running=False)
        if self._state == "passing" and is_caller_gone and not self._has_raised and self._is_download():
            await self._end_passing(is_whole=False)
        if self._state in ("buffering", "passing"):
            self._attempt.break_off()
        if self._state == "passing":
            await self._end_passing(is_whole=False)
        return await self._end_before_body(None, is_running=False) if self._state == "buffering" else None

    async def answer_not_now(self) -> Opening | None:
        """Answers for an application that has raised `NotNow` before its response began."""
        if self._state != "new" or (error := self._attempt.not_now) is None:
            return None
        self._state = "done"
        return Opening(await self._attempt.answer_not_now(error), is_complete=True, is_replay=True)

    def discard(self) -> None:
        """Forgets a response of which nothing has been recorded or sent."""
        self._state, self._body, self.idle_timeout = "new", bytearray(), None
        self._has_raised = self._has_responded = self.awaits_return = False

    def note_exception(self) -> None:
        """The application has raised an exception that it did not handle. It is the current one."""
        self._has_raised = True
        if self._state == "new" or self.awaits_return:
            self._attempt.note_exception(sys.exception(), has_responded=self._state != "new")
        self._report_late_failure()

    async def close(self, *, is_caller_gone: bool = True) -> None:
        """Records or gives up what is left, when the application has ended or the caller is gone."""
        try:
            if self._state == "new":
                self._state = "done"
                await self._attempt.die()
            await self.end(is_caller_gone=is_caller_gone)
            await self._attempt.end_work()
            self._report_late_failure()
        finally:
            self._shared.responses.free(self._share)

    def _report_late_failure(self) -> None:
        """Reports once, and after the verdict of the response."""
        if self._has_raised and self._has_responded and self._attempt.is_stored:
            self._has_responded = False
            self._attempt.report_late_failure()

    def _is_download(self) -> bool:
        """An application that declares the length of a long body has done its work before."""
        return self._unavailable == "size-exceeded" and content_length(self._headers) is not None

    async def _record(self, *, is_running: bool) -> Opening:
        self._state, body = "done", self._take_body()
        if self._fits:
            response = Response(self._status, self._headers, body)
        else:
            response = Response(self._status, self._headers, b"", "size-exceeded", hashlib.sha256(body).hexdigest())
        return self._opening(await self._attempt.end(response, is_running=is_running), body, is_complete=True)

    async def _end_before_body(self, unavailable: Unavailable | None, *, is_running: bool) -> Opening:
        """The caller gets the head only after the store's decision, so that a retry finds the key that way."""
        self._state, body = "done", self._take_body()
        self._shared.responses.free(self._share)
        response = Response(self._status, self._headers, b"", unavailable)
        return self._opening(await self._attempt.end(response, is_running=is_running), body, is_complete=False)

    def _opening(self, result: Headers | Envelope, body: bytes, *, is_complete: bool) -> Opening:
        if isinstance(result, Envelope):
            return Opening(result, is_complete=True, is_replay=True)
        return Opening(Envelope(self._status, body, result), is_complete)

    async def _pass_on(self, unavailable: Unavailable) -> Opening:
        has_given_up = self._attempt.execution.disposition in ("released", "lapses")
        if has_given_up or not (200 <= self._status <= 299 or self.awaits_commit):
            return await self._end_before_body(unavailable, is_running=self.awaits_return)
        self._state, self._unavailable, body = "passing", unavailable, self._take_body()
        self._shared.responses.free(self._share)
        self._hash.update(body)
        if self._is_download():
            # The request was executed, even if its caller reads for longer than the lease is extended.
            self._cancel_limit = self._shared.runtime.later(
                self._attempt.work_time_left(), lambda: self._end_passing(is_whole=False)
            )
        headers = self._attempt.marks.apply(self._headers, "executed", None, unavailable)
        return Opening(Envelope(self._status, body, headers))

    async def _end_passing(self, *, is_whole: bool) -> None:
        if self._state != "passing":
            return
        if self._cancel_limit:
            self._cancel_limit()
        if self.awaits_commit:
            self._attempt.break_off()
        self._state = "done"
        sha256 = self._hash.hexdigest() if is_whole and self._unavailable == "size-exceeded" else None
        await self._attempt.end(Response(self._status, self._headers, b"", self._unavailable, sha256))

    def _take_body(self) -> bytes:
        body, self._body = bytes(self._body), bytearray()
        return body
