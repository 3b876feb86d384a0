"""The time limits of all sends of one event loop, on one timer of that loop.

An application may block its loop for seconds. Plain timers would then fail calls that could not be written, or whose
answers have arrived and could not be read, and the client would take a healthy node for an outage.
"""

import asyncio
import heapq
import itertools
import math
from dataclasses import dataclass
from typing import Any

from .._core.runtime import Watch
from . import clock

# While any limit runs, the timer fires at least this often. If it is late by more than `_BLOCK`, the loop was blocked.
_PERIOD, _BLOCK = 0.1, 0.25
# The shortest delay after which every kind of loop has polled its sockets.
_POLL = 0.001
# Checks in one iteration of the loop. Those of a long queue would otherwise keep it from reading answers.
_MAX_CHECKS = 256


@dataclass(slots=True)
class Limit:
    """`ends_at` is on a clock that stands still while the loop is blocked; `deadline` is not."""

    future: asyncio.Future[Any] | None
    ends_at: float
    deadline: float
    watch: Watch[Any] | None


class Timers:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._heap: list[tuple[float, int, Limit]] = []
        self._numbers = itertools.count()
        self._running = 0
        self._timer: asyncio.TimerHandle | None = None
        self._due = math.inf
        self._blocked = 0.0

    def blocked(self, now: float) -> float:
        """Returns the seconds for which the loop was blocked so far. Only differences have a meaning."""
        if now > self._due + _BLOCK:
            self._blocked, self._due = self._blocked + now - self._due, now
        return self._blocked

    def start(
        self, future: asyncio.Future[Any], now: float, timeout: float, deadline: float, watch: Watch[Any] | None
    ) -> Limit:
        """Until `stop`, fails the future with `TimeoutError`, or with `ConnectionAbortedError` if the send moves."""
        limit = Limit(future, now - self.blocked(now) + timeout, deadline, watch)
        self._running += 1
        if (due := self._push(limit)) < self._due:
            self._arm(due, now)
        return limit

    def stop(self, limit: Limit) -> None:
        limit.future = limit.watch = None
        self._running -= 1
        if not self._running:
            self._heap.clear()

    async def wait[T](
        self, future: asyncio.Future[T], timeout: float, deadline: float, watch: Watch[Any] | None = None
    ) -> T:
        limit = self.start(future, clock.now(), timeout, deadline, watch)
        try:
            return await future
        finally:
            self.stop(limit)

    def _push(self, limit: Limit) -> float:
        due = min(limit.ends_at + self._blocked, limit.deadline, limit.watch.check_at if limit.watch else math.inf)
        heapq.heappush(self._heap, (due, next(self._numbers), limit))
        return due

    def _arm(self, due: float, now: float) -> None:
        if self._timer:
            self._timer.cancel()
        delay = min(max(due - now, _POLL), _PERIOD)
        self._due, self._timer = now + delay, self.loop.call_later(delay, self._fire, now)

    def _fire(self, polled_at: float) -> None:
        """Ends only limits that were over when the timer was set: the loop has read its sockets since then."""
        heap, now, checks = self._heap, clock.now(), 0
        blocked = self.blocked(now)
        while heap and checks < _MAX_CHECKS and (heap[0][0] <= polled_at or not heap[0][2].future):
            limit = heapq.heappop(heap)[2]
            if not limit.future or limit.future.done():
                continue
            checks += 1
            if polled_at >= min(limit.ends_at + blocked, limit.deadline):
                limit.future.set_exception(TimeoutError())
            elif limit.watch and now >= limit.watch.check_at and limit.watch.gives_up(now):
                limit.future.set_exception(ConnectionAbortedError())
            else:
                self._push(limit)
        self._due, self._timer = math.inf, None
        if heap:
            self._arm(heap[0][0], now)
