"""The body of an ASGI request: buffered, then given to the application."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from .._core.runtime import log
from . import problems
from .asgi_response import Message
from .engine import Admitted, Arrival
from .protected import ProtectedRequest
from .request_body import RequestBody

type Receive = Callable[[], Awaitable[Message]]

# Starlette's `is_disconnected` cancels its read at once. A read that is cancelled after more seconds has timed out.
_POLL_LIMIT = 0.1


class _Reader:
    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._wake = asyncio.get_running_loop().create_future()
        self._next: asyncio.Future[Message] | None = None
        self._buffered: RequestBody | None = None

    def close(self) -> None:
        if self._next:
            self._next.cancel()
            self._next.add_done_callback(lambda done: done.cancelled() or done.exception())

    async def _fill(self, request: RequestBody) -> None:
        self._buffered = request
        while request.wants_more():
            pending = self._ask()
            # A body usually arrives with its head, and needs no timer.
            await asyncio.sleep(0)
            if not pending.done():
                await asyncio.wait(
                    [pending, self._wake], timeout=request.time_left(), return_when=asyncio.FIRST_COMPLETED
                )
            if not pending.done():
                if not request.body:
                    log.info("no request body arrived: if middleware reads it, mount that behind this one")
                return request.stop_waiting()
            message = pending.result()
            if message["type"] == "http.request":
                self._next = None
                request.receive(message.get("body", b""), is_last=not message.get("more_body"))
            else:
                request.refusal = problems.REQUEST_UNREADABLE

    def _take_buffered(self) -> Message | None:
        request, self._buffered = self._buffered, None
        return request and {"type": "http.request", "body": bytes(request.body), "more_body": not request.is_whole}

    def _ask(self) -> asyncio.Future[Message]:
        if self._next is None:
            self._next = asyncio.ensure_future(self._receive())
        return self._next


class ReadAhead(_Reader):
    """A body that has the key or is signed. `receive` returns it from its beginning, however `fill` has ended."""

    def __init__(self, arrival: Arrival, receive: Receive) -> None:
        super().__init__(receive)
        self._request = RequestBody(arrival.endpoint, arrival.head, on_evict=self._wake.cancel)

    async def fill(self) -> RequestBody:
        with contextlib.closing(self._request) as request:
            await self._fill(request)
            return request

    async def receive(self) -> Message:
        if message := self._take_buffered():
            return message
        if self._next is None:
            return await self._receive()
        message, self._next = await asyncio.shield(self._next), None
        return message


class Incoming(_Reader):
    """The body of a protected request, buffered for the comparison."""

    def __init__(self, admitted: Admitted, receive: Receive) -> None:
        super().__init__(receive)
        self.request = ProtectedRequest(admitted, on_evict=self._wake.cancel)
        self.shows_disconnect = asyncio.Event()
        """Until the response has begun, the application does not learn of a disconnect, and so does not stop."""
        self.has_shown_disconnect = False

    async def fill(self) -> None:
        await self._fill(self.request)
        if self.request.is_whole:
            self._ask()

    def is_caller_gone(self) -> bool:
        asked = self._next
        return bool(asked and asked.done() and not asked.exception() and asked.result()["type"] == "http.disconnect")

    async def receive(self) -> Message:
        if message := self._take_buffered():
            return message
        if not self.request.is_whole:
            return await self._receive_rest()
        await self.shows_disconnect.wait()
        message = await asyncio.shield(self._ask())
        self.has_shown_disconnect = message["type"] == "http.disconnect"
        return message

    async def read_rest(self, timeout: float) -> None:
        """Reads the body for its digest, in place of the application."""

        async def read() -> None:
            while not self.request.is_whole:
                await self._receive_rest()

        with contextlib.suppress(OSError):
            await asyncio.wait_for(read(), timeout)

    def close(self) -> None:
        self.request.close()
        super().close()

    async def _receive_rest(self) -> Message:
        upload, now = self.request.upload, asyncio.get_running_loop().time
        began = now()
        try:
            message = await self._receive()
        except BaseException as error:
            is_poll = isinstance(error, asyncio.CancelledError) and now() - began < _POLL_LIMIT
            upload.is_broken |= not is_poll
            raise
        upload.is_broken = message["type"] != "http.request"
        self.request.is_whole = not message.get("more_body")
        if not upload.is_broken:
            upload.receive(message.get("body", b""), is_last=self.request.is_whole)
        return message
