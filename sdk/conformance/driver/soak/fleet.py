"""Servers of several targets before one store."""

import asyncio
import contextlib
import random
import tempfile
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from pathlib import Path

from .. import wire
from ..bug import NO_BUG, Bug
from ..ledger import Ledger
from ..link import Link
from ..store import Store, single_node, three_nodes
from ..targets import MOUNTS, Server, Target
from ..values import Violation, difference

#: Time limit for an operation to end, with all its retries.
OPERATION_LIMIT_S = 90


@dataclass(frozen=True)
class Setup:
    """What a test runs with. The seed selects requests and victims; their timing is up to the machine."""

    targets: list[Target]
    folder: Path
    seed: int
    bug: Bug = NO_BUG
    #: The rows of the table of faults. Without any, all run.
    rows: tuple[str, ...] = ()
    #: The sizes in the table of cost. Without any, all are measured.
    bodies: tuple[str, ...] = ()
    #: The queues of the scenario `outage`. Without any, all run.
    queues: tuple[str, ...] = ()


class Fleet:
    """A store, and a server for each target."""

    def __init__(
        self, setup: Setup, replicated: bool, recover_every_ms: int | None = None, mounts: tuple[str, ...] = ("plain",)
    ) -> None:
        """With a bug the store is one node behind a link, whatever `replicated` says."""
        folder = Path(tempfile.mkdtemp(prefix="fleet-", dir=setup.folder))
        self._link = None if setup.bug is NO_BUG else Link(lambda _: setup.bug)
        if self._link:
            nodes = [single_node(folder, "store", "--advertise", f"{wire.HOST}:{self._link.port}")]
        else:
            nodes = three_nodes(folder) if replicated else [single_node(folder, "store")]
        ports = [self._link.port] if self._link else [node.port for node in nodes]
        self.store = Store(nodes)
        self.ledger = Ledger()
        options = {name: MOUNTS[name] for name in mounts}
        self.servers = [Server(t, folder, self.ledger, ports, options, recover_every_ms) for t in setup.targets]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Starts all processes, and kills them at the end."""
        try:
            await self.ledger.start()
            await self.store.start()
            if self._link:
                await self._link.connect(self.store.nodes[0].port)
            await asyncio.gather(*(server.start() for server in self.servers))
            yield
        finally:
            for server in self.servers:
                server.kill()
            self.store.kill()

    async def attempt(self, request: wire.Request, dice: random.Random) -> wire.Response | None:
        """Sends a request to a random server. Returns `None`, after a pause, if the caller has to retry."""
        response = await wire.send(dice.choice(self.servers).port, request)
        if response.complete and difference({"retryable": True}, response.json(), ""):
            return response
        await asyncio.sleep(0.1)
        return None

    async def call(self, request: wire.Request, dice: random.Random) -> wire.Response:
        """Retries a request on random servers until its response is final."""
        deadline = asyncio.get_running_loop().time() + OPERATION_LIMIT_S
        while not (response := await self.attempt(request, dice)):
            if asyncio.get_running_loop().time() > deadline:
                raise Violation(f"{request.header('idempotency-key')} has no final response in {OPERATION_LIMIT_S} s")
        return response


async def all_or_first_failure(*tasks: asyncio.Task[None]) -> None:
    """Waits for all tasks. If one fails, the others are cancelled."""
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
