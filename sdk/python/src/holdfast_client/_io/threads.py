"""The runtime of `Client`: every method blocks, and background work runs in threads."""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

from .._core.places import Places
from .._core.runtime import Bridge, Cancel, PerProcess, Reply, Send, Signal, Work, log, run_blocking
from . import clock
from .connections import Network, Pool, send_failure
from .http1 import ResponseParser, encode_request
from .sockets import BlockingConnection

_MAX_THREADS = 2048


class ThreadRuntime:
    """See `Runtime`. It starts no thread and opens no connection before a call needs one."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._pool = PerProcess(lambda: Pool[BlockingConnection](network.max_connections, network.is_bulkhead))
        self._places = PerProcess(dict[str, Places])
        self._bulkhead = PerProcess(network.new_bulkhead)
        self._background = PerProcess(_Background)

    def now(self) -> float:
        return clock.now()

    def blocked(self) -> float:
        return 0.0

    def places(self, send: Send) -> Places:
        places, most = self._places.get(), self._network.max_places
        if send.node not in places:
            places.setdefault(send.node, Places(most, most_new=most, bulkhead=self._bulkhead.get()))
        return places[send.node]

    async def send(self, send: Send) -> Reply:
        pool, route, deadline = self._pool.get(), self._network.route(send.node), clock.now() + send.timeout
        connection, parser = pool.begin(send, route), ResponseParser()
        try:
            connection = connection or BlockingConnection(
                route, min(deadline, clock.now() + self._network.connect_timeout), send.watch
            )
            return connection.exchange(encode_request(send), parser, deadline, send.watch)
        except (OSError, UnicodeError) as error:
            if connection and isinstance(error, TimeoutError):
                pool.close_idle(route, deadline - send.timeout)
            raise send_failure(send, error, was_connected=connection is not None) from error
        finally:
            pool.end(send, route, connection, is_reusable=parser.is_reusable)

    def drop_connections(self, node: str, opened_before: float) -> None:
        self._pool.get().outdate(self._network.route(node), opened_before)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - this runtime blocks on purpose

    def signal(self) -> Signal:
        return _Signal()

    def spawn(self, work: Work, *, is_upkeep: bool = False) -> bool:
        return self._background.get().spawn(work, is_upkeep=is_upkeep)

    def later(self, delay: float, work: Work) -> Cancel:
        return self._background.get().later(delay, work)

    async def settle(self, timeout: float) -> bool:
        return self._background.get().settle(timeout)

    async def detach[T](self, work: Callable[[], Coroutine[Any, Any, T]], abandon: Callable[[T], object]) -> T:
        return await work()

    def bridge(self) -> Bridge:
        return _Bridge()

    def close(self) -> None:
        self._pool.get().close()


class _Bridge:
    def call_from_thread[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return run_blocking(work())

    async def call_from_task[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return await asyncio.to_thread(self.call_from_thread, work)


class _Signal:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(timeout)


class _Background:
    """The threads and timers of one process. One thread serves all timers, and ends when none is left."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._threads = 0
        self._awaited = 0
        self._timers: dict[object, tuple[float, Work]] = {}
        self._wakes_at: float | None = None

    def spawn(self, work: Work, *, is_upkeep: bool) -> bool:
        with self._changed:
            if self._threads >= _MAX_THREADS or not _start(lambda: self._run(work, is_upkeep)):
                return False
            self._threads += 1
            self._awaited += not is_upkeep
            return True

    def later(self, delay: float, work: Work) -> Cancel:
        name, due = object(), time.monotonic() + delay
        with self._changed:
            self._timers[name] = due, work
            if self._wakes_at is None:
                self._wakes_at = due if _start(self._serve_timers) else None
            elif due < self._wakes_at:
                self._changed.notify_all()

        def cancel() -> None:
            with self._changed:
                self._timers.pop(name, None)

        return cancel

    def settle(self, timeout: float) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: self._awaited == 0, timeout)

    def _run(self, work: Work, is_upkeep: bool) -> None:
        try:
            run_blocking(work())
        except Exception:
            log.exception("background work failed")
        finally:
            with self._changed:
                self._threads -= 1
                self._awaited -= not is_upkeep
                self._changed.notify_all()

    def _serve_timers(self) -> None:
        with self._changed:
            while self._timers:
                now = time.monotonic()
                for name, (due, work) in list(self._timers.items()):
                    if due <= now and self.spawn(work, is_upkeep=True):
                        del self._timers[name]
                wakes_at = self._wakes_at = min((due for due, _ in self._timers.values()), default=math.inf)
                # A timer that is still due found no room for its thread.
                self._changed.wait(min(wakes_at - now, 10.0) if wakes_at > now else 0.05)
            self._wakes_at = None


def _start(target: Callable[[], None]) -> bool:
    try:
        threading.Thread(target=target, name="holdfast", daemon=True).start()
    except RuntimeError:
        # The system has no more threads, or the interpreter is shutting down.
        return False
    return True
