"""A node on the test's event loop, which takes single requests and sessions and answers when the test says so."""

import asyncio
import contextlib
import json
import re
import time
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from typing import Any

from simulation import grant
from support import LIMIT

OUTCOMES: dict[str, dict[str, Any]] = {
    "reserve": grant(start_within_ms=60_000, finish_within_ms=60_000),
    "complete": {"outcome": "completed", "recorded": "answer", "expires_at_unix_ms": 1},
    "end": {"outcome": "stored", "expires_at_unix_ms": 1},
    "withdraw": {"completed": True},
    "release": {"outcome": "released"},
}
UNKNOWN = {"code": "key-unknown", "detail": "", "definite": True, "retryable": False}


async def until(is_met: Callable[[], object]) -> None:
    deadline = time.monotonic() + LIMIT
    while not is_met():
        assert time.monotonic() < deadline, "the condition was not met in time"
        await asyncio.sleep(0.002)


@dataclass
class Taken:
    """A call that the node has read. `line` is empty for a single request."""

    method: str
    line: dict[str, Any]
    writer: asyncio.StreamWriter

    def answer(self, status: int = 200, body: dict[str, Any] | None = None) -> None:
        if body is None:
            status, body = (200, OUTCOMES[self.method]) if self.method in OUTCOMES else (404, UNKNOWN)
        if self.line:
            write_line(self.writer, id=self.line["id"], status=status, headers={}, body=body, of_a_later_version=1)
        else:
            text = json.dumps(body)
            self.writer.write(f"HTTP/1.1 {status} \r\ncontent-length: {len(text)}\r\n\r\n{text}".encode())


def write_line(writer: asyncio.StreamWriter, **members: Any) -> None:
    writer.write(json.dumps(members).encode() + b"\n")


class ScriptedNode:
    """`upgrade` is `accept`, `refuse`, `ignore` or `close`. It keeps calls in `held` while `holds` is true."""

    def __init__(self) -> None:
        self.address = ""
        self.upgrade = "accept"
        #: An accepted upgrade is answered while this is set.
        self.may_open = asyncio.Event()
        self.may_open.set()
        self.limits = {"max_in_flight": 64, "max_new_calls": 56}
        self.holds = False
        self.held: list[Taken] = []
        self.taken: list[Taken] = []
        self.upgrades: list[bytes] = []
        self.sessions: list[asyncio.StreamWriter] = []
        self.connections: list[asyncio.StreamWriter] = []

    def answer_all(self) -> None:
        held, self.held, self.holds = self.held, [], False
        for call in held:
            call.answer()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = re.search(rb"content-length: (\d+)", head)
                await reader.readexactly(int(length[1]) if length else 0)
                call = Taken(head.split()[1].split(b"/")[2].decode(), {}, writer)
                if call.method == "topology":
                    call.answer(200, {"partitions": 1, "nodes": [], "leaders": [None]})
                elif call.method != "session":
                    self._take(call)
                else:
                    self.upgrades.append(head)
                    if self.upgrade == "refuse":
                        call.answer(400, {})
                    elif self.upgrade != "ignore":
                        return await self._serve_session(reader, writer) if self.upgrade == "accept" else None

    async def _serve_session(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self.may_open.wait()
        self.sessions.append(writer)
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nupgrade: holdfast-session\r\n\r\n")
        write_line(writer, **self.limits)
        while line := await reader.readline():
            self._take(Taken(json.loads(line)["method"], json.loads(line), writer))

    def _take(self, call: Taken) -> None:
        self.taken.append(call)
        if self.holds:
            self.held.append(call)
        else:
            call.answer()


@contextlib.asynccontextmanager
async def scripted_node() -> AsyncGenerator[ScriptedNode]:
    node = ScriptedNode()
    listener = await asyncio.start_server(node.serve, "127.0.0.1", 0, limit=2**21)
    node.address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    with contextlib.closing(listener):
        yield node
