"""Middleware for ASGI applications on asyncio, such as FastAPI and Starlette."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, MutableMapping
from typing import TYPE_CHECKING, Any, TypeAlias

from ._base import STOP_TIMEOUT, store_of
from ._core.runtime import Cancel, Runtime, log
from ._http import problems
from ._http.admission import Head
from ._http.attempt import Attempt
from ._http.blocking import escape_path, escape_target
from ._http.engine import Admitted, Engine
from ._http.envelopes import Marks
from ._http.options import Options
from ._http.protected import ProtectedRequest
from ._http.recorder import Opening, Recorder
from ._http.request_count import RequestCount, is_bodiless
from ._http.shadow import Shadow
from .async_client import AsyncClient
from .execution import EXECUTION, STEP, bound
from .model import Envelope, Headers

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["IdempotencyMiddleware", "Scope"]

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]

_START, _BODY = "http.response.start", "http.response.body"
# With these, parts of a response would pass by unrecorded.
_HIDDEN_EXTENSIONS = ("http.response.pathsend", "http.response.zerocopysend", "http.response.trailers")


class IdempotencyMiddleware:
    """Executes a request with an idempotency key once, and replays its response to every retry.

    Args:
        app: The application.
        client: The client of the store.
        tenant: The tenant, or a function that returns that of the authenticated caller. Default: that of the client.
        endpoint: The name of the endpoint, or a function that returns it. Default: method and path.
    """

    def __init__(
        self,
        app: App,
        client: AsyncClient,
        *,
        tenant: str | Callable[[Scope], str | None] | None = None,
        endpoint: str | Callable[[Scope], str] | None = None,
        **options: Unpack[Options],
    ) -> None:
        if not isinstance(client, AsyncClient):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"ASGI middleware needs an AsyncClient, and got {type(client).__name__}")
        self.app = app
        self._runtime = store_of(client).runtime
        self._engine = Engine(store_of(client), client.tenant if tenant is None else tenant, endpoint, options)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            return await self.app(scope, lambda: self._settle_at_shutdown(receive), send)
        if scope["type"] != "http" or self._engine.ignores(scope["method"]):
            return await self.app(scope, receive, send)
        head = _head(scope)
        admitted = await self._engine.classify(scope, head)
        if admitted is None:
            return await self.app(scope, receive, send)
        if isinstance(admitted, RequestCount):
            return await self.app(scope, _watched(scope, head, receive, admitted.receive), send)
        if isinstance(admitted, Envelope):
            return await _open(send, Opening(admitted, is_complete=True))
        if admitted.endpoint.rules.stage == "observe":
            return await self._observe(admitted, scope, receive, send)
        # In a task of its own, because some servers cancel the task of a caller that hangs up.
        await self._runtime.detach(lambda: self._protect(admitted, scope, receive, send), lambda _: None)

    async def settle(self, timeout: float = STOP_TIMEOUT) -> bool:
        """Waits for executions in flight and their reports. The shutdown of the lifespan calls it."""
        return await self._engine.shared.settle(timeout)

    async def _settle_at_shutdown(self, receive: Receive) -> Message:
        message = await receive()
        if message["type"] == "lifespan.shutdown":
            await self.settle()
        return message

    async def _protect(self, admitted: Admitted, scope: Scope, receive: Receive, send: Send) -> None:
        with contextlib.closing(_Incoming(admitted, receive)) as incoming:
            await incoming.fill()
            decision = await incoming.request.reserve(incoming.is_caller_gone)
            if isinstance(decision, Envelope):
                await _open(send, Opening(decision, is_complete=True))
            elif isinstance(decision, Marks):

                async def send_marked(message: Message) -> None:
                    if message["type"] == _START:
                        message = {**message, "headers": _encode(decision.apply(_decode(message), "unprotected"))}
                    await send(message)

                incoming.shows_disconnect.set()
                await self.app(scope, incoming.receive, send_marked)
            elif decision:
                await self._execute(decision, scope, incoming, send)

    async def _execute(self, attempt: Attempt, scope: Scope, incoming: _Incoming, send: Send) -> None:
        outgoing = _Outgoing(attempt, self._runtime, send, incoming.shows_disconnect)
        try:
            if extensions := scope.get("extensions"):
                scope["extensions"] = {name: extensions[name] for name in extensions if name not in _HIDDEN_EXTENSIONS}
            with bound(EXECUTION, attempt.execution), bound(STEP, None):
                await self.app(scope, incoming.receive, outgoing.send)
        finally:
            await outgoing.close()

    async def _observe(self, admitted: Admitted, scope: Scope, receive: Receive, send: Send) -> None:
        shadow = Shadow(admitted)

        async def send_observed(message: Message) -> None:
            if message["type"] == _START:
                shadow.finish(message["status"])
            await send(message)

        try:
            await self.app(scope, _watched(scope, admitted.head, receive, shadow.receive), send_observed)
        finally:
            shadow.finish(None)


class _Incoming:
    """The body of a protected request: buffered for the comparison, then given to the application."""

    def __init__(self, admitted: Admitted, receive: Receive) -> None:
        self._receive = receive
        self._wake = asyncio.get_running_loop().create_future()
        self._next: asyncio.Future[Message] | None = None
        self._is_delivered = False
        self.request = ProtectedRequest(admitted, on_evict=self._wake.cancel)
        self.shows_disconnect = asyncio.Event()
        """Until the response has begun, the application does not learn of a disconnect, and so does not stop."""

    async def fill(self) -> None:
        request = self.request
        while request.wants_more():
            pending = self._ask()
            await asyncio.wait([pending, self._wake], timeout=request.time_left(), return_when=asyncio.FIRST_COMPLETED)
            if not pending.done():
                if not request.body:
                    log.info("no request body arrived: if middleware reads it, mount that behind this one")
                return request.stop_waiting()
            message, self._next = pending.result(), None
            if message["type"] == "http.request":
                request.receive(message.get("body", b""), is_last=not message.get("more_body"))
            else:
                request.refusal = problems.REQUEST_UNREADABLE
        if request.is_whole:
            self._ask()

    def is_caller_gone(self) -> bool:
        pending = self._next
        return bool(pending and pending.done() and not pending.exception() and _is_disconnect(pending.result()))

    async def receive(self) -> Message:
        if not self._is_delivered:
            self._is_delivered = True
            return {"type": "http.request", "body": bytes(self.request.body), "more_body": not self.request.is_whole}
        if not self.request.is_whole:
            message = await self._receive()
            self.request.is_whole = not message.get("more_body")
            return message
        await self.shows_disconnect.wait()
        return await asyncio.shield(self._ask())

    def close(self) -> None:
        self.request.close()
        if self._next and not self._next.cancel() and not self._next.cancelled():
            self._next.exception()

    def _ask(self) -> asyncio.Future[Message]:
        if self._next is None:
            self._next = asyncio.ensure_future(self._receive())
        return self._next


class _Outgoing:
    """The response of an execution, on its way through the recorder."""

    def __init__(self, attempt: Attempt, runtime: Runtime, send: Send, opened: asyncio.Event) -> None:
        self._attempt = attempt
        self._recorder = Recorder(attempt)
        self._runtime = runtime
        self._send = send
        self._opened = opened
        self._is_complete = False
        self._lock = asyncio.Lock()
        self._cancel_timer: Cancel = lambda: None

    async def send(self, message: Message) -> None:
        if message["type"] not in (_START, _BODY):
            return await self._send(message)
        self._cancel_timer()
        async with self._lock:
            if message["type"] == _START:
                # Starlette answers an exception with 500 while it handles that exception.
                self._attempt.has_raised = message["status"] == 500 and sys.exc_info()[1] is not None
                await self._open(await self._recorder.start(message["status"], _decode(message)))
            else:
                passes = self._opened.is_set() and not self._is_complete
                await self._open(
                    await self._recorder.write(message.get("body", b""), is_last=not message.get("more_body"))
                )
                if passes:
                    await self._send(message)
        if not self._opened.is_set() and self._recorder.idle_timeout is not None:
            self._cancel_timer = self._runtime.later(self._recorder.idle_timeout, self._interrupt)

    async def close(self) -> None:
        self._cancel_timer()
        try:
            await self._interrupt()
        finally:
            await self._recorder.close()

    async def _interrupt(self) -> None:
        async with self._lock:
            await self._open(await self._recorder.interrupt())

    async def _open(self, opening: Opening | None) -> None:
        if opening:
            self._is_complete = opening.is_complete
            self._opened.set()
            # A server may report a caller that is gone. The application's work after its response still runs.
            with contextlib.suppress(OSError):
                await _open(self._send, opening)


async def _open(send: Send, opening: Opening) -> None:
    response = opening.response
    await send({"type": _START, "status": response.status, "headers": _encode(response.headers)})
    if response.body or opening.is_complete:
        await send({"type": _BODY, "body": response.body, "more_body": not opening.is_complete})


def _watched(scope: Scope, head: Head, receive: Receive, on_data: Callable[[bytes, bool], object]) -> Receive:
    """Shows `on_data` each chunk that the application reads, and whether it is the last one."""
    if is_bodiless(head.headers, is_http1=scope.get("http_version", "1.1").startswith("1")):
        on_data(b"", True)

    async def receive_watched() -> Message:
        message = await receive()
        if message["type"] == "http.request":
            on_data(message.get("body", b""), not message.get("more_body"))
        return message

    return receive_watched


def _head(scope: Scope) -> Head:
    raw, query = scope.get("raw_path"), scope.get("query_string")
    path = escape_target(raw.partition(b"?")[0]) if raw else escape_path(scope["path"].encode())
    return Head(scope["method"], f"{path}?{escape_target(query)}" if query else path, _decode(scope))


def _is_disconnect(message: Message) -> bool:
    return message["type"] == "http.disconnect"


def _decode(message: Message) -> Headers:
    return [(name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in message.get("headers", ())]


def _encode(headers: Headers) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]
