"""Counts one request for the traffic reports: its arrival, its verdict, and whether it repeats one without a key."""

import hashlib
import time

from .._traffic.counts import source_of
from .._traffic.reporter import Reporter
from ..keys import is_child_key
from ..model import Headers, Replay
from .admission import FoundKey, Head, KeyHeader, product
from .envelopes import content_length, header
from .rules import EffectiveRules

# The verdicts of requests that reach the application without a grant, besides all of the stage `observe`.
_UNPROTECTED = ("passed", "no-key", "unprotected")


def is_bodiless(headers: Headers, *, is_http1: bool) -> bool:
    """Whether the head of a request shows that it has no body."""
    length = content_length(headers)
    return header(headers, "transfer-encoding") is None and (is_http1 if length is None else length == 0)


class RequestCount:
    """If `is_comparing`, the adapter passes what the application reads to `receive`."""

    def __init__(
        self, reporter: Reporter, head: Head, tenant: str, endpoint: str, rules: EffectiveRules, key: FoundKey
    ) -> None:
        self._reporter = reporter
        self._source = source_of(tenant, endpoint, product(head.headers, rules.client_header))
        self.is_observed = rules.stage == "observe"
        self._has_verdict = False
        self.is_comparing = key is None
        if self.is_comparing:
            credentials = sorted(line for line in head.headers if line[0] in ("authorization", "cookie"))
            self._hash = hashlib.sha256(ascii((tenant, head.method, head.target, credentials)).encode())
        has_child_key = isinstance(key, KeyHeader) and is_child_key(key.key)
        reporter.wake()
        reporter.counts.add_request(self._source, has_key=key is not None, has_child_key=has_child_key)

    def add_verdict(self, verdict: str, replay: Replay | None = None) -> None:
        """Only the first call counts, and `failed-late`. `passed`: the stage is `off`, or the method is unprotected."""
        if not self._has_verdict or verdict == "failed-late":
            self._has_verdict = True
            age = None if replay is None else time.time() - replay.completed_at_unix_ms / 1000
            is_unprotected = self.is_observed or verdict in _UNPROTECTED
            self._reporter.counts.add_verdict(self._source, verdict, age, is_unprotected=is_unprotected)

    def receive(self, chunk: bytes, is_last: bool) -> None:
        if not self.is_comparing:
            return
        self._hash.update(chunk)
        if is_last:
            self.is_comparing = False
            self._reporter.counts.compare(self._source, self._hash.digest(), self._reporter.runtime.now())
