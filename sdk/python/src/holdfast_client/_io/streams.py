"""Connections on an event loop: how they are opened, and single requests on them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar, cast

from .._core.runtime import Reply, Send
from . import clock
from .connections import Route, keep_alive
from .http1 import ProtocolError, ResponseParser, encode_request
from .timers import Timers

P = TypeVar("P", bound=asyncio.Protocol)


async def connect(timers: Timers, route: Route, make: Callable[[], P], timeout: float, send: Send) -> P:
    """Raises `OSError` or `UnicodeError`, also if the watch gives the send up."""

    def discard(task: asyncio.Task[tuple[asyncio.Transport, Any]]) -> None:
        if not task.cancelled() and not task.exception():
            task.result()[0].abort()

    loop, (host, port, context, name) = timers.loop, route
    ended: asyncio.Future[None] = loop.create_future()
    opening = loop.create_task(loop.create_connection(make, host, port, ssl=context, server_hostname=name))
    opening.add_done_callback(lambda _: ended.done() or ended.set_result(None))
    try:
        await timers.wait(ended, min(timeout, send.timeout), send.deadline, send.watch)
        transport, protocol = opening.result()
    except BaseException:
        opening.cancel()
        opening.add_done_callback(discard)
        raise
    if not transport.is_closing() and (opened := transport.get_extra_info("socket")):
        keep_alive(opened)
    return protocol


class Connection(asyncio.Protocol):
    """It carries one request at a time."""

    def __init__(self) -> None:
        self.opened_at = clock.now()
        self._transport: asyncio.Transport
        self._pending: tuple[ResponseParser, asyncio.Future[Reply]] | None = None
        self._failure: Exception | None = None

    async def exchange(self, timers: Timers, send: Send, parser: ResponseParser, timeout: float) -> Reply:
        if self._failure:
            raise self._failure
        reply: asyncio.Future[Reply] = timers.loop.create_future()
        self._pending = parser, reply
        try:
            self._transport.write(encode_request(send))
            return await timers.wait(reply, timeout, send.deadline, send.watch)
        finally:
            self._pending = None

    def is_ready(self) -> bool:
        return self._failure is None and not self._transport.is_closing()

    def close(self) -> None:
        self._fail(ConnectionAbortedError())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self._pending is None or self._pending[1].done():
            return self._fail(ProtocolError("the node sent bytes without a request"))
        try:
            if reply := self._pending[0].feed(data):
                self._pending[1].set_result(reply)
        except ProtocolError as error:
            self._fail(error)

    def connection_lost(self, exc: Exception | None) -> None:
        # Set first, so that nothing aborts the transport, which has ended.
        self._failure = self._failure or (exc if isinstance(exc, OSError) else ProtocolError("there is no response"))
        if exc is None and self._pending:
            self.data_received(b"")
        self._fail(self._failure)

    def _fail(self, error: Exception) -> None:
        if self._pending and not self._pending[1].done():
            self._pending[1].set_exception(error)
        if self._failure is None:
            self._failure = error
            self._transport.abort()
