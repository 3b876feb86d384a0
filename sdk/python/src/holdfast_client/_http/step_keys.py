"""The child keys of `step`, `step#2` and so on, for an attempt that is not the first one.

A service replays its refusal of an earlier attempt even after the cause is repaired, so the call moves on to the next
key. Every attempt takes them in the same order, and so stops at one under which the call may have run.
"""

import threading
from collections.abc import Mapping

from ..keys import child_key, quote_key

# A service that answers with one of these has executed nothing.
_DEFINITE_REFUSALS = (400, 404, 422)
_MAX_KEYS = 16


class StepKeys:
    """All calls of a step in one execution share it: the first key would show a later one an outdated refusal."""

    def __init__(self, parent: str, step: str) -> None:
        self._parent, self._step = parent, step
        self._lock = threading.Lock()
        self._number = 1
        self._was_refused_now = False
        self.first = self.current = quote_key(child_key(parent, step))
        """Values of `Idempotency-Key`."""

    def try_next(self, sent: str, status: int, headers: Mapping[str, str]) -> bool:
        """Returns whether the call is sent again with `current`, because `sent` has an earlier attempt's refusal."""
        if status not in _DEFINITE_REFUSALS or headers.get("idempotency-outcome") == "unknown":
            return False
        with self._lock:
            # A concurrent call has moved on. One more step would skip a key under which that call may have run.
            if sent != self.current:
                return True
            self._was_refused_now |= headers.get("idempotent-replayed") != "true"
            if self._was_refused_now or self._number == _MAX_KEYS:
                return False
            self._number += 1
            self.current = quote_key(child_key(self._parent, f"{self._step}#{self._number}"))
            return True
