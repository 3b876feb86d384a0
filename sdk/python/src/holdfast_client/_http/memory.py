"""A memory budget for bodies. One that arrives slowly is evicted when others need its memory."""

import threading
from collections.abc import Callable

# To block other clients, an attacker has to fill the whole budget within this time, again and again.
_EVICTABLE_AFTER = 1.0


class Share:
    """The bytes of one body. With `on_evict` it is arriving, and can be evicted until `Budget.protect`."""

    def __init__(self, on_evict: Callable[[], object] | None = None) -> None:
        self.on_evict = on_evict
        self.size = 0
        self.is_evicted = False


class Budget:
    """One limit for many bodies. It never waits: bodies that wait for each other would never end."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._lock = threading.Lock()
        self._used = 0
        self._arriving: dict[Share, float] = {}

    def reserve(self, share: Share, size: int, now: float) -> bool:
        with self._lock:
            if share.is_evicted or size > self._limit:
                return False
            while self._used + size > self._limit:
                oldest, since = next(iter(self._arriving.items()), (share, now))
                if oldest is share or now - since < _EVICTABLE_AFTER:
                    return False
                self._free(oldest)
                oldest.is_evicted = True
                if oldest.on_evict:
                    oldest.on_evict()
            self._used += size
            share.size += size
            if share.on_evict and size:
                self._arriving.setdefault(share, now)
            return True

    def protect(self, share: Share) -> bool:
        """Marks a body as complete. False if it was evicted before."""
        with self._lock:
            self._arriving.pop(share, None)
            return not share.is_evicted

    def free(self, share: Share) -> None:
        with self._lock:
            self._free(share)

    def _free(self, share: Share) -> None:
        self._arriving.pop(share, None)
        self._used -= share.size
        share.size = 0
