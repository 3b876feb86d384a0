"""Background work that runs once a second, for as long as there is any."""

import math
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from .caller import Caller
from .runtime import Runtime, Signal, Work

_PAUSE = 1.0
# A timer ends with its event loop. After this time, new work starts another.
_LOST_AFTER = 60.0


class Rounds:
    """It keeps no process alive, and `settle` does not wait for it."""

    def __init__(self, caller: Caller, has_work: Callable[[], bool], run: Work) -> None:
        self._caller = caller
        self._has_work = has_work
        self._run = run
        self._lock = threading.Lock()
        self._scheduled_at = -math.inf

    def wake(self) -> None:
        runtime = self._caller.runtime
        with self._lock:
            if not self._has_work() or runtime.now() < self._scheduled_at + _LOST_AFTER:
                return
            self._scheduled_at = runtime.now()
        runtime.later(_PAUSE, self._round)

    async def _round(self) -> None:
        if not self._caller.is_closed:
            await self._run()
            self._scheduled_at = -math.inf
            self.wake()


async def run_batch(runtime: Runtime, batch: Sequence[Callable[[], Awaitable[bool]]]) -> bool:
    """Runs all at once, and returns whether any has returned true."""
    results: list[bool] = []

    async def run(work: Callable[[], Awaitable[bool]], ended: Signal) -> None:
        try:
            results.append(await work())
        finally:
            ended.set()

    signals = [(work, runtime.signal()) for work in batch]
    started = [ended for work, ended in signals if runtime.spawn(partial(run, work, ended), is_upkeep=True)]
    for ended in started:
        await ended.wait(_LOST_AFTER)
    return any(results)
