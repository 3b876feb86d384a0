"""Fixtures that all tests of governance share."""

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from nodes import Node, start_node
from support.processes import Processes


@pytest.fixture(scope="session")
def holdfast() -> Path:
    """The program under test."""
    return Path(os.environ["HOLDFAST_BIN"])


@pytest.fixture(scope="session")
def soak_out() -> Path:
    """The folder for the figures of tests marked `soak`."""
    return Path(os.environ["HOLDFAST_SOAK_OUT"])


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """Starts processes that end with the test. The report of a failed test has the ends of their logs."""
    with Processes(tmp_path / "logs") as started:
        yield started


@pytest.fixture
def node(holdfast: Path, processes: Processes, tmp_path: Path) -> Node:
    """A new single node."""
    return start_node(holdfast, processes, tmp_path / "data")


@pytest.fixture
def bank() -> Iterator[tuple[int, list[str]]]:
    """The port of a service, and the key that it has received with each request. Keys `failing…` get a 500."""
    received: list[str] = []

    class Charges(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("content-length", 0)))
            received.append(self.headers.get("idempotency-key", ""))
            self.send_response(500 if received[-1].startswith("failing") else 201)
            self.send_header("content-length", "0")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Charges) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server.server_port, received
        server.shutdown()
