"""The connection between a server under test and its store, which scenarios cut, delay or redirect."""

import asyncio
import contextlib
import json
from collections.abc import Callable
from urllib.parse import parse_qs, urlsplit

from . import wire
from .bug import Bug
from .processes import free_port
from .values import Object


class Link:
    """A TCP proxy. With `bug_of`, which returns the bug of a tenant, it reads HTTP/JSON and plants those bugs."""

    def __init__(self, bug_of: Callable[[str], Bug] | None = None) -> None:
        self.port = free_port()
        #: All that was passed to the store.
        self.passed = bytearray()
        self._bug_of = bug_of
        self._store_port: int | None = None
        self._listener: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._flowing = asyncio.Event()

    async def connect(self, store_port: int) -> None:
        """Passes traffic to this port. Connections to another one are cut."""
        if store_port != self._store_port:
            self.cut()
            self._store_port = store_port
            self._listener = await asyncio.start_server(self._accept, wire.HOST, self.port, backlog=1024)
        self._flowing.set()

    def cut(self) -> None:
        """Breaks all connections, and refuses new ones."""
        if self._listener:
            self._listener.close()
        self._listener = self._store_port = None
        for writer in self._writers:
            writer.transport.abort()

    def delay(self) -> None:
        """Holds back what the store sends, until the next `connect`."""
        self._flowing.clear()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            if self._store_port and self._bug_of:
                await wire.answer_requests(self._forward, reader, writer)
            elif self._store_port:
                from_store, to_store = await asyncio.open_connection(wire.HOST, self._store_port)
                await asyncio.gather(self._copy(reader, to_store, False), self._copy(from_store, writer, True))
        self._writers.discard(writer)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_answer: bool) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while (data := await reader.read(65_536)) and not writer.is_closing():
                if is_answer:
                    await self._flowing.wait()
                else:
                    self.passed += data
                writer.write(data)
                await writer.drain()

    async def _forward(self, request: wire.Request, writer: asyncio.StreamWriter) -> None:
        # Calls in a session in JSON would pass without their bugs.
        if not (self._bug_of and self._store_port) or request.target == "/v1/session":
            raise ConnectionResetError
        url = urlsplit(request.target)
        name = url.path.split("/")[2]
        call: Object = request.json() or {member: values[0] for member, values in parse_qs(url.query).items()}
        bug = self._bug_of(call.get("reserve", call).get("tenant") or url.path.split("/")[-1])
        name, answer = bug.call(name, call) or (name, None)
        if answer is not None:
            writer.write(wire.json_response(answer).encode())
            return
        if request.method == "POST":
            request.target, request.body = f"/v1/{name}", json.dumps(call).encode()
        self.passed += request.body
        await asyncio.sleep(bug.call_delay_s)
        response = await wire.send(self._store_port, request)
        if not response.complete:
            raise ConnectionResetError
        if (reply := response.json()) is not None:
            bug.reply(name, reply)
            response.body = json.dumps(reply).encode()
        await self._flowing.wait()
        writer.write(response.encode())
