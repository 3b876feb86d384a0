"""Keeps the keys of calls without a final answer, so that a retry loop above the outgoing client repeats nothing."""

import hashlib
import re
import threading
from dataclasses import dataclass, field

from .._core.runtime import PerProcess
from ..model import Headers
from . import callers
from .envelopes import header

_MAX_REQUESTS = 256
# Seconds. A later equal request is no retry: without a limit, a periodic one would get a stored failure for days.
_MAX_AGE = 600.0
_BOUNDARY = re.compile(r'multipart/.*;\s*boundary="?([^";]+)', re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Sent:
    """A request whose body is in memory. Header names are in lower case."""

    method: str
    url: str = field(repr=False)
    headers: Headers = field(repr=False)
    body: bytes = field(repr=False)

    def digest(self) -> bytes:
        # Each try encodes a form with another boundary.
        boundary = _BOUNDARY.match(header(self.headers, "content-type") or "")
        body = self.body.replace(boundary[1].encode(), b"") if boundary else self.body
        head = ascii((self.method, self.url, callers.credentials(self.headers)))
        return hashlib.sha256(head.encode() + body).digest()


@dataclass(frozen=True, slots=True)
class OpenKey:
    """A random key, the digest of its request, and when its first call ended without a final answer."""

    key: str = field(repr=False)
    digest: bytes
    since: float


class Unanswered:
    """The last keys that are open, oldest first."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: dict[str, OpenKey] = {}

    def __bool__(self) -> bool:
        return bool(self._open)

    def add(self, entry: OpenKey) -> None:
        with self._lock:
            self._open[entry.key] = entry
            if len(self._open) > _MAX_REQUESTS:
                del self._open[next(iter(self._open))]

    def take(self, digest: bytes, now: float) -> OpenKey | None:
        """Returns the key of an equal request. No second request gets it."""
        with self._lock:
            self._open = {key: entry for key, entry in self._open.items() if now - entry.since < _MAX_AGE}
            key = next((key for key, entry in self._open.items() if entry.digest == digest), "")
            return self._open.pop(key, None)

    def take_key(self, key: str) -> OpenKey | None:
        """The key is sent again, by a redirect or by its caller."""
        with self._lock:
            return self._open.pop(key, None)


# Not one for each transport: a retry loop may make a new client for each try.
UNANSWERED = PerProcess(Unanswered)
