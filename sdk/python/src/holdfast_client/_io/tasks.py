"""The runtime of `AsyncClient`: background work runs in asyncio tasks."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from .._core.places import Places
from .._core.runtime import Bridge, Cancel, PerProcess, Reply, Send, Signal, Work, log
from . import clock
from .connections import Network
from .links import Links
from .timers import Timers

_MAX_TASKS = 65_536


class _LoopState:
    """Connections and tasks belong to one event loop. Test clients use one loop after the other."""

    def __init__(self, links: Links) -> None:
        self.links = links
        self.awaited: set[asyncio.Task[Any]] = set()
        self.upkeep: set[asyncio.Task[Any]] = set()


class TaskRuntime:
    """See `Runtime`. It needs no event loop before its first call."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._states = PerProcess(dict[asyncio.AbstractEventLoop, _LoopState])

    def now(self) -> float:
        return clock.now()

    def blocked(self) -> float:
        return self._state().links.timers.blocked(clock.now())

    def places(self, send: Send) -> Places:
        return self._state().links.places(send)

    async def send(self, send: Send) -> Reply:
        return await self._state().links.send(send)

    def drop_connections(self, node: str, opened_before: float) -> None:
        self._state().links.drop_connections(node, opened_before)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def signal(self) -> Signal:
        return _Signal(lambda: self._state().links.timers)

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

    async def detach[T](self, work: Callable[[], Coroutine[Any, Any, T]], abandon: Callable[[T], object]) -> T:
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
        state.links.close()
        # The sockets are closed in the next iteration of the loop.
        await asyncio.sleep(0)

    def _state(self) -> _LoopState:
        states, loop = self._states.get(), asyncio.get_running_loop()
        if loop not in states:
            for closed in [other for other in list(states) if other.is_closed()]:
                states.pop(closed, None)
            states[loop] = _LoopState(Links(self._network, Timers(loop), partial(self.spawn, is_upkeep=True)))
        return states[loop]


class _Bridge:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread = threading.get_ident()

    def call_from_thread[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if threading.get_ident() == self._thread:
            raise RuntimeError("this call would block the event loop: await acheckpoint, or use AsyncSaga")
        return asyncio.run_coroutine_threadsafe(work(), self._loop).result()

    async def call_from_task[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return await work()


class _Signal:
    """Any thread may set it: the event loops that share a client also share its background work."""

    def __init__(self, timers: Callable[[], Timers]) -> None:
        self._timers = timers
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
        timers = self._timers()
        waiter: asyncio.Future[None] = timers.loop.create_future()
        self._waiters[waiter] = threading.get_ident()
        try:
            if not self._is_set:
                await timers.wait(waiter, timeout, clock.now() + timeout)
        except TimeoutError:
            pass
        finally:
            del self._waiters[waiter]
        return self._is_set


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


def _keep[T](tasks: set[asyncio.Task[Any]], task: asyncio.Task[T]) -> asyncio.Task[T]:
    # An event loop has only weak references to its tasks.
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()):
        log.error("background work failed", exc_info=error)
