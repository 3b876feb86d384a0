"""Releases the grants of reserves that the client has given up.

A Reserve that failed as indefinite may be granted all the same. Its nonce belongs to that call alone, and the call has
returned no grant. So a grant for this nonce was never executed, and releasing it leaves earlier attempts as they are.
"""

import json
import threading
from collections import deque
from dataclasses import dataclass

from ..errors import StoreError
from . import wire
from .caller import Call, Caller
from .rounds import Rounds, run_batch

_MAX_RESERVES, _MAX_BYTES, _MAX_AGE = 16_384, 16 * 1024 * 1024, 3600.0
# A send may still be on its way when the store answers again, so a key is checked in several rounds.
_CHECKS = 5
# Keys that are checked at a time. A full queue has to be checked well within a lease.
_MAX_BATCH = 128


@dataclass(slots=True)
class _Failed:
    withdraw: Call
    size: int
    until: float
    checks_left: int = _CHECKS


class Withdrawals:
    """The failed reserves of one process."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._lock = threading.Lock()
        self._queue = deque[_Failed]()
        # Including the calls that are being checked.
        self._count = self._bytes = 0
        self._rounds = Rounds(caller, lambda: bool(self._queue), self._round)

    def add(self, reserve: Call) -> None:
        """Takes a call that has ended, and whose request is not executed."""
        size, until = len(json.dumps(reserve.body)), self._caller.runtime.now() + _MAX_AGE
        with self._lock:
            # The first failures of an outage are the likeliest to be granted, so a full queue takes no more.
            if self._count < _MAX_RESERVES and self._bytes + size <= _MAX_BYTES:
                self._count, self._bytes = self._count + 1, self._bytes + size
                self._queue.append(_Failed(Call("/v1/withdraw", reserve.body, reserve.key), size, until))
        self._rounds.wake()

    async def _round(self) -> None:
        """Batches double in size until one fails as a whole, so an outage costs one call at a time."""
        left, size = len(self._queue), 1
        while left > 0 and await run_batch(self._caller.runtime, [self._check_next] * min(left, size)):
            left, size = left - size, min(2 * size, _MAX_BATCH)

    async def _check_next(self) -> bool:
        """Returns false if the store has failed."""
        with self._lock:
            if not self._queue:
                return True
            failed = self._queue.popleft()
        try:
            is_completed = (await self._caller.call(failed.withdraw, wire.is_completed)).value
            failed.checks_left = 0 if is_completed else failed.checks_left - 1
        except StoreError as error:
            if error.retry_after is not None or error.is_access_denied:
                return False
            failed.checks_left = 0
        finally:
            with self._lock:
                if failed.checks_left > 0 and self._caller.runtime.now() < failed.until:
                    self._queue.append(failed)
                else:
                    self._count, self._bytes = self._count - 1, self._bytes - failed.size
        return True
