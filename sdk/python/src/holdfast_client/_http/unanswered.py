"""Notices a retry loop above the outgoing client. Each of its tries gets another random key, and may be executed."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable
from typing import TypeAlias

from .._core.runtime import PerProcess, log

# Returns method, URL and body of a request.
Describe: TypeAlias = Callable[[], tuple[str, str, bytes | str]]

_MAX_REQUESTS = 256
_RETRIED = (
    "a request that got no final answer is sent again without a key, so it gets a new one and may be executed twice: "
    "make the key above your retry loop, and pass it as Idempotency-Key: see docs/guides/outgoing.md: origin=%s"
)


class Unanswered:
    """The digests of the last requests that had a random key, and ended without a final answer.

    Their keys are not kept: an equal request may be a second order.
    """

    def __init__(self) -> None:
        self._lock = PerProcess(threading.Lock)
        self._digests: dict[bytes, None] = {}
        self._has_warned = False

    def remember(self, describe: Describe) -> None:
        if self._has_warned:
            return
        digest = _digest(describe)
        with self._lock.get():
            self._digests[digest] = None
            if len(self._digests) > _MAX_REQUESTS:
                del self._digests[next(iter(self._digests))]

    def warn_if_repeated(self, describe: Describe, origin: str) -> None:
        if self._has_warned or not self._digests or _digest(describe) not in self._digests:
            return
        with self._lock.get():
            has_warned, self._has_warned = self._has_warned, True
        if not has_warned:
            log.warning(_RETRIED, origin)


def _digest(describe: Describe) -> bytes:
    method, url, body = describe()
    digest = hashlib.sha256(ascii((method, url)).encode())
    digest.update(body.encode(errors="replace") if isinstance(body, str) else body)
    return digest.digest()
