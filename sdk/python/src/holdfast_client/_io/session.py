"""One session in JSON: an upgraded connection with a call or an answer in each line. `links` decides when to use it."""

import asyncio
import itertools
import json
import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from .._core import wire
from .._core.load import NotTakenError
from .._core.places import Place, Places, Room, SessionEndedError
from .._core.runtime import Reply, Send
from ..errors import StoreError
from . import clock
from .connections import MAX_IDLE_TIME, Pool, send_failure
from .http1 import MAX_RESPONSE_BYTES, ProtocolError, encode_request
from .timers import Limit, Timers

_LINE = b'{"id":%d,"method":"%b","timeout_ms":%d,"body":%b}\n'
_MAX_TIMEOUT_MS = 2**32 - 1
# What asyncio buffers for a socket before it asks for a pause. A call with a longer body is large.
_BATCH_BYTES = 64 * 1024


class LineSplitter:
    """Splits received bytes into lines. It searches each byte once, so that a long line does not cost its square."""

    def __init__(self) -> None:
        self._rest = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """Returns the lines that these bytes end, without their line feeds. Raises `ProtocolError`."""
        lines = data.split(b"\n")
        if len(self._rest) + len(lines[0]) > MAX_RESPONSE_BYTES:
            raise ProtocolError(f"a line of the session has over {MAX_RESPONSE_BYTES} bytes")
        if self._rest and len(lines) > 1:
            lines[0], self._rest = bytes(self._rest + lines[0]), bytearray()
        self._rest += lines.pop()
        return lines


@dataclass(eq=False, slots=True)
class _Call:
    send: Send
    place: Place
    reply: asyncio.Future[Reply]
    limit: Limit | None = None
    """It runs while the call waits for the socket, and anew from when the call is written."""


