"""Keeps the last completions, and sends them again after a failover.

A region confirms a completion before it has replicated it, so without this the keys of its last moment are in doubt
until it returns.
"""

import contextlib
import json
import threading
import time
from collections import deque
from dataclasses import dataclass
from functools import partial

from ..errors import StoreError
from . import wire
from .caller import Call, Caller
from .rounds import Rounds, run_batch
from .runtime import Reply
from .view import Node, parse_epoch

_MAX_COMPLETIONS, _MAX_BYTES, _MAX_AGE = 32_768, 32 * 1024 * 1024, 60.0
# How much of the end of an epoch is repeated. By default a region whose replication lags so far stops granting.
_REPEATED_SPAN = 10.0
_EPOCHS_TIMEOUT = 2.0
# Completions that are sent at a time. Each takes a connection.
_BATCH = 32

_Epochs = dict[tuple[str, int], int]


@dataclass(slots=True)
class _Kept:
    target: str
    body: bytes
    epoch: tuple[str, int, int]
    confirmed_at: float
    until: float
    is_settled: bool = False


class RecentCompletions:
    """The completions of one process, oldest first."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._lock = threading.Lock()
        self._queue = deque[_Kept]()
        self._bytes = 0
        self._turn = 0
        self._rounds = Rounds(caller, lambda: bool(self._queue), self._round)

    def keep(self, call: Call, reply: Reply, expires_at_unix_ms: int) -> None:
        """Takes a Complete or an End whose response the store has stored."""
        epoch, now = parse_epoch(reply.headers.get("holdfast-epoch")), self._caller.runtime.now()
        if not self._caller.settings.elsewhere or not epoch:
            return
        # The key of an expired record may have been used again.
        until = now + min(_MAX_AGE, expires_at_unix_ms / 1000 - time.time())
        kept = _Kept(call.target, wire.to_json(call.body or {}), epoch, now, until)
        with self._lock:
            self._queue.append(kept)
            self._bytes += len(kept.body)
            while len(self._queue) > _MAX_COMPLETIONS or self._bytes > _MAX_BYTES:
                self._bytes -= len(self._queue.popleft().body)
        self._rounds.wake()

    async def _round(self) -> None:
        runtime = self._caller.runtime
        with self._lock:
            now = runtime.now()
            waiting = [each for each in self._queue if not each.is_settled and now < each.until]
            self._queue, self._bytes = deque(waiting), sum(len(each.body) for each in waiting)
        if not waiting or not (found := await self._current_epochs()):
            return
        node, repeated = found[0], _of_ended_epochs(waiting, found[1])
        for first in range(0, len(repeated), _BATCH):
            batch = [partial(self._repeat, node, kept) for kept in repeated[first : first + _BATCH]]
            if not await run_batch(runtime, batch):
                return

    async def _current_epochs(self) -> tuple[Node, _Epochs] | None:
        """Asks another region, or else this one. Each round has the next node: one that is cut off has old epochs."""
        self._turn += 1
        for is_far in (True, False):
            if nodes := [node for node in self._caller.view.nodes() if node.is_far == is_far]:
                node = nodes[self._turn % len(nodes)]
                with contextlib.suppress(StoreError):
                    return node, await self._caller.send_once(node, Call("/v1/epochs"), _epochs, _EPOCHS_TIMEOUT)
        return None

    async def _repeat(self, node: Node, kept: _Kept) -> bool:
        caller = self._caller
        try:
            if caller.runtime.now() < kept.until:
                call = Call(kept.target, json.loads(kept.body))
                await caller.send_once(node, call, _outcome, caller.settings.attempt_timeout)
            kept.is_settled = True
        except StoreError as error:
            kept.is_settled = wire.retry_after(error) is None and not error.is_access_denied
        return kept.is_settled


def _of_ended_epochs(waiting: list[_Kept], current: _Epochs) -> list[_Kept]:
    """Returns the last completions of ended epochs, newest first, and settles their earlier ones."""
    ended = [kept for kept in waiting if kept.epoch[2] < current.get(kept.epoch[:2], 0)]
    last = {kept.epoch: kept.confirmed_at for kept in ended}
    for kept in ended:
        kept.is_settled = last[kept.epoch] - kept.confirmed_at > _REPEATED_SPAN
    return [kept for kept in reversed(ended) if not kept.is_settled]


def _outcome(answer: wire.Json) -> str:
    return answer["outcome"]


def _epochs(answer: wire.Json) -> _Epochs:
    return {(str(each["home"]), int(each["partition"])): int(each["epoch"]) for each in answer["epochs"]}
