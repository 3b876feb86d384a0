"""The parser of responses, and the reuse of connections."""

import contextlib
import random
import socket
import threading
import time
from collections.abc import Callable, Generator
from typing import Any, cast

import pytest
from support import LIMIT, REQUEST

from holdfast_client import Client, Mismatch, RetryPolicy, StoreError
from holdfast_client._core.runtime import Reply
from holdfast_client._io.http1 import ProtocolError, ResponseParser

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
MISMATCH = OK + b'content-length: 22\r\n\r\n{"outcome":"mismatch"}'
RESPONSES = [
    (OK + b"Content-Length:\t4 \r\n\r\nbo\r\n", 200, b"bo\r\n", True),
    (CHUNKED + b"2;a=b\r\nbo\r\nA\r\n0123456789\r\n0\r\nTrailer: 1\r\n\r\n", 200, b"bo0123456789", True),
    (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 304\r\ncontent-length: 9\r\n\r\n", 304, b"", True),
    (OK + b"connection: Close\r\ncontent-length: 0\r\n\r\n", 200, b"", False),
    (b"HTTP/1.0 502 Bad Gateway\r\ncontent-length: 1\r\n\r\nx", 502, b"x", False),
    (OK + b"\r\nuntil the end", 200, b"until the end", False),
]


def parse(data: bytes, rng: random.Random) -> tuple[Reply, bool]:
    parser = ResponseParser()
    while True:
        size = rng.choice([1, 2, 7, 5000])
        piece, data = data[:size], data[size:]
        if reply := parser.feed(piece):
            return reply, parser.is_reusable


@pytest.mark.parametrize(("data", "status", "body", "is_reusable"), RESPONSES)
def test_any_split_gives_the_same_response(data: bytes, status: int, body: bytes, is_reusable: bool) -> None:
    for seed in range(50):
        reply, found = parse(data, random.Random(seed))
        assert (reply.status, reply.body, found) == (status, body, is_reusable), seed


@pytest.mark.parametrize("data", [data for data, *_ in RESPONSES[:-1]])
def test_a_cut_is_an_error_and_damage_raises_nothing_else(data: bytes) -> None:
    rng = random.Random(1)
    for at in range(len(data)):
        with pytest.raises(ProtocolError):
            parse(data[:at], rng)
        for byte in b"\0\r\n :-9\xff":
            with contextlib.suppress(ProtocolError):
                reply, _ = parse(data[:at] + bytes([byte]) + data[at + 1 :], rng)
                assert not set("\r\n\0") & set("".join(reply.headers.values()))


@pytest.mark.parametrize(
    "data",
    [
        OK + b"content-length: 1\r\ncontent-length: 2\r\n\r\nab",
        OK + b"content-length: -1\r\n\r\n",
        OK + b"content-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        CHUNKED + b"1\r\nab\r\n0\r\n\r\n",
        OK + b"a: " + b"x" * 70_000 + b"\r\n\r\n",
        b"SSH-2.0\r\n\r\n",
    ],
    ids=range(6),
)
def test_malformed_responses(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        parse(data, random.Random(1))


def test_a_response_has_a_size_limit() -> None:
    with pytest.raises(ProtocolError, match="has over"):
        ResponseParser().feed(OK + b"\r\n" + bytes(64 * 1024 * 1024))


@contextlib.contextmanager
def node(respond: Callable[[socket.socket], object]) -> Generator[str]:
    """Calls `respond` for each reserve, on connections that stay open."""

    def serve(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            while (request := connection.recv(65_536)).startswith(b"POST"):
                assert request.endswith(b"}")
                respond(connection)

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


def test_a_connection_is_reused_until_the_node_closes_it(make_client: Callable[..., Client]) -> None:
    used: list[socket.socket] = []

    def respond(connection: socket.socket) -> None:
        used.append(connection)
        connection.sendall(MISMATCH)

    with node(respond) as address:
        client = make_client(address, retry=RetryPolicy(attempts=1), attempt_timeout=LIMIT)
        assert [client.reserve("k", REQUEST), client.reserve("k", REQUEST)] == [Mismatch()] * 2
        used[0].shutdown(socket.SHUT_RDWR)
        client.settle()
        assert client.reserve("k", REQUEST) == Mismatch()
    assert used[0] is used[1] is not used[2]


def test_connections_have_tcp_keepalive(make_client: Callable[..., Client], monkeypatch: pytest.MonkeyPatch) -> None:
    def record(opened: socket.socket, *option: int) -> None:
        options.add(option)
        set_option(opened, *option)

    options, set_option = set[tuple[int, ...]](), cast(Any, socket.socket.setsockopt)
    monkeypatch.setattr(socket.socket, "setsockopt", record)
    with node(lambda connection: connection.sendall(MISMATCH)) as address:
        make_client(address).reserve("k", REQUEST)
    assert {(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1), (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5)} <= options


def test_a_response_that_trickles_ends_at_the_deadline(make_client: Callable[..., Client]) -> None:
    def trickle(connection: socket.socket) -> None:
        while True:
            connection.sendall(b"x")
            time.sleep(0.01)

    with node(trickle) as address, pytest.raises(StoreError, match="deadline-passed"):
        make_client(address, deadline=0.5).reserve("k", REQUEST)
