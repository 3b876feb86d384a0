"""What the connections of both runtimes share: their pool, and what a failure means for a call."""

import contextlib
import errno
import functools
import math
import re
import socket
import ssl
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol
from urllib.parse import urlsplit

from .._core.places import Bulkhead
from .._core.runtime import LocalError, NodeError, RefusedError, Send
from ..credentials import Tls
from ..errors import StoreError
from .clock import now

_MAX_IDLE = 256
# A firewall may forget an idle connection without closing it.
MAX_IDLE_TIME = 30.0
# A balancer may forget a connection after a few idle seconds, and the next call on it would time out.
_KEEPALIVE_PERIOD = 5
# With TLS 1.3 a server refuses a client certificate after the handshake, but before it reads a request.
_CERTIFICATE_ALERTS = (
    "ALERT_CERTIFICATE",
    "ALERT_BAD_CERTIFICATE",
    "ALERT_UNKNOWN_CA",
    "ALERT_UNSUPPORTED_CERT",
    "ALERT_ACCESS_DENIED",
    "ALERT_DECRYPT_ERROR",
)
_EXHAUSTED = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})
# The error of a host with several addresses has their numbers only in its text.
_ERRNO = re.compile(r"\[(?:Errno|WinError) (\d+)\]")


class Route(NamedTuple):
    """Where a connection leads. After a change of the TLS files, the same node has another route."""

    host: str
    port: int
    context: ssl.SSLContext | None
    server_name: str | None


@dataclass(frozen=True, slots=True)
class Network:
    """How connections are made."""

    tls: Tls | None
    connect_timeout: float
    max_connections: int
    attempt_timeout: float = 3.0
    is_bulkhead: bool = False
    """The application has set `max_connections`, so calls on keys count against it too, and are refused beyond it."""

    def new_bulkhead(self) -> Bulkhead | None:
        return Bulkhead(self.max_connections) if self.is_bulkhead else None

    @property
    def max_places(self) -> float:
        """The limit of new calls at a node. Behind one, no call would reach a bulkhead and be refused."""
        return math.inf if self.is_bulkhead else self.max_connections

    def route(self, node: str) -> Route:
        tls = self.tls
        host, port = _host_and_port(node, 443 if tls else 80)
        return Route(host, port, tls.context(), tls.server_name or host) if tls else Route(host, port, None, None)


class Connection(Protocol):
    opened_at: float

    def is_ready(self) -> bool:
        """It is open, and has nothing unread."""
        ...

    def close(self) -> None: ...


class Pool[C: Connection]:
    """Counts calls against `max_connections`, and keeps idle connections, the most recently used one last."""

    def __init__(self, limit: int, counts_keys: bool = False) -> None:
        self._limit, self._counts_keys = limit, counts_keys
        self._lock = threading.Lock()
        # With the time of its last send, and whether that was upkeep.
        self._idle: list[tuple[Route, float, C, bool]] = []
        self._outdated_before: dict[Route, float] = {}
        self._in_flight = 0
        self._is_closed = False

    def admit(self, send: Send) -> None:
        """Counts a send. Unless this raises `StoreError`, the caller has to call `dismiss`."""
        with self._lock:
            if send.is_limited and self._in_flight >= self._limit:
                message = f"{self._in_flight} calls are in flight: make fewer at a time, or raise max_connections"
                raise StoreError("client-overloaded", message, True, 0.01)
            self._in_flight += self._counts(send)

    def dismiss(self, send: Send) -> None:
        with self._lock:
            self._in_flight -= self._counts(send)

    def begin(self, send: Send, route: Route) -> C | None:
        """Returns an idle connection, if there is one. Unless this raises, the caller has to call `end`."""
        self.admit(send)
        if send.needs_new_connection:
            return None
        with self._lock:
            outdated_before = self._outdated_before.get(route)
            while self._idle and now() - self._idle[0][1] > MAX_IDLE_TIME:
                self._idle.pop(0)[2].close()
            for index in reversed(range(len(self._idle))):
                if self._idle[index][0] == route:
                    connection = self._idle.pop(index)[2]
                    if (outdated_before is None or connection.opened_at >= outdated_before) and connection.is_ready():
                        return connection
                    connection.close()
        return None

    def end(self, send: Send, route: Route, connection: C | None, *, is_reusable: bool) -> None:
        self.dismiss(send)
        with self._lock:
            if connection and is_reusable and not self._is_closed:
                self._idle.append((route, now(), connection, send.is_upkeep))
                connection = self._idle.pop(0)[2] if len(self._idle) > _MAX_IDLE else None
        if connection:
            connection.close()

    def close_idle(self, route: Route, since: float) -> None:
        """Closes what was idle during a send that timed out.

        A load balancer may give a new connection another node, and a NAT that has forgotten this connection has
        forgotten those to the other nodes too.
        """
        with self._lock:
            # A node whose disk hangs still answers questions and probes.
            closed = [each for to, used, each, is_upkeep in self._idle if (is_upkeep and to == route) or used <= since]
            self._idle = [idle for idle in self._idle if idle[2] not in closed]
        for connection in closed:
            connection.close()

    def outdate(self, route: Route, opened_before: float) -> None:
        """Older connections get no further send. Behind a balancer they may lead to a node that has failed."""
        with self._lock:
            # An address has another route after each change of the TLS files, and the old ones would pile up.
            kept = {other: time for other, time in self._outdated_before.items() if other[:2] != route[:2]}
            self._outdated_before = kept | {route: opened_before}

    def close(self) -> None:
        with self._lock:
            idle, self._idle, self._is_closed = self._idle, [], True
        for _, _, connection, _ in idle:
            connection.close()

    def _counts(self, send: Send) -> bool:
        return not send.is_upkeep and (self._counts_keys or not send.key)


