"""Buffers the body of a request, within the limits of size, time and memory."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from . import problems
from .admission import Head
from .envelopes import content_length
from .memory import Share
from .problems import Refusal

if TYPE_CHECKING:
    from .engine import Endpoint


class RequestBody:
    """The adapter passes the body to `receive` while `wants_more`, and always calls `close`."""

    def __init__(self, endpoint: Endpoint, head: Head, on_evict: Callable[[], object]) -> None:
        self._endpoint = endpoint
        self._shared = endpoint.shared
        self._share = Share(on_evict)
        self._length = content_length(head.headers)
        self._deadline = self._shared.runtime.now() + self._shared.request_limit
        self.refusal: Refusal | None = None
        self.body = bytearray()
        self.is_whole = False

    def wants_more(self) -> int:
        """Returns how many more bytes are needed to compare the request."""
        if self.refusal or self.is_whole:
            return 0
        return max(self._endpoint.rules.given.max_request_bytes + 1 - len(self.body), 0)

    def time_left(self) -> float:
        return max(self._deadline - self._shared.runtime.now(), 0.0)

    def receive(self, chunk: bytes, *, is_last: bool) -> None:
        # The chunk that exceeds a limit is kept too: at the stage `observe` the application still gets the body.
        self.body += chunk
        self.is_whole = is_last
        if self.time_left() == 0:
            self.stop_waiting()
        elif not self._shared.requests.reserve(self._share, len(chunk), self._shared.runtime.now()):
            self.refusal = problems.OVERLOADED
        elif is_last and self._length and not self.body:
            # Middleware in front may have decoded the body, so only its absence shows that it was consumed.
            self.refusal = problems.BODY_CONSUMED

    def stop_waiting(self) -> None:
        """The body was evicted, or its time is over."""
        is_evicted = self._share.is_evicted
        self.refusal = problems.OVERLOADED if is_evicted else problems.request_timeout(self._shared.request_limit)

    def close(self) -> None:
        self._shared.requests.free(self._share)
