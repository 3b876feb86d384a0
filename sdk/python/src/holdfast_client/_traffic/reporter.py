"""Sends the counts of requests to the store, once a period. docs/reference/traffic.md has the rules.

No request waits for a report, and no failure of the store leaves this module.
"""

import math
import os
import threading
from collections.abc import Callable
from typing import Any

from .._core.caller import Call, Caller
from .._core.runtime import PerProcess, log
from ..errors import StoreError
from .counts import Counts

# A test compares the version with that of pyproject.toml.
_PROGRAM = "holdfast-python/0.11.0"
_MAX_REPORT_ENDPOINTS = 200
# Seconds for one report, and for all reports of a stop.
_SEND_LIMIT = 2.0
# A store that lacks the call fails every report, and is logged once in this time.
_LOG_PAUSE = 3600.0


class Reporters:
    """The reporters of a client. All its middleware with one period shares one, and a forked process has its own."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._by_period = PerProcess(dict[float, "Reporter"])

    def get(self, period: float) -> Reporter:
        return self._by_period.get().setdefault(period, Reporter(self._caller, period))

    async def stop(self) -> None:
        for reporter in list(self._by_period.get().values()):
            await reporter.stop()


class _Run:
    """The reports under one id: from a first request to a stop."""

    def __init__(self, period: float) -> None:
        self._head = {"reporter": os.urandom(16).hex(), "program": _PROGRAM, "period_ms": round(period * 1000)}
        self._sequence = 0
        self.pending: list[dict[str, Any]] = []
        """Not acknowledged yet, the oldest first."""
        self.due_at = -math.inf
        self.cancel_timer: Callable[[], object] = lambda: None

    def append(self, endpoints: list[dict[str, Any]], *, is_last: bool = False) -> None:
        """Adds one report, or as many as the endpoints need."""
        for start in range(0, len(endpoints) or 1, _MAX_REPORT_ENDPOINTS):
            end = start + _MAX_REPORT_ENDPOINTS
            self._sequence += 1
            last = is_last and end >= len(endpoints)
            self.pending.append(
                {**self._head, "sequence": self._sequence, "last": last, "endpoints": endpoints[start:end]}
            )


class Reporter:
    """Its lock guards the run, and is never held during a call."""

    def __init__(self, caller: Caller, period: float) -> None:
        self.counts = Counts()
        self.runtime = caller.runtime
        self._caller = caller
        self._period = period
        self._lock = threading.Lock()
        self._run: _Run | None = None
        self._logged_at = -math.inf

    def wake(self) -> None:
        """Called for each request. Begins a run with an empty report, or sends a report that is overdue.

        A timer ends with its event loop, and some platforms freeze a process between requests.
        """
        with self._lock:
            is_new = self._run is None
            run = self._run = self._run or _Run(self._period)
            if is_new:
                run.append([])
            if self.runtime.now() < run.due_at:
                return
            self._postpone(run)
        self.runtime.spawn(lambda: self._report(run, takes_counts=not is_new), is_upkeep=True)

    async def stop(self) -> None:
        """Sends the last report in place: an interpreter that exits starts no threads. A request begins a new run."""
        with self._lock:
            run, self._run, endpoints = self._run, None, self.counts.take()
            if not (run or endpoints):
                return
            run = run or _Run(self._period)
            run.cancel_timer()
            run.append(endpoints, is_last=True)
        await self._send_pending(run, self.runtime.now() + _SEND_LIMIT)

    def _postpone(self, run: _Run) -> None:
        """A report begins. If it never ends, a later request takes it up."""
        run.cancel_timer()
        run.due_at = self.runtime.now() + _SEND_LIMIT + self._period

    async def _on_timer(self, run: _Run) -> None:
        with self._lock:
            self._postpone(run)
        await self._report(run, takes_counts=True)

    async def _report(self, run: _Run, *, takes_counts: bool) -> None:
        # While a report is pending the counts stay where they are, which bounds the memory.
        if await self._send_pending(run) and takes_counts:
            with self._lock:
                if self._run is run:
                    run.append(self.counts.take())
            await self._send_pending(run)
        with self._lock:
            if self._run is run:
                run.cancel_timer()
                run.due_at = self.runtime.now() + self._period
                run.cancel_timer = self.runtime.later(self._period, lambda: self._on_timer(run))

    async def _send_pending(self, run: _Run, stop_by: float | None = None) -> bool:
        """Returns whether none is left.

        A stop passes `stop_by`, and takes over without waiting for a call in flight: a report sent twice counts once.
        """
        while oldest := run.pending[:1]:
            if stop_by is None and self._run is not run:
                return False
            limit = _SEND_LIMIT if stop_by is None else stop_by - self.runtime.now()
            if limit <= 0 or not await self._send(oldest[0], limit):
                return False
            with self._lock:
                if run.pending and run.pending[0] is oldest[0]:
                    del run.pending[0]
        return True

    async def _send(self, report: dict[str, Any], limit: float) -> bool:
        """Returns false if the report has to be sent again."""
        try:
            await self._caller.call(Call("/v1/traffic", report, deadline=limit, is_background=True), dict)
        except StoreError as error:
            if (now := self.runtime.now()) >= self._logged_at + _LOG_PAUSE:
                self._logged_at = now
                log.info("traffic was not reported: %s", error)
            return error.code in ("forbidden", "body-too-large") or error.code.endswith("-invalid")
        return True
