"""The processes of one row of the table of faults: a store with completed keys, and a service for each target."""

import asyncio
import base64
import contextlib
import secrets
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from .. import wire
from ..processes import START_LIMIT_S, eventually
from ..relay import Relay
from ..shop import Service
from ..store import TENANT, Node, Store
from ..targets import Target
from ..values import Object, require
from .caller import CLOSED, MARK, OPEN, Caller
from .fleet import Setup

#: Completed keys of each policy. Callers retry each many times, because completing more would take most of a row.
_KEYS = 16
#: Time between the turns of two callers. All at once would overload the driver, whose relays would fall silent.
_TURN_S = 0.7


class Scene:
    """Each row has new processes, so that no client remembers an earlier fault. They end when the stack is closed."""

    def __init__(self, setup: Setup, size: int, members: Object, stack: contextlib.ExitStack) -> None:
        """`members` are added to the configuration of each server."""
        self.setup = setup
        self.size = size
        self.stack = stack
        self.folder = Path(tempfile.mkdtemp(prefix="faults-", dir=setup.folder))
        self.callers: list[Caller] = []
        self._members = members
        self._completed: dict[str, list[str]] = {}

    async def start_store(self, nodes: list[Node]) -> None:
        """Starts the nodes, and completes keys."""
        store = Store(nodes)
        self.stack.callback(store.kill)
        await store.start()
        await self.complete_keys(nodes)

    async def complete_keys(self, nodes: list[Node]) -> None:
        """Completes new keys through these nodes, as another process of a service would. Callers then retry those."""
        for policy in (OPEN, CLOSED):
            keys = self._completed[policy] = [f"{MARK}{secrets.token_hex(8)}" for _ in range(_KEYS)]
            await asyncio.gather(*(_complete(nodes[at % len(nodes)], key, policy) for at, key in enumerate(keys)))

    async def ways_to(self, nodes: Sequence[Node]) -> list[Relay]:
        """Starts a relay to each node."""
        ways = [Relay(node.port) for node in nodes]
        await asyncio.gather(*(way.start(self.stack) for way in ways))
        return ways

    def add(self, target: Target, node_ports: list[int], ways: Sequence[Relay] = ()) -> Caller:
        """Adds a service whose client is given these ports. `start_services` starts it."""
        service = Service(target.name, self.folder, node_ports, self._members)
        self.callers.append(Caller(service, list(ways), self._completed, self.size))
        return self.callers[-1]

    async def start_services(self) -> None:
        """Starts all services, and waits until they replay."""
        await asyncio.gather(*(caller.service.start(self.stack) for caller in self.callers))
        for caller in self.callers:
            require(await eventually(caller.is_warm, START_LIMIT_S), f"{caller.service.name} does not replay")

    async def start_direct_services(self, nodes: list[Node]) -> None:
        """Adds and starts a service for each target, with nothing between its client and the nodes."""
        for target in self.setup.targets:
            self.add(target, [node.port for node in nodes])
        await self.start_services()

    async def in_turns(self, begin: Callable[[Caller], Awaitable[Awaitable[object]]]) -> None:
        """Lets one caller after the other begin, and then waits for all that they have begun."""
        begun: list[asyncio.Future[object]] = []
        for caller in self.callers:
            begun.append(asyncio.ensure_future(await begin(caller)))
            await asyncio.wait(begun[-1:], timeout=_TURN_S)
        await asyncio.gather(*begun)


async def _complete(node: Node, key: str, policy: str) -> None:
    store, path, name = Store([node]), f"/plain/{policy}", {"tenant": TENANT, "key": key}
    request: Object = {
        "method": "POST",
        "path": path,
        "headers": wire.JSON,
        "body_base64": base64.b64encode(b"{}").decode(),
    }
    grant = await store.call("reserve", {**name, "endpoint": f"POST {path}", "request": request})
    await store.call("complete", {**name, "token": grant["token"], "envelope": {"status": 201}})
