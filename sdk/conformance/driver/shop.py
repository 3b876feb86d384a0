"""A server under test that gets orders from tests, in place of the requests of scenarios."""

import asyncio
import collections
import contextlib
import dataclasses
import json
import re
import secrets
from pathlib import Path

from . import wire
from .ledger import Ledger
from .relay import Relay
from .store import Node
from .targets import TARGETS, Server
from .values import Object

#: Matches the `X-Request-Id` of an order. Each order has its own, also if it is a retry.
ORDER_MARK = re.compile(rb"order-[0-9a-f]{16}")


class Service:
    """Sends orders to a server, and records their executions. `members` are added to the server's configuration."""

    def __init__(self, name: str, folder: Path, node_ports: list[int], members: Object) -> None:
        self.name = name
        #: The executions of each key. One that is unprotected is `None`.
        self.executions = collections.defaultdict[str, list[Object | None]](list)
        #: The handler of such a key waits for its status, and adds `Retry-After` to a 429. Others return 201 at once.
        self.statuses: dict[str, asyncio.Future[int]] = {}
        #: The handler of such a key stores a checkpoint with this name.
        self.checkpoints: dict[str, str] = {}
        #: Each call of a saga, such as `undo a`, with the answer that it waits for.
        self.saga_calls = asyncio.Queue[tuple[str, asyncio.Future[Object]]]()
        self._ledger = Ledger(self)
        # Each process finds a silent node by itself. A single worker is forked like several.
        target = dataclasses.replace(TARGETS[name], workers=1)
        self.server = Server(target, folder, self._ledger, node_ports, {"plain": {}, "observing": {"stage": "observe"}})
        self.process = self.server.processes[self.server.port]
        if members:
            self.server.configure(members)

    async def start(self, stack: contextlib.ExitStack) -> None:
        """Serves until the stack is closed."""
        stack.callback(self.server.kill)
        stack.callback((await self._ledger.start()).close)
        await self.server.start()

    async def order(self, key: str | None = None, policy: str = "long", body: Object | None = None) -> str:
        """Returns the status of the response, with its `Idempotency-Status` if it has one."""
        key = key or secrets.token_hex()
        headers = [*wire.JSON, ("idempotency-key", key), ("conformance-case", key)]
        headers.append(("x-request-id", f"order-{secrets.token_hex(8)}"))
        request = wire.Request("POST", f"/plain/{policy}", headers=headers, body=json.dumps(body or {}).encode())
        response = await wire.send(self.server.port, request)
        return f"{response.status} {response.header('idempotency-status') or ''}".strip()

    async def order_without_key(self, policy: str, mount: str = "plain") -> int | None:
        """Returns the status of the response."""
        headers = [*wire.JSON, ("conformance-case", "no-key")]
        request = wire.Request("POST", f"/{mount}/{policy}", headers=headers, body=b"{}")
        return (await wire.send(self.server.port, request)).status

    async def observe(self, report: Object) -> Object:
        """Returns the answer to the report of a handler or step."""
        if "action" in report:
            answer = asyncio.Future[Object]()
            self.saga_calls.put_nowait((f"{report['action']} {report['step']}", answer))
            return await answer
        key = report["case"]
        self.executions[key].append(report["execution"])
        status = await self.statuses[key] if key in self.statuses else 201
        headers = [["retry-after", "1"]] if status == 429 else []
        script: Object = {"status": status, "headers": headers, "body_base64": ""}
        if key in self.checkpoints:
            script["checkpoint"] = {"name": self.checkpoints[key], "data": ""}
        return script


class Shop(Service):
    """Its client reaches its own region and another one through relays. With `is_one_region`, both are in its own."""

    def __init__(self, name: str, folder: Path, near: Node, far: Node, *, is_one_region: bool = False) -> None:
        self.near = Relay(near.port)
        self.far = Relay(far.port)
        if is_one_region:
            super().__init__(name, folder, [self.near.port, self.far.port], {})
        else:
            super().__init__(name, folder, [self.near.port], {"elsewhere": [f"{wire.HOST}:{self.far.port}"]})

    async def start(self, stack: contextlib.ExitStack) -> None:
        """Serves until the stack is closed."""
        await asyncio.gather(self.near.start(stack), self.far.start(stack))
        await super().start(stack)