class Session(asyncio.Protocol):
    """It calls `on_retired` when it takes no further call, and `on_silence` with the start of a send that timed out."""

    def __init__(
        self,
        timers: Timers,
        places: Places,
        bulkhead: Pool[Any] | None,
        on_retired: Callable[[], None],
        on_silence: Callable[[float], None],
    ) -> None:
        self.is_retired = self._is_closed = self._is_paused = False
        # While it opens, only its own time limit ends it.
        self.opened_at, self.received_at, self._active_at = math.inf, math.inf, clock.now()
        self._timers, self._places, self._on_retired, self._on_silence = timers, places, on_retired, on_silence
        self._bulkhead = bulkhead
        self._transport: asyncio.Transport
        self._room = Room(0, 0, self._exchange)
        self._opened: asyncio.Future[None] = timers.loop.create_future()
        self._lines = LineSplitter()
        self._read_line: Callable[[bytes], None] = self._read_status
        self._ids = itertools.count(1)
        # Those of this iteration of the loop.
        self._arrived: list[_Call] = []
        # Small calls, and large ones. A Reserve would time out behind a few large completions on a slow link.
        self._unwritten = OrderedDict[_Call, None](), OrderedDict[_Call, None]()
        # Also those whose callers have left, each with the end of its time limit.
        self._unanswered: dict[int, tuple[Place, asyncio.Future[Reply], float]] = {}
        self._callers = 0
        # When the first call since the last answer times out.
        self._silent_at = math.inf
        self._idle_timer: asyncio.TimerHandle | None = None

    async def upgrade(self, request: Send, timeout: float) -> bool:
        """Returns whether the node has agreed. Calls then get places in the session."""
        try:
            if not self.is_retired:
                self._transport.write(encode_request(request))
                await self._timers.wait(self._opened, timeout, math.inf)
        except TimeoutError:
            pass
        finally:
            if not self._room.limit:
                self.retire()
        return self._room.limit > 0

    def retire(self) -> None:
        """Takes no further call, and closes when its callers have left."""
        if not self.is_retired:
            self.is_retired = True
            if self._idle_timer:
                self._idle_timer.cancel()
            if not self._opened.done():
                self._opened.set_result(None)
            for call in itertools.chain(*self._unwritten):
                _fail(call.reply, SessionEndedError())
            self._on_retired()
        if not self._callers and not self._is_closed:
            self._is_closed = True
            self._transport.abort()

    def expire(self, now: float) -> None:
        """Retires it if a NAT may have forgotten it."""
        # Calls that have moved never time out, and would keep all places of a session that is lost.
        if now - self._active_at >= MAX_IDLE_TIME or (now >= self._silent_at and not self._callers):
            self.retire()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._active_at = clock.now()
        try:
            for line in self._lines.feed(data):
                self._read_line(line)
        except ProtocolError as error:
            self._end(str(error))
        except wire.MALFORMED:
            self._end("a line of the session is malformed")

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._timers.loop.call_soon(self._write)

    def eof_received(self) -> None:
        # The loop reports the loss an iteration later, and a call that is written meanwhile would be indefinite.
        self.retire()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closed = True
        self._end(str(exc or "the node has closed the session"))

    async def _exchange(self, send: Send, place: Place) -> Reply:
        if self.is_retired:
            raise SessionEndedError
        if self._bulkhead:
            self._bulkhead.admit(send)
        call = _Call(send, place, self._timers.loop.create_future())
        if not self._arrived:
            self._timers.loop.call_soon(self._write)
        self._arrived.append(call)
        queue = self._unwritten[len(send.body or b"") > _BATCH_BYTES]
        queue[call] = None
        self._callers += 1
        try:
            return await call.reply
        except OSError as error:
            if isinstance(error, TimeoutError):
                send.met_silent_session = self.received_at <= (send.sent_at + clock.now()) / 2
                if self.received_at <= send.sent_at:
                    self._on_silence(send.sent_at)
            if not place.is_in_session:
                message = f"the connection to {send.node} took no call within {send.timeout:.3g} s"
                raise NotTakenError("deadline-passed", message, True) from error
            raise send_failure(send, error, was_connected=True) from error
        finally:
            queue.pop(call, None)
            self._callers -= 1
            if self._bulkhead:
                self._bulkhead.dismiss(send)
            if call.limit:
                self._timers.stop(call.limit)
            if self.is_retired:
                self.retire()

    def _write(self) -> None:
        """Writes while the socket takes more.

        Nothing can be taken back from the transport's buffer. A call that timed out there would still be sent, and its
        resend would time out behind it, so a slow link would never recover.
        """
        while self._next_queue() and not (self._is_paused or self._transport.is_closing()):
            self._write_batch()
        if self._transport.is_closing():
            self.retire()
        arrived, self._arrived, now = self._arrived, [], clock.now()
        for call in arrived:
            if not call.limit and not call.reply.done():
                call.limit = self._timers.start(call.reply, now, call.send.timeout, call.send.deadline, call.send.watch)

    def _write_batch(self) -> None:
        """Writes calls together: a write costs more than the rest of a call."""
        lines, size = list[bytes](), 0
        now = self._active_at = clock.now()
        while size < _BATCH_BYTES and (queue := self._next_queue()):
            call, _ = queue.popitem(last=False)
            send = call.send
            if call.reply.done():
                continue
            if now >= send.deadline:
                message = "the event loop was blocked until the deadline of the call"
                call.reply.set_exception(StoreError("deadline-passed", message, True, 0.0))
                continue
            number, call.place.is_in_session = next(self._ids), True
            send.sent_at, send.timeout = now, min(send.timeout, send.deadline - now)
            if call.limit:
                self._timers.stop(call.limit)
            call.limit = self._timers.start(call.reply, now, send.timeout, send.deadline, send.watch)
            self._unanswered[number] = call.place, call.reply, now + send.timeout
            self._silent_at = min(self._silent_at, now + send.timeout)
            lines.append(_encode(number, send))
            size += len(lines[-1])
        if lines:
            self._transport.write(b"".join(lines))

    def _next_queue(self) -> OrderedDict[_Call, None]:
        small, large = self._unwritten
        return small or large

    def _read_status(self, line: bytes) -> None:
        if not line.startswith(b"HTTP/1.1 101"):
            raise ProtocolError("the upgrade is refused")
        self._read_line = self._read_header

    def _read_header(self, line: bytes) -> None:
        if not line.strip():
            self._read_line = self._read_limits

    def _read_limits(self, line: bytes) -> None:
        limits, self._read_line, self.received_at = json.loads(line), self._read_answer, self._active_at
        if not self._opened.done():
            self._room.new_limit, self._room.limit = _count(limits["max_new_calls"]), _count(limits["max_in_flight"])
            self.opened_at = self._active_at
            self._record_heard()
            self._opened.set_result(None)
            self._places.use_session(self._room)
            self._close_if_idle()

    def _read_answer(self, line: bytes) -> None:
        fields = json.loads(line.decode())
        number = fields.get("id")
        self._record_heard()
        if number in self._unanswered:
            reply = Reply(int(fields["status"]), dict(fields.get("headers", ())), b"", fields["body"])
            place, waiter, ends_at = self._unanswered.pop(number)
            # At its time limit the node fails a call itself. As an answer, that would keep the client on a node that
            # decides nothing, so the call times out like a single request.
            if reply.status < 500 or self._active_at < ends_at:
                self.received_at, self._silent_at = self._active_at, math.inf
                if not waiter.done():
                    waiter.set_result(reply)
                place.record_reply(reply, self.received_at)
            # A session keeps the credentials of its opening, and a proxy on the way may add other ones by now.
            if reply.status == 401:
                self.retire()
            self._places.leave(place)
        elif number is None and fields.get("closing"):
            self.retire()
        elif number is None and "max_new_calls" in fields and not self.is_retired:
            self._room.new_limit = _count(fields["max_new_calls"])
            self._places.use_session(self._room)

    def _record_heard(self) -> None:
        if self._places.node:
            self._places.node.heard_at = self._active_at

    def _close_if_idle(self) -> None:
        if (left := self._active_at + MAX_IDLE_TIME - clock.now()) > 0:
            self._idle_timer = self._timers.loop.call_later(left, self._close_if_idle)
        else:
            self.retire()

    def _end(self, reason: str) -> None:
        unanswered, self._unanswered = self._unanswered, {}
        for _, reply, _ in unanswered.values():
            _fail(reply, ProtocolError(reason))
        self.retire()


def _encode(number: int, send: Send) -> bytes:
    timeout_ms = math.ceil(min(send.timeout * 1000, _MAX_TIMEOUT_MS))
    if send.body is not None:
        return _LINE % (number, send.target.removeprefix("/v1/").encode(), timeout_ms, send.body)
    body = json.dumps(dict(zip(("tenant", "key"), send.key or (), strict=True)))
    return _LINE % (number, b"lookup", timeout_ms, body.encode())


def _count(value: Any) -> int:
    # With no place at all, no answer would ever raise the limit again.
    return max(int(value), 1)


def _fail(reply: asyncio.Future[Reply], error: Exception) -> None:
    if not reply.done():
        reply.set_exception(error)
