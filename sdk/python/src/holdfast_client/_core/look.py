"""Finds out on new connections whether a node is at an address. `gate` decides what follows from that.

A failed call shows only that its own connection has failed. All requests share one look at an address, because
handshakes slow the recovery of a store.
"""

import math
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from ..errors import StoreError
from . import wire
from .runtime import LocalError, NodeError, RefusedError, Runtime, Watch
from .trail import Trail
from .verdict import Finding
from .view import Node

# It returns `healthy` of a topology from a new connection, or raises `StoreError`.
type AskHealth = Callable[[Node, Watch[Any]], Awaitable[bool]]

# So many have to fail before a look ends early. Behind a balancer, one connection may reach the dead node again.
_CONNECTIONS = 8
# A look counts its waits. By the clock, a pause of the process would end it before a node could answer.
_WAITS = 12


class Look:
    """`finding` is `None` while it runs."""

    def __init__(self, now: float) -> None:
        self.began_at, self.active_at, self.ended_at = now, now, math.inf
        self.finding: Finding | None = None
        self.is_over = False
        #: A failing call may end after it. Without a renewal, that call would get a finding that is seconds old.
        self.needs_renewal = False
        #: They are called when it is over.
        self.waiters: set[Callable[[], object]] = set()

    def found_outage(self, node: Node) -> bool:
        is_silent = self.finding in (Finding.REFUSED, Finding.SILENT) and node.heard_at < self.began_at
        return is_silent or self.finding is Finding.UNHEALTHY

    def is_outdated(self, node: Node, needed_at: float) -> bool:
        """The connection of an earlier look may have hung from a time before the store returned."""
        is_silent = self.finding in (Finding.REFUSED, Finding.SILENT)
        return is_silent and self.began_at < needed_at and not self.found_outage(node)

    def stands(self, node: Node, now: float, limit: float) -> bool:
        """Without this, each request during an outage would wait for a look of its own."""
        return self.found_outage(node) and now < self.ended_at + min(self.ended_at - self.began_at, limit)


class Looks:
    """Those of one process. `limit` is the time limit of a send."""

    def __init__(
        self, runtime: Runtime, limit: float, ask: AskHealth, has_one_address: Callable[[], bool] = lambda: True
    ) -> None:
        self._runtime, self._limit, self._ask, self._has_one_address = runtime, limit, ask, has_one_address
        self._lock = threading.Lock()
        #: The Reserves in flight of requests that fail open.
        self.reserves: set[Trail] = set()

    def find(self, node: Node) -> Look:
        """Returns a look whose finding stands, and renews that; or else the one to wait for."""
        last = node.last_look
        stands = last is not None and last.stands(node, self._runtime.now(), self._limit)
        running = self._start(node)
        return last if last and stands else running

    def start_early(self, node: Node) -> None:
        last = node.last_look
        if not (last and self._is_recent(last) and last.finding and last.finding > Finding.UNHEALTHY):
            running = node.running_look
            look = self._start(node)
            look.needs_renewal = look is running

    def is_lost(self, look: Look) -> bool:
        """Whether a look has ended without a finding, or has stood still: its event loop may never run again."""
        return look.finding is None and (look.is_over or self._runtime.now() > look.active_at + self._limit)

    def _is_recent(self, look: Look) -> bool:
        return self._runtime.now() < look.ended_at + self._limit

    def _start(self, node: Node) -> Look:
        with self._lock:
            if node.running_look and node.running_look.finding is None and not self.is_lost(node.running_look):
                return node.running_look
            last, look = node.last_look, Look(self._runtime.now())
            node.running_look = look
        is_renewal = last is not None and last.found_outage(node) and self._is_recent(last)
        if not self._runtime.spawn(partial(self._run, node, look, 1 if is_renewal else _CONNECTIONS), is_upkeep=True):
            self._end(node, look, Finding.UNKNOWN)
        return look

    async def _run(self, node: Node, look: Look, least: int) -> None:
        finding = None
        try:
            finding = await self._connect_in_turn(node, look, least)
        finally:
            self._end(node, look, finding)
        if look.needs_renewal and look.found_outage(node):
            self._start(node)

    async def _connect_in_turn(self, node: Node, look: Look, least: int) -> Finding:
        """At the only address, which may be a balancer, each wait adds a connection while the others hang.

        At several addresses, those handshakes would keep busy nodes from recovering.
        """
        runtime, period = self._runtime, self._limit / _WAITS
        findings: list[Finding] = []
        started = waits = 0

        async def connect() -> None:
            finding = Finding.UNKNOWN
            try:
                finding = await self._connect(node, look)
            finally:
                findings.append(finding)
                if finding is Finding.HEALTHY or len(findings) == started:
                    ended.set()

        def is_decided() -> bool:
            return len(findings) == started >= least or Finding.HEALTHY in findings

        while True:
            # It is replaced before the check, or the end of a connection in another thread could be missed.
            ended, look.active_at = runtime.signal(), runtime.now()
            if is_decided():
                return max(findings)
            if waits == _WAITS:
                return max([*findings, Finding.SILENT])
            if len(findings) == started or self._has_one_address():
                started += 1
                if not runtime.spawn(connect, is_upkeep=True):
                    findings.append(Finding.UNKNOWN)
            if len(findings) < started and not is_decided() and not await ended.wait(period):
                waits += 1
            elif not is_decided() and findings[-1] is not Finding.UNHEALTHY:
                # A proxy may be restarting.
                await runtime.sleep(period / _CONNECTIONS)

    async def _connect(self, node: Node, look: Look) -> Finding:
        now = self._runtime.now()
        try:
            is_healthy = await self._ask(node, Watch(now, lambda: look.is_over or None))
        except StoreError as error:
            return finding_of(error)
        # Behind a balancer, only this connection is known to lead to a healthy node. At a direct address the others are
        # as good, and a node that recovers from a stall has little time for the handshakes that would replace them.
        if is_healthy and not look.is_over and not node.is_direct:
            self._runtime.drop_connections(node.url, now)
        return Finding.HEALTHY if is_healthy else Finding.UNHEALTHY

    def _end(self, node: Node, look: Look, finding: Finding | None) -> None:
        with self._lock:
            look.ended_at, look.finding, look.is_over = self._runtime.now(), finding, True
            if finding and node.running_look is look:
                node.last_look = look
        for wake in list(look.waiters):
            wake()
        look.waiters.clear()


def finding_of(error: StoreError) -> Finding:
    # Only the mock in an application's test refuses a request for the topology in this way.
    if wire.is_unavailable(error):
        return Finding.UNHEALTHY
    if isinstance(error, RefusedError):
        return Finding.REFUSED
    # A proxy that blocks the topology may pass other calls to a healthy store.
    is_refused = wire.is_from_node(error) or (error.definite and not isinstance(error, NodeError))
    return Finding.UNKNOWN if is_refused or error.is_access_denied or isinstance(error, LocalError) else Finding.SILENT
