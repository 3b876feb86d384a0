"""Connections to nodes, and what their failures mean for a call.

Each connection is an httpx transport of its own, taken from a stack. The pool of httpx looks at all of its connections
for each request, which is too slow for hundreds of concurrent calls. No proxy of the environment is used.
"""

from __future__ import annotations

import functools
import ssl
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import httpx

from .._core.runtime import NodeError, Reply, Send
from ..credentials import Tls
from ..errors import StoreError
from .clock import now

C = TypeVar("C")

_MAX_IDLE = 128
_MAX_RESPONSE_BYTES = 64 * 1024 * 1024
LIMITS = httpx.Limits(max_connections=1, keepalive_expiry=30.0)
# With TLS 1.3 a server refuses a client certificate after the handshake, but before it reads a request.
_CERTIFICATE_ALERTS = (
    "ALERT_CERTIFICATE",
    "ALERT_BAD_CERTIFICATE",
    "ALERT_UNKNOWN_CA",
    "ALERT_UNSUPPORTED_CERTIFICATE",
)


@dataclass(frozen=True, slots=True)
class Network:
    """How connections are made."""

    tls: Tls | None
    connect_timeout: float
    max_connections: int

    def context(self) -> ssl.SSLContext:
        return self.tls.context() if self.tls else _context_without_cas()

    def request(self, send: Send, deadline: float) -> httpx.Request:
        extensions: dict[str, object] = {"timeout": _Timeouts(deadline, self.connect_timeout)}
        if self.tls and self.tls.server_name:
            extensions["sni_hostname"] = self.tls.server_name
        method = "GET" if send.body is None else "POST"
        url = _url(send.node + send.target)
        return httpx.Request(method, url, headers=send.headers, content=send.body, extensions=extensions)


class Pool(Generic[C]):
    """Idle connections by node and TLS context. The caller closes the connections that it returns."""

    def __init__(self, network: Network, connect: Callable[[ssl.SSLContext], C]) -> None:
        self._network = network
        self._connect = connect
        self._lock = threading.Lock()
        self._idle: list[tuple[str, ssl.SSLContext, C]] = []
        self._in_use = 0
        self._is_closed = False

    def take(self, send: Send) -> tuple[str, ssl.SSLContext, C]:
        context = self._network.context()
        with self._lock:
            if send.is_limited and self._in_use >= self._network.max_connections:
                message = f"{self._in_use} calls are in flight: make fewer at a time, or raise max_connections"
                raise StoreError("client-overloaded", message, True, 0.01)
            self._in_use += 1
            for index in reversed(range(len(self._idle))):
                if self._idle[index][:2] == (send.node, context):
                    return self._idle.pop(index)
        return send.node, context, self._connect(context)

    def give_back(self, taken: tuple[str, ssl.SSLContext, C], *, is_reusable: bool) -> C | None:
        with self._lock:
            self._in_use -= 1
            if self._is_closed or not is_reusable:
                return taken[2]
            self._idle.append(taken)
            return self._idle.pop(0)[2] if len(self._idle) > _MAX_IDLE else None

    def close(self) -> list[C]:
        with self._lock:
            idle, self._idle, self._is_closed = self._idle, [], True
        return [connection for _, _, connection in idle]


class ReplyReader:
    """Collects a response within the limits of time and size."""

    def __init__(self, response: httpx.Response, deadline: float) -> None:
        self._response = response
        self._deadline = deadline
        self._body = bytearray()

    def add(self, chunk: bytes) -> None:
        self._body += chunk
        if len(self._body) > _MAX_RESPONSE_BYTES:
            raise httpx.ReadError(f"the response has over {_MAX_RESPONSE_BYTES} bytes")
        if now() > self._deadline:
            raise httpx.ReadTimeout("the response is incomplete")

    def reply(self) -> Reply:
        lines = self._response.headers.raw
        headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in lines}
        return Reply(self._response.status_code, headers, bytes(self._body))


def send_failure(send: Send, error: Exception) -> StoreError:
    """A failure is definite only if no node can have read the request."""
    causes: list[BaseException] = [error]
    while len(causes) < 8 and (cause := causes[-1].__cause__ or causes[-1].__context__):
        causes.append(cause)
    detail = f"{send.node}: {next((str(cause) for cause in causes if str(cause)), type(error).__name__)}"
    reasons = [str(getattr(cause, "reason", "")) for cause in causes if isinstance(cause, ssl.SSLError)]
    if any(alert in reason for reason in reasons for alert in _CERTIFICATE_ALERTS):
        return NodeError("unauthenticated", f"the client certificate is missing or refused at {detail}", True)
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return NodeError("unreachable", f"no connection to {detail}", True)
    if isinstance(error, httpx.TimeoutException):
        return NodeError("deadline-passed", f"{send.node} did not respond within {send.timeout:.3g} s", False)
    return NodeError("connection-lost", f"the connection ended at {detail}", False)


class _Timeouts(dict[str, float]):
    """httpx has a timeout for each phase of a request. Here each phase gets what is left until one deadline."""

    def __init__(self, deadline: float, connect: float) -> None:
        super().__init__(connect=connect)
        self._deadline = deadline

    def get(self, key: str, default: object = None, /) -> Any:
        left = max(self._deadline - now(), 0.001)
        return min(left, super().get(key, left))


@functools.lru_cache(maxsize=256)
def _url(text: str) -> httpx.URL:
    return httpx.URL(text)


@functools.cache
def _context_without_cas() -> ssl.SSLContext:
    # Without a context, httpx would load all CAs for each connection, even for plaintext.
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
