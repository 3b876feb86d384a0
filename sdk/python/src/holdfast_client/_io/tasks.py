"""The runtime of `AsyncClient`: background work runs in asyncio tasks."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

from .._core.runtime import Bridge, Cancel, PerProcess, Reply, Send, Signal, Watch, Work, log
from . import clock
from .connections import Network, Pool, Route, send_failure
from .http1 import ProtocolError, ResponseParser, encode_request

T = TypeVar("T")

_MAX_TASKS = 65_536


class _LoopState:
    """Connections and tasks belong to one event loop. Test clients use one loop after the other."""

    def __init__(self, network: Network) -> None:
        self.pool = Pool[_Connection](network.max_connections)
        self.awaited: set[asyncio.Task[Any]] = set()
        self.upkeep: set[asyncio.Task[Any]] = set()


class TaskRuntime:
    """See `Runtime`. It needs no event loop before its first call."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._states = PerProcess(dict[asyncio.AbstractEventLoop, _LoopState])

    def now(self) -> float:
        return clock.now()

    async def send(self, send: Send) -> Reply:
        pool, route, deadline = self._state().pool, self._network.route(send.node), clock.now() + send.timeout
        connection, parser = pool.begin(send, route), ResponseParser()
        try:
            connection = connection or await _connect(
                route, min(send.timeout, self._network.connect_timeout), send.watch
            )
            return await connection.exchange(encode_request(send), parser, deadline, send.watch)
        except (OSError, UnicodeError, asyncio.TimeoutError) as error:
            if connection and isinstance(error, TimeoutError):
                pool.close_idle(route, deadline - send.timeout)
            raise send_failure(send, error, was_connected=connection is not None) from error
        finally:
            pool.end(send, route, connection, is_reusable=parser.is_reusable)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def signal(self) -> Signal:
        return _Signal()

    def spawn(self, work: Work, *, is_upkeep: bool = False) -> bool:
        state = self._state()
        tasks = state.upkeep if is_upkeep else state.awaited
        if len(tasks) >= _MAX_TASKS:
            return False
        _keep(tasks, asyncio.create_task(work())).add_done_callback(_log_failure)
        return True

    def later(self, delay: float, work: Work) -> Cancel:
        return asyncio.get_running_loop().call_later(delay, lambda: self.spawn(work, is_upkeep=True)).cancel

    async def settle(self, timeout: float) -> bool:
        tasks, deadline = self._state().awaited, clock.now() + timeout
        while (others := tasks - {asyncio.current_task()}) and clock.now() < deadline:
            await asyncio.wait(others, timeout=deadline - clock.now())
        return not others

    async def detach(self, work: Callable[[], Coroutine[Any, Any, T]], abandon: Callable[[T], object]) -> T:
        def on_done(task: asyncio.Task[T]) -> None:
            if not task.cancelled() and task.exception() is None:
                abandon(task.result())
            _log_failure(task)

        task = _keep(self._state().awaited, asyncio.create_task(work()))
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            task.add_done_callback(on_done)
            raise

    def bridge(self) -> Bridge:
        return _Bridge(asyncio.get_running_loop())

    async def close(self) -> None:
        state = self._state()
        tasks = (state.upkeep | state.awaited) - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        state.pool.close()
        # The sockets are closed in the next iteration of the loop.
        await asyncio.sleep(0)

    def _state(self) -> _LoopState:
        states, loop = self._states.get(), asyncio.get_running_loop()
        if loop not in states:
            for closed in [other for other in list(states) if other.is_closed()]:
                states.pop(closed, None)
            states[loop] = _LoopState(self._network)
        return states[loop]


class _Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self._transport: asyncio.Transport
        self._pending: tuple[ResponseParser, asyncio.Future[Reply]] | None = None
        self._failure: Exception | None = None

    async def exchange(
        self, request: memoryview, parser: ResponseParser, deadline: float, watch: Watch[Any] | None
    ) -> Reply:
        if self._failure:
            raise self._failure
        loop = asyncio.get_running_loop()
        reply: asyncio.Future[Reply] = loop.create_future()

        def next_timer() -> asyncio.TimerHandle:
            if watch and watch.check_at < deadline:
                return loop.call_later(watch.check_at - clock.now(), check, watch)
            return loop.call_later(deadline - clock.now(), self._fail, TimeoutError())

        def check(watch: Watch[Any]) -> None:
            nonlocal timer
            if not reply.done() and watch.gives_up(clock.now()):
                self.close()
            else:
                timer = next_timer()

        self._pending, timer = (parser, reply), next_timer()
        try:
            self._transport.write(request)
            return await reply
        finally:
            self._pending = None
            timer.cancel()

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


async def _connect(route: Route, timeout: float, watch: Watch[Any] | None) -> _Connection:
    if not watch:
        return await _open(route, timeout)

    def discard(task: asyncio.Task[_Connection]) -> None:
        if not task.cancelled() and not task.exception():
            task.result().close()

    opening = asyncio.create_task(_open(route, timeout))
    try:
        while True:
            await asyncio.wait([opening], timeout=watch.check_at - clock.now())
            if opening.done():
                return opening.result()
            if watch.gives_up(clock.now()):
                raise ConnectionAbortedError
    except BaseException:
        opening.cancel()
        opening.add_done_callback(discard)
        raise


async def _open(route: Route, timeout: float) -> _Connection:
    host, port, context, name = route
    connecting = asyncio.get_running_loop().create_connection(
        _Connection, host, port, ssl=context, server_hostname=name
    )
    return (await asyncio.wait_for(connecting, timeout))[1]


class _Bridge:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread = threading.get_ident()

    def call_from_thread(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if threading.get_ident() == self._thread:
            raise RuntimeError("this call would block the event loop: await acheckpoint, or use AsyncSaga")
        return asyncio.run_coroutine_threadsafe(work(), self._loop).result()

    async def call_from_task(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return await work()


class _Signal:
    """Any thread may set it: the event loops that share a client also share the windows of its nodes."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: dict[asyncio.Future[None], int] = {}

    def set(self) -> None:
        self._is_set = True
        for waiter, thread in list(self._waiters.items()):
            # The loop may have been closed.
            with contextlib.suppress(RuntimeError):
                if thread == threading.get_ident():
                    _wake(waiter)
                else:
                    waiter.get_loop().call_soon_threadsafe(_wake, waiter)

    async def wait(self, timeout: float) -> bool:
        if self._is_set:
            return True
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters[waiter], timer = threading.get_ident(), loop.call_later(timeout, _wake, waiter)
        try:
            if not self._is_set:
                await waiter
            return self._is_set
        finally:
            timer.cancel()
            del self._waiters[waiter]


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


def _keep(tasks: set[asyncio.Task[Any]], task: asyncio.Task[T]) -> asyncio.Task[T]:
    # An event loop has only weak references to its tasks.
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()):
        log.error("background work failed", exc_info=error)
