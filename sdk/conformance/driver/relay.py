"""A path to a node that fails as networks and load balancers do: in silence. `Link` has the faults of scenarios."""

import asyncio
import contextlib
from collections.abc import Callable

from .processes import free_port
from .wire import HOST


class Processor:
    """The one processor of a small node. A new connection takes it for as long as three calls, as a handshake does."""

    CALL_S = 0.02

    def __init__(self, mark: bytes) -> None:
        """`mark` is in each call once."""
        self.connections = 0
        self._mark = mark
        self._free_at = 0.0

    async def connect(self) -> None:
        """Waits until a new connection has had its turn."""
        self.connections += 1
        await self._work(3)

    async def read(self, data: bytes) -> None:
        """Waits until the calls in these bytes have had their turns."""
        if calls := data.count(self._mark):
            await self._work(calls)

    async def _work(self, calls: int) -> None:
        now = asyncio.get_running_loop().time()
        self._free_at = max(self._free_at, now) + calls * self.CALL_S
        await asyncio.sleep(self._free_at - now)


class Relay:
    """A TCP proxy. It knows no protocol, so it serves clients over HTTP/JSON and over gRPC alike."""

    def __init__(self, node_port: int | None) -> None:
        self.port = free_port()
        #: Where new connections lead. Without it they are accepted, and stay silent.
        self.node_port = node_port
        #: All that was passed to the node.
        self.passed = bytearray()
        #: All that was sent on connections after they were silenced.
        self.dropped = bytearray()
        #: A call with these bytes ends its client's connection, and is kept for `deliver`.
        self.trap: bytes | None = None
        #: Is called when a call has been trapped, before its client notices.
        self.on_trap: Callable[[], None] | None = None
        #: With it, the node is slow.
        self.processor: Processor | None = None
        #: While it is cleared, what the node sends is held back.
        self.flowing = asyncio.Event()
        self.flowing.set()
        self._listener: asyncio.Server | None = None
        self._trapped: list[tuple[bytes, asyncio.StreamWriter]] = []
        self._live: set[asyncio.StreamWriter] = set()

    async def start(self, stack: contextlib.ExitStack) -> None:
        """Listens until the stack is closed."""
        self._listener = await asyncio.start_server(self._accept, HOST, self.port, backlog=1024)
        stack.callback(self.refuse_connections)

    def refuse_connections(self) -> None:
        """Stops listening. The connections that are open stay so."""
        if self._listener:
            self._listener.close()

    def cut_connections(self) -> None:
        """Breaks the connections that are open now, unless they were silenced."""
        for client in self._live:
            client.transport.abort()
        self._live.clear()

    def silence_connections(self) -> None:
        """Drops all further bytes of the connections that are open now."""
        self._live.clear()

    def deliver(self, key: str) -> None:
        """Passes the first trapped call on a key to the node. Its response is dropped."""
        data, node = next(each for each in self._trapped if key.encode() in each[0])
        node.write(data)

    async def _accept(self, from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with contextlib.closing(client), contextlib.suppress(OSError, asyncio.CancelledError):
            if self.node_port is None:
                await from_client.read()
                return
            self._live.add(client)
            if self.processor:
                await self.processor.connect()
            from_node, node = await asyncio.open_connection(HOST, self.node_port)
            with contextlib.closing(node):
                await asyncio.gather(self._calls(from_client, client, node), self._responses(from_node, client))

    async def _calls(
        self, reader: asyncio.StreamReader, client: asyncio.StreamWriter, node: asyncio.StreamWriter
    ) -> None:
        while data := await reader.read(1024 if self.processor else 65_536):
            if self.processor:
                await self.processor.read(data)
            if self.trap and self.trap in data:
                self._trapped.append((data, node))
                self._live.discard(client)
                client.transport.abort()
                if self.on_trap:
                    self.on_trap()
                return
            if client in self._live:
                self.passed += data
                node.write(data)
            else:
                self.dropped += data
        node.close()

    async def _responses(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        while data := await reader.read(65_536):
            await self.flowing.wait()
            if client in self._live:
                client.write(data)
        if client in self._live:
            client.close()
