"""Holds a response back until its outcome is recorded, unless it is a stream or too long.

Nothing is recorded before the body has ended: an application may do its work while it writes that.
"""

import hashlib
import sys
from dataclasses import dataclass
from typing import Literal

from .._core.runtime import Cancel
from ..model import Envelope, Headers
from .attempt import Attempt
from .envelopes import Unavailable, content_length, encode_outcome, header
from .memory import Share
from .rules import RECORDED, Ending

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

    A response is not the end of the work: timeout middleware answers while the handler runs. So the failure of an
    application that `is_running` is held back (`failing`) until `end`. If `interrupt` comes first, the failure is sent
    and the key is kept (`outlasted`) until `close`.

    A body that cannot be stored is `passing`: the caller gets it at once, and its outcome is recorded at its end.
    """

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._shared = attempt.endpoint.shared
        self._state: Literal["new", "buffering", "passing", "failing", "outlasted", "done"] = "new"
        self._status = 0
        self._ending: Ending = "lapses"
        self._unavailable: Unavailable = "streaming"
        self._headers: Headers = ()
        self._body = bytearray()
        self._share = Share()
        self._hash = hashlib.sha256()
        self._cancel_limit: Cancel | None = None
        self._is_stored = False
        self._has_raised = False
        self._has_whole_body = False
        self._is_running = False
        self._awaits_status = False
        """The response is one of gRPC-Web, and has its status at the end of its body."""
        self.idle_timeout: float | None = None
        """After this silence the adapter calls `interrupt`; `None` if the body has a known length."""
        self.awaits_commit = False
        """A transaction around the application is open. If it still is at the end of a stream, the key lapses."""

    @property
    def is_buffering(self) -> bool:
        """A response that is to be stored has begun, and nothing of it has been recorded or sent."""
        return self._state == "buffering"

    async def start(self, status: int, headers: Headers, *, is_running: bool = False) -> Opening | None:
        self.discard()
        # An error handler may have chosen another status for the exception.
        if status == 500 and (answer := await self.answer_not_now()):
            return answer
        self._status, self._headers, self._is_running = status, headers, is_running
        self._awaits_status = self._attempt.begin_response(status, headers)
        self._ending = self._attempt.ending(status)
        if not self._awaits_status and self._ending not in RECORDED:
            return await self._hold_or_leave()
        self._state, self._is_stored = "buffering", self._ending == "stored"
        if (header(headers, "content-type") or "").lower().startswith("text/event-stream"):
            return await self.interrupt()
        length = content_length(headers)
        if length is None:
            self.idle_timeout = self._shared.buffer_idle_timeout
        is_too_long = (length or 0) > self._attempt.endpoint.rules.max_response_bytes
        return self._pass_on("size-exceeded") if is_too_long else None

    async def write(self, chunk: bytes, *, is_last: bool) -> Opening | None:
        if self._state == "passing":
            if self._unavailable == "size-exceeded":
                self._hash.update(chunk)
            if is_last:
                await self._end_passing(is_whole=True)
        if self._state not in ("buffering", "failing"):
            return None
        self._body += chunk
        has_room = self._shared.responses.reserve(self._share, len(chunk), self._shared.runtime.now())
        fits = has_room and len(self._body) <= self._attempt.endpoint.rules.max_response_bytes
        if self._state == "failing":
            self._has_whole_body = is_last
            return None if fits or is_last else await self.interrupt()
        if not is_last:
            return None if fits else self._pass_on("size-exceeded")
        if self._awaits_status:
            self._attempt.judge_call(self._headers, bytes(self._body) if fits else None)
        # The application may have chosen a disposition while it wrote the body.
        self._ending = self._attempt.ending(self._status)
        if self._ending not in RECORDED:
            self._has_whole_body = True
            return await self._hold_or_leave()
        if fits and not self._attempt.is_partial:
            return await self._record(None, None)
        return await self._record("size-exceeded", hashlib.sha256(self._body).hexdigest())

    async def interrupt(self) -> Opening | None:
        """The body is a stream, which may never end, so its caller waits no longer."""
        if self._state == "failing":
            self._state = "outlasted"
            headers = self._attempt.mark_unrecorded(self._status, self._headers, is_released=False)
            return Opening(Envelope(self._status, self._take_body(), headers), self._has_whole_body)
        return self._pass_on("streaming") if self._state == "buffering" else None

    async def end(self, *, is_caller_gone: bool = False) -> Opening | None:
        """The application has ended. A body that has not is broken off."""
        if self._state == "passing" and is_caller_gone and not self._has_raised and self._is_download():
            await self._end_passing(is_whole=False)
        if self._state in ("buffering", "passing"):
            self._attempt.break_off()
        if self._state == "passing":
            await self._end_passing(is_whole=False)
        return await self._leave_unrecorded() if self._state in ("buffering", "failing") else None

    async def answer_not_now(self) -> Opening | None:
        """Answers for an application that has raised `NotNow` before its response began."""
        if self._state != "new" or (error := self._attempt.not_now) is None:
            return None
        self._state = "done"
        return Opening(await self._attempt.answer_not_now(error), is_complete=True, is_replay=True)

    def discard(self) -> None:
        """Forgets a response of which nothing has been recorded or sent."""
        self._state, self._body, self.idle_timeout = "new", bytearray(), None
        self._is_stored = self._has_raised = self._has_whole_body = False

    def note_exception(self) -> None:
        """The application has raised an exception that it did not handle. It is the current one."""
        self._has_raised = True
        if self._state in ("new", "failing", "outlasted"):
            self._attempt.note_exception(sys.exc_info()[1])
        self._report_late_failure()

    async def close(self, *, is_caller_gone: bool = True) -> None:
        """Records or gives up what is left, when the application has ended or the caller is gone."""
        try:
            if self._state == "new":
                self._state = "done"
                await self._attempt.die()
            await self.end(is_caller_gone=is_caller_gone)
            if self._state == "outlasted":
                self._state = "done"
                cause = self._attempt.cause(self._status, is_outlasted=True)
                await self._attempt.give_up_key(self._attempt.ending(self._status), cause)
            self._report_late_failure()
        finally:
            self._shared.responses.free(self._share)

    def _report_late_failure(self) -> None:
        """Reports once, and after the verdict of the response."""
        if self._has_raised and self._is_stored and self._state == "done":
            self._is_stored = False
            self._attempt.report_late_failure()

    def _is_download(self) -> bool:
        """An application that declares the length of a long body has done its work before."""
        return self._unavailable == "size-exceeded" and content_length(self._headers) is not None

    async def _hold_or_leave(self) -> Opening | None:
        if self._is_running and self._attempt.has_failed(self._status):
            self._state, self._is_stored, self.idle_timeout = "failing", False, RETURN_TIMEOUT
            return None
        return await self._leave_unrecorded()

    async def _leave_unrecorded(self) -> Opening:
        self._state, self._is_stored = "done", False
        headers = await self._attempt.leave_unrecorded(self._status, self._headers)
        return Opening(Envelope(self._status, self._take_body(), headers), self._has_whole_body)

    async def _record(self, unavailable: Unavailable | None, sha256: str | None) -> Opening:
        self._state, body = "done", self._take_body()
        if unavailable:
            stored = encode_outcome(self._status, unavailable, sha256)
        elif self._attempt.has_error_page and self._status >= 500:
            stored = self._attempt.encode_failure()
        else:
            stored = self._attempt.encode(Envelope(self._status, body, self._headers))
        result = await self._attempt.record(self._ending, stored, self._headers, unavailable)
        if isinstance(result, Envelope):
            return Opening(result, is_complete=True, is_replay=True)
        return Opening(Envelope(self._status, body, result), is_complete=True)

    def _pass_on(self, unavailable: Unavailable) -> Opening:
        self._state, self._unavailable, body = "passing", unavailable, self._take_body()
        self._shared.responses.free(self._share)
        self._hash.update(body)
        if self._is_download():
            # The request was executed, even if its caller reads for longer than the lease is extended.
            self._cancel_limit = self._shared.runtime.later(
                self._attempt.work_time_left(), lambda: self._end_passing(is_whole=False)
            )
        return Opening(
            Envelope(self._status, body, self._attempt.mark_passing(self._ending, self._headers, unavailable))
        )

    async def _end_passing(self, *, is_whole: bool) -> None:
        if self._state != "passing":
            return
        if self._cancel_limit:
            self._cancel_limit()
        if self.awaits_commit:
            self._attempt.break_off()
        self._state, ending = "done", self._attempt.ending(self._status)
        if ending in RECORDED:
            sha256 = self._hash.hexdigest() if is_whole and self._unavailable == "size-exceeded" else None
            outcome = encode_outcome(self._status, self._unavailable, sha256)
            await self._attempt.record(ending, outcome, (), self._unavailable)
        else:
            await self._leave_unrecorded()

    def _take_body(self) -> bytes:
        body, self._body = bytes(self._body), bytearray()
        return body
