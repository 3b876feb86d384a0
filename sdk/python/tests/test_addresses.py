"""A name of the store with several addresses, of which the first are silent."""

import contextlib
import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support import REQUEST

from holdfast_client import Client, Envelope, RetryPolicy


@pytest.fixture
def silent_port() -> Iterator[int]:
    """The kernel ignores new connections while the queue of a listener is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, contextlib.ExitStack() as waiting:
        with contextlib.suppress(TimeoutError):
            while True:
                waiting.enter_context(socket.create_connection(listener.getsockname(), 0.1))
        yield listener.getsockname()[1]


@pytest.mark.parametrize("silent", [1, 2])
def test_every_address_gets_its_share_of_the_time(
    make_client: Callable[..., Client], store: str, silent_port: int, silent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resolve(_host: str, _port: int, *args: Any) -> Any:
        ports = [*[silent_port] * silent, int(store.partition(":")[2])]
        return [address for port in ports for address in look_up("127.0.0.1", port, *args)]

    look_up = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    client = make_client("localhost:1", connect_timeout=3, attempt_timeout=3, retry=RetryPolicy(attempts=1))
    assert client.run("k", REQUEST, lambda _: Envelope(204)).status == "executed"