def keep_alive(opened: socket.socket) -> None:
    """Turns on TCP keepalive, as far as the system has its options. macOS calls the first period `TCP_KEEPALIVE`."""
    with contextlib.suppress(OSError):
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"):
            if hasattr(socket, name):
                opened.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), _KEEPALIVE_PERIOD)


def failure_of_all(failures: Sequence[OSError]) -> OSError:
    """Joins those of the addresses of a host. The last alone could hide that this process had no port for another."""
    return failures[0] if len(failures) == 1 else OSError(", ".join(map(str, failures)) or "the host has no address")


def send_failure(send: Send, error: Exception, *, was_connected: bool) -> StoreError:
    """A failure is definite only if no node can have read the request."""
    detail = f"{send.node}: {str(error) or type(error).__name__}"
    if isinstance(error, ssl.SSLError) and any(alert in str(error) for alert in _CERTIFICATE_ALERTS):
        return NodeError("unauthenticated", f"the client certificate is missing or refused at {detail}", True)
    if not was_connected:
        is_local = send.needs_new_connection and _is_local(error, send.node)
        kind = LocalError if is_local else RefusedError if _is_refused(error) else NodeError
        return kind("unreachable", f"no connection to {detail}", True)
    if isinstance(error, TimeoutError):
        return NodeError("deadline-passed", f"{send.node} did not respond within {send.timeout:.3g} s", False)
    return NodeError("connection-lost", f"the connection ended at {detail}", False)


def _is_local(error: Exception, node: str) -> bool:
    """Whether a connection has failed because this process has run out of files, memory or ports."""
    if isinstance(error, socket.gaierror):
        # The resolver needs files too, and reports their lack as an unknown name.
        return error.errno == socket.EAI_MEMORY or not _can_bind(socket.AF_INET, None)
    numbers = _numbers(error)
    if errno.EADDRNOTAVAIL in numbers and not numbers & _EXHAUSTED:
        # Without IPv6, one address of `localhost` always fails like that, and the gate would never open.
        may_be_ipv6 = len(numbers) > 1 or "[" in node
        return not may_be_ipv6 or _can_bind(socket.AF_INET6, "::1")
    return bool(numbers & _EXHAUSTED)


def _is_refused(error: Exception) -> bool:
    # Without IPv6, one address of `localhost` fails before it can be refused.
    return _numbers(error) - {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT} == {errno.ECONNREFUSED}


def _numbers(error: Exception) -> set[int]:
    return set(map(int, _ERRNO.findall(str(error))))


def _can_bind(family: socket.AddressFamily, host: str | None) -> bool:
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as opened:
            if host:
                opened.bind((host, 0))
    except OSError:
        return False
    return True


@functools.lru_cache(256)
def _host_and_port(node: str, default_port: int) -> tuple[str, int]:
    url = urlsplit(node)
    return url.hostname or "", default_port if url.port is None else url.port
