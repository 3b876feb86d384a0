"""Kills services and store nodes under load: no key has a second effect without `possible_duplicate`."""

import asyncio
import base64
import itertools
import json
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from ..scenario import build_request
from ..store import Node
from ..targets import Server
from ..values import Object, fencing_order, require
from ..wire import Request
from .fleet import Fleet, Setup, all_or_first_failure

_CALLERS_PER_SERVER = 2
_MAX_WORK_S = 1.6
_MAX_PAUSE_S = 0.5
#: Processes that are down at a time. Two of them may be nodes, which stops the region.
_MAX_DOWN = 3
_SHARE_OF_NODES = 0.25
#: Further kills of a short run, while none has interrupted an execution.
_SPARE_KILLS = 30
#: Paths whose keys are held after a crash: by default, and under `critical`.
_HOLDING = ("/plain/short", "/plain/hold")


@dataclass
class Operation:
    """The history of one key."""

    key: str
    #: Whether its policy has `on_lapse = "hold"`.
    holds: bool
    work_s: float
    #: What the handler reported in each effect; `None` if it ran unprotected.
    executions: list[Object | None] = field(default_factory=list[Object | None])
    #: The bodies of responses that were marked as stored.
    stored_bodies: set[bytes] = field(default_factory=set[bytes])
    is_unknown: bool = False

    async def observe(self, report: Object) -> Object:
        """Records an effect, whose response names it."""
        self.executions.append(report["execution"])
        body = _body(self.key, len(self.executions))
        await asyncio.sleep(self.work_s)
        return {"status": 201, "headers": [], "body_base64": base64.b64encode(body).decode()}

    def check(self) -> None:
        """Raises a `Violation` if the history breaks a promise."""
        granted = [execution for execution in self.executions if execution]
        require(len(granted) == len(self.executions), f"{self.key} was executed unprotected")
        granted.sort(key=lambda execution: fencing_order(execution["fencing_token"]))
        history = f"{self.key}: {[(each['fencing_token'], each['possible_duplicate']) for each in granted]}"
        require(len({each["fencing_token"] for each in granted}) == len(granted), f"a grant ran twice: {history}")
        require(all(each["possible_duplicate"] for each in granted[1:]), f"an unmarked second effect: {history}")
        require(not self.holds or len(granted) <= 1, f"a second effect under hold: {history}")
        require(self.holds or not self.is_unknown, f"an unknown outcome under regrant: {history}")
        require(len(self.stored_bodies) <= 1, f"{self.key} has several stored responses: {self.stored_bodies}")
        bodies = {_body(self.key, number + 1) for number in range(len(granted))}
        require(self.stored_bodies <= bodies, f"{self.key} has a response of no effect: {self.stored_bodies}")


async def run(setup: Setup, kills: int) -> Object:
    """Runs the test and returns its figures. Raises a `Violation` if a promise is broken."""
    fleet = Fleet(setup, replicated=True)
    operations: list[Operation] = []
    killed: list[Node | Server] = []
    over = asyncio.Event()
    numbers = itertools.count()

    async def caller() -> None:
        while not over.is_set():
            key = f"kill-{next(numbers)}"
            dice = random.Random(f"{setup.seed}/{key}")
            operation = fleet.ledger.observers[key] = Operation(key, dice.random() < 0.3, dice.random() * _MAX_WORK_S)
            operations.append(operation)
            request = build_request({"path": dice.choice(_HOLDING) if operation.holds else "/plain/regrant"}, key)
            await asyncio.gather(*(_call(fleet, operation, request, dice) for _ in range(dice.choice((1, 1, 2)))))
            await _call(fleet, operation, request, dice)

    def repeated() -> int:
        return sum(len(operation.executions) > 1 for operation in operations)

    def is_enough() -> bool:
        return len(killed) >= (kills if repeated() else kills + _SPARE_KILLS)

    async def killer() -> None:
        await _kill_at_random(fleet, is_enough, killed, random.Random(setup.seed))
        over.set()

    async with fleet.running():
        callers = [caller() for _ in range(_CALLERS_PER_SERVER * len(fleet.servers))]
        await all_or_first_failure(*(asyncio.create_task(work) for work in (killer(), *callers)))
    for operation in operations:
        operation.check()
    require(repeated(), "no kill interrupted an execution, so the run shows nothing")
    return {
        "kills of services": sum(isinstance(victim, Server) for victim in killed),
        "kills of nodes": sum(isinstance(victim, Node) for victim in killed),
        "keys": len(operations),
        "keys executed again, marked as possible duplicates": repeated(),
        "keys held with an unknown outcome": sum(operation.is_unknown for operation in operations),
    }


async def _call(fleet: Fleet, operation: Operation, request: Request, dice: random.Random) -> None:
    response = await fleet.call(request, dice)
    if response.json().get("code") == "outcome-unknown":
        operation.is_unknown = True
        return
    require(response.status == 201, f"{operation.key} got {response.status}: {response.body!r}")
    if response.header("idempotency-status") != "unrecorded":
        operation.stored_bodies.add(response.body)


async def _kill_at_random(
    fleet: Fleet, is_enough: Callable[[], bool], killed: list[Node | Server], dice: random.Random
) -> None:
    nodes = fleet.store.nodes if len(fleet.store.nodes) > 1 else []
    down: dict[Node | Server, asyncio.Task[None]] = {}
    try:
        while not is_enough():
            await asyncio.sleep(0.2 + dice.random() * _MAX_PAUSE_S)
            victim = dice.choice(nodes) if nodes and dice.random() < _SHARE_OF_NODES else dice.choice(fleet.servers)
            while victim in down or len(down) == _MAX_DOWN or sum(node in down for node in nodes) == 2:
                await asyncio.wait(down.values(), return_when=asyncio.FIRST_COMPLETED)
                for started in [each for each, starting in down.items() if starting.done()]:
                    await down.pop(started)
            victim.kill()
            killed.append(victim)
            down[victim] = asyncio.create_task(victim.start())
        await asyncio.gather(*down.values())
    finally:
        for starting in down.values():
            starting.cancel()


def _body(key: str, effect: int) -> bytes:
    return json.dumps({"key": key, "effect": effect}).encode()
