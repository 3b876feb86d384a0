"""Connections on an event loop: how they are opened, and single requests on them."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any, cast

from .._core.runtime import Reply, Send
from . import clock
from .connections import Route, failure_of_all, keep_alive
from .http1 import ProtocolError, ResponseParser, encode_request
from .resolver import Addresses, Resolver
from .timers import Timers


async def connect[P: asyncio.Protocol](
    timers: Timers, resolver: Resolver, route: Route, make: Callable[[], P], timeout: float, send: Send
) -> P:
    """Raises `OSError` or `UnicodeError`, also if the watch gives the send up."""

    def discard(task: asyncio.Task[tuple[asyncio.Transport, Any]]) -> None:
        if not task.cancelled() and not task.exception():
            task.result()[0].abort()

    async def open_transport() -> tuple[asyncio.Transport, P]:
        connected = await _connect_socket(loop, await resolver.resolve(route.host, route.port), until)
        return await loop.create_connection(make, sock=connected, ssl=route.context, server_hostname=route.server_name)

    loop, until = timers.loop, clock.now() + min(timeout, send.timeout)
    ended: asyncio.Future[None] = loop.create_future()
    opening = loop.create_task(open_transport())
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


async def _connect_socket(loop: asyncio.AbstractEventLoop, addresses: Addresses, until: float) -> socket.socket:
    """Tries the next address when one has failed or used its share of the time: a silent one would use all of it.

    Earlier attempts go on: after a pause of the event loop, an address that has answered would look silent too.
    """
    attempts: list[asyncio.Task[socket.socket]] = []
    connected = None
    try:
        while True:
            untried = len(addresses) - len(attempts)
            if untried:
                attempts.append(loop.create_task(_connect_address(loop, addresses[len(attempts)])))
            if not (pending := [attempt for attempt in attempts if not attempt.done()]):
                raise failure_of_all([cast(OSError, attempt.exception()) for attempt in attempts])
            share = max(until - clock.now(), 0.0) / untried if untried > 1 else None
            await asyncio.wait(pending, timeout=share, return_when=asyncio.FIRST_COMPLETED)
            if connected := next((each for each in attempts if each.done() and not each.exception()), None):
                return connected.result()
    finally:
        for attempt in attempts:
            if attempt is not connected:
                attempt.cancel()
                attempt.add_done_callback(lambda done: done.cancelled() or done.exception() or done.result().close())


async def _connect_address(loop: asyncio.AbstractEventLoop, entry: tuple[int, int, int, str, Any]) -> socket.socket:
    family, kind, protocol, _, address = entry
    with contextlib.ExitStack() as on_failure:
        opened = on_failure.enter_context(socket.socket(family, kind, protocol))
        opened.setblocking(False)
        await loop.sock_connect(opened, address)
        on_failure.pop_all()
        return opened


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
