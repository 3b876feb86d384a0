"""The runtime of `AsyncClient`: background work runs in asyncio tasks."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import httpx

from .._core.runtime import Bridge, Cancel, PerProcess, Reply, Send, Signal, Work, log
from . import clock
from .connections import LIMITS, Network, Pool, ReplyReader, send_failure

T = TypeVar("T")

_MAX_TASKS = 65_536


class _LoopState:
    """Connections and tasks belong to one event loop. Test clients use one loop after the other."""

    def __init__(self, network: Network) -> None:
        self.pool = Pool(network, lambda tls: httpx.AsyncHTTPTransport(verify=tls, limits=LIMITS))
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
        pool, deadline = self._state().pool, clock.now() + send.timeout
        request = self._network.request(send, deadline)
        taken, reply = pool.take(send), None
        try:
            response = await taken[2].handle_async_request(request)
            reader = ReplyReader(response, deadline)
            async for chunk in response.aiter_raw():
                reader.add(chunk)
            reply = reader.reply()
            return reply
        except (httpx.TransportError, OSError) as error:
            raise send_failure(send, error) from error
        finally:
            if surplus := pool.give_back(taken, is_reusable=reply is not None):
                await surplus.aclose()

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
        for connection in state.pool.close():
            await connection.aclose()

    def _state(self) -> _LoopState:
        states, loop = self._states.get(), asyncio.get_running_loop()
        if loop not in states:
            for closed in [other for other in list(states) if other.is_closed()]:
                states.pop(closed, None)
            states[loop] = _LoopState(self._network)
        return states[loop]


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
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout: float) -> bool:
        if not self._event.is_set():
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._event.wait(), timeout)
        return self._event.is_set()


def _keep(tasks: set[asyncio.Task[Any]], task: asyncio.Task[T]) -> asyncio.Task[T]:
    # An event loop has only weak references to its tasks.
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()):
        log.error("background work failed", exc_info=error)
