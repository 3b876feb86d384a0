"""Follows how the application reads the part of a request's body that was not buffered."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal


class Upload:
    """The adapter calls `begin_read` and `end_read` around each read of the application."""

    def __init__(self, now: Callable[[], float], stall_limit: float) -> None:
        self.is_broken = False
        """A read has failed, and no later one has returned bytes."""
        self.on_progress: Callable[[], object] | None = None
        """Called when the application no longer waits for the body."""
        self._now = now
        self._stall_limit = stall_limit
        self._reading_since = math.inf

    def is_stalled(self) -> bool:
        return self.waited() > self._stall_limit

    def begin_read(self) -> None:
        self._reading_since = self._now()

    def waited(self) -> float:
        """Returns the seconds since the current read began."""
        return self._now() - self._reading_since

    def end_read(self, result: Literal["bytes", "nothing", "failure"]) -> None:
        self._reading_since = math.inf
        if result != "nothing":
            self.is_broken = result == "failure"
        if self.on_progress:
            self.on_progress()

    def ignore_stalls(self) -> None:
        """The response is being recorded. That needs the lease, even if a task of the application still reads."""
        self._stall_limit = math.inf
        self.end_read("nothing")
