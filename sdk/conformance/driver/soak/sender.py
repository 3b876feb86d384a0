"""The webhooks of the scenario `outage`: a sender that signs like Stripe and retries, and its receivers."""

import asyncio
import hmac
import itertools
import json
import random
import time
from collections.abc import Iterator

from .. import wire
from ..processes import REPOSITORY, Process, free_port, output_of, required_path
from ..store import TENANT
from .queues import WORKERS, Queue

_SECRET = "conformance"
_PATH = "/hooks/stripe"
#: The longest pauses before the retries of an event. The last one repeats, so the sender never gives up.
_PAUSES_S = (10, 20, 30)
_GATEWAY = """
listen = "{host}:{port}"
admin_listen = "{host}:0"
nodes = ["{node}"]
tenant = "{tenant}"

[[route]]
path = "{path}"
upstream = {upstream}
endpoint = "billing stripe"
webhook = {{ sender = "stripe", secret_file = "{secret_file}" }}
"""


class Middleware(Queue):
    """Each receiver has the middleware for Express, and the sender calls them in turn."""

    slots = 4

    async def start(self, databases: list[str]) -> list[Process]:
        return await self._receivers(databases, self._node, _SECRET)

    async def send(self, count: int) -> None:
        ports = itertools.cycle(self._ports)
        self._events = [asyncio.create_task(self._deliver(f"m{number}", ports)) for number in range(count)]
        for event in self._events:
            self._stack.callback(event.cancel)

    async def is_drained(self) -> bool:
        return all(event.done() for event in self._events)

    async def _receivers(self, databases: list[str], *protection: str) -> list[Process]:
        await output_of(REPOSITORY / "sdk/typescript/check", "setup")
        self._connections = asyncio.Semaphore(self.slots * len(databases))
        self._ports = [free_port() for _ in databases]
        return [
            self._process(f"worker-{number}", "node", WORKERS / "receiver.mjs", str(port), url, *protection)
            for number, (port, url) in enumerate(zip(self._ports, databases, strict=True))
        ]

    async def _deliver(self, event: str, ports: Iterator[int]) -> None:
        """Like Stripe, it ignores `Retry-After`, and takes any 2xx for a success."""
        dice = random.Random(event)
        for pause_s in itertools.chain(_PAUSES_S, itertools.repeat(_PAUSES_S[-1])):
            async with self._connections:
                response = await wire.send(next(ports), _signed(event))
            if response.status in range(200, 300):
                return
            await asyncio.sleep(dice.uniform(pause_s / 2, pause_s))


class Gateway(Middleware):
    """The sender calls one gateway, whose upstreams are the same receivers without their middleware."""

    async def start(self, databases: list[str]) -> list[Process]:
        receivers = await self._receivers(databases)
        upstream = json.dumps([f"http://{wire.HOST}:{port}" for port in self._ports])
        port, secret_file, file = free_port(), self._folder / "stripe.secret", self._folder / "gateway.toml"
        secret_file.write_text(_SECRET)
        route = {"path": _PATH, "upstream": upstream, "secret_file": secret_file}
        file.write_text(_GATEWAY.format(host=wire.HOST, port=port, node=self._node, tenant=TENANT, **route))
        gateway = self._process("gateway", required_path("HOLDFAST_BIN"), "gateway", "--config", file)

        async def is_ready() -> bool:
            return (await wire.send(port, wire.Request("POST", _PATH))).status == 400

        gateway.start()
        await gateway.wait_until(is_ready)
        self._ports = [port]
        return receivers


def _signed(event: str) -> wire.Request:
    body, now = json.dumps({"id": event, "type": "invoice.paid"}).encode(), int(time.time())
    signature = hmac.digest(_SECRET.encode(), b"%d.%s" % (now, body), "sha256").hex()
    return wire.Request("POST", _PATH, headers=[*wire.JSON, ("stripe-signature", f"t={now},v1={signature}")], body=body)
