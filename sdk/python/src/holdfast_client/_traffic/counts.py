"""The counts of a reporter between two reports, within their limits. No clock and no I/O.

proto/holdfast/v1/traffic.proto defines them, and attributes have the names of its fields.
"""

import bisect
import threading
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

# Callers choose tenants, paths and versions, so their numbers and lengths have no limits of their own.
_MAX_ENDPOINTS = 2000
_MAX_CLIENTS = 16
_MAX_TENANT_BYTES = 64
_MAX_ENDPOINT_BYTES = 256
_OTHER = "(other)"
# Requests without a key are compared with as many earlier ones, of as many seconds.
_MAX_DIGESTS = 4096
_REPEAT_WINDOW = 60.0

_RETRY_VERDICTS = ("replayed", "in-progress", "outcome-unknown")
# The upper bounds of `replay_ages` in seconds, exclusive. Its last bucket has none.
_REPLAY_AGES = (60, 600, 3600, 6 * 3600, 86_400, 3 * 86_400, 7 * 86_400, 30 * 86_400)


class Source(NamedTuple):
    """What a request is counted under."""

    tenant: str
    endpoint: str
    client_version: str


def source_of(tenant: str, endpoint: str, client_version: str) -> Source:
    """Cuts the names to the lengths of a report. `client_version` is short enough."""
    return Source(_cut(tenant, _MAX_TENANT_BYTES), _cut(endpoint, _MAX_ENDPOINT_BYTES), client_version)


@dataclass
class _Client:
    client_version: str
    requests: int = 0
    without_key: int = 0
    retries: int = 0
    conflicts: int = 0


@dataclass
class _Endpoint:
    tenant: str
    endpoint: str
    with_key: int = 0
    without_key: int = 0
    unprotected: int = 0
    compared_without_key: int = 0
    repeated_without_key: int = 0
    child_keys: int = 0
    verdicts: dict[str, int] = field(default_factory=dict[str, int])
    clients: dict[str, _Client] = field(default_factory=dict[str, _Client])
    replay_ages: list[int] = field(default_factory=lambda: [0] * (len(_REPLAY_AGES) + 1))


class Counts:
    """The arrival of a request, its verdict and its comparison are counted when they happen, from any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._endpoints: dict[tuple[str, str], _Endpoint] = {}
        self._seen_at: OrderedDict[bytes, float] = OrderedDict()

    def add_request(self, source: Source, *, has_key: bool, has_child_key: bool) -> None:
        with self._lock:
            endpoint, client = self._entries(source)
            endpoint.with_key += has_key
            endpoint.without_key += not has_key
            endpoint.child_keys += has_child_key
            client.requests += 1
            client.without_key += not has_key

    def add_verdict(self, source: Source, verdict: str, replay_age: float | None, *, is_unprotected: bool) -> None:
        with self._lock:
            endpoint, client = self._entries(source)
            endpoint.verdicts[verdict] = endpoint.verdicts.get(verdict, 0) + 1
            endpoint.unprotected += is_unprotected
            client.retries += verdict in _RETRY_VERDICTS
            client.conflicts += verdict == "key-reused"
            if replay_age is not None:
                endpoint.replay_ages[bisect.bisect(_REPLAY_AGES, replay_age)] += 1

    def compare(self, source: Source, digest: bytes, now: float) -> None:
        """Compares a request without a key with the latest ones."""
        with self._lock:
            seen_at = self._seen_at.pop(digest, None)
            self._seen_at[digest] = now
            if len(self._seen_at) > _MAX_DIGESTS:
                self._seen_at.popitem(last=False)
            is_repeated = seen_at is not None and now - seen_at < _REPEAT_WINDOW
            endpoint, client = self._entries(source)
            endpoint.compared_without_key += 1
            endpoint.repeated_without_key += is_repeated
            client.retries += is_repeated

    def take(self) -> list[dict[str, Any]]:
        """Returns the counts as `EndpointTraffic` messages, and begins again at zero."""
        with self._lock:
            endpoints, self._endpoints = self._endpoints, {}
        return [vars(each) | {"clients": list(map(vars, each.clients.values()))} for each in endpoints.values()]

    def _entries(self, source: Source) -> tuple[_Endpoint, _Client]:
        names, version = (source.tenant, source.endpoint), source.client_version
        if names not in self._endpoints and len(self._endpoints) >= _MAX_ENDPOINTS:
            names = ("", _OTHER)
        endpoint = self._endpoints.get(names) or self._endpoints.setdefault(names, _Endpoint(*names))
        if version not in endpoint.clients and len(endpoint.clients) >= _MAX_CLIENTS:
            version = _OTHER
        return endpoint, endpoint.clients.get(version) or endpoint.clients.setdefault(version, _Client(version))


def _cut(name: object, max_bytes: int) -> str:
    """Untyped callbacks may return numbers, and a lone surrogate would make the whole report invalid."""
    return str(name).encode(errors="replace")[:max_bytes].decode(errors="ignore")
