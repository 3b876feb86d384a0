"""A blocking connection. Each wait for the node pauses for the watch of its send, so a late send needs no thread."""

import contextlib
import os
import selectors
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any

from .._core.runtime import Reply, Watch
from . import clock
from .connections import Route, failure_of_all, keep_alive
from .http1 import ResponseParser


class BlockingConnection:
    """Its methods raise `OSError`, also if the watch gives the send up."""

    def __init__(self, route: Route, deadline: float, watch: Watch[Any] | None) -> None:
        self.opened_at = clock.now()
        self._socket = _connect(route, deadline, watch)
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            keep_alive(self._socket)
            if route.context:
                self._socket = route.context.wrap_socket(
                    self._socket, server_hostname=route.server_name, do_handshake_on_connect=False
                )
                _wait(self._socket, self._socket.do_handshake, deadline, watch)
        except BaseException:
            self.close()
            raise

    def exchange(self, request: memoryview, parser: ResponseParser, deadline: float, watch: Watch[Any] | None) -> Reply:
        unsent = request
        # A server that closes early may have sent its reason: a response, or a TLS alert.
        with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
            while unsent:
                unsent = unsent[_wait(self._socket, partial(self._socket.send, unsent), deadline, watch) :]
        while True:
            if reply := parser.feed(_wait(self._socket, partial(self._socket.recv, 64 * 1024), deadline, watch)):
                return reply

    def is_ready(self) -> bool:
        try:
            self._socket.settimeout(0)
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
        return False

    def close(self) -> None:
        self._socket.close()


class _GivenUpError(OSError):
    """The call moves to another node."""


def _connect(route: Route, deadline: float, watch: Watch[Any] | None) -> socket.socket:
    """Tries each address of the host. `socket.create_connection` could not go on after a pause for the watch."""
    failures: list[OSError] = []
    timeout = _left(deadline)
    addresses = socket.getaddrinfo(route.host, route.port, 0, socket.SOCK_STREAM)
    # The time of a slow name server is not taken from the addresses.
    deadline = clock.now() + timeout
    for tried, (family, kind, protocol, _, address) in enumerate(addresses):
        # A silent address must leave time for the others, or a store that is up would look unreachable.
        share = (deadline - clock.now()) / (len(addresses) - tried)
        try:
            with contextlib.ExitStack() as on_failure:
                opened = on_failure.enter_context(socket.socket(family, kind, protocol))
                _wait(opened, _connector(opened, address), clock.now() + share, watch)
                on_failure.pop_all()
                return opened
        except _GivenUpError:
            raise
        except OSError as error:
            failures.append(error)
    raise failure_of_all(failures)


def _connector(opened: socket.socket, address: Any) -> Callable[[], None]:
    """The kernel keeps connecting after a timeout of `connect`, so further steps only wait for the result."""
    has_begun = False

    def step() -> None:
        nonlocal has_begun
        if not has_begun:
            has_begun = True
            opened.connect(address)
            return
        with selectors.DefaultSelector() as selector:
            selector.register(opened, selectors.EVENT_WRITE)
            if not selector.select(opened.gettimeout()):
                raise TimeoutError
        if code := opened.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))

    return step


def _wait[T](opened: socket.socket, step: Callable[[], T], deadline: float, watch: Watch[Any] | None) -> T:
    while watch and watch.check_at < deadline:
        # A timeout of zero would make the socket non-blocking.
        opened.settimeout(min(max(watch.check_at - clock.now(), 0.001), _left(deadline)))
        try:
            return step()
        except TimeoutError as error:
            # With a number it is the kernel that has ended the connection.
            if error.errno:
                raise
        if watch.gives_up(clock.now()):
            raise _GivenUpError
    opened.settimeout(_left(deadline))
    return step()


def _left(deadline: float) -> float:
    if (left := deadline - clock.now()) <= 0:
        raise TimeoutError
    return left
