"""Kills every saga in a step or an undo: each ends with all its effects once, or with each of them undone once."""

import asyncio
import base64
import json
import random
from dataclasses import dataclass, field

from .. import wire
from ..bug import Bug
from ..processes import eventually
from ..scenario import build_request
from ..store import TENANT
from ..targets import Server
from ..values import Object, require, require_match
from .fleet import OPERATION_LIMIT_S, Fleet, Setup, all_or_first_failure

_CALLERS_PER_SERVER = 10
_RECOVER_EVERY_MS = 1_000
#: How long a server collects sagas that have reached their place of death, so that one kill ends many.
_COLLECTING_S = 0.7
#: Servers that are down at a time.
_MAX_DOWN = 3


@dataclass
class Plan:
    """What the targets of a saga's steps do. Calls are named like `do s1` and `undo s0`."""

    steps: list[str]
    #: The step that is refused, if one is.
    refused: str | None
    #: Whether the caller retries. If not, only `recover` can finish the saga.
    caller_returns: bool
    #: The calls in which the process is killed, once each; true if that is after the effect.
    kills: dict[str, bool] = field(default_factory=dict[str, bool])
    #: The calls that are answered with "not now", once each.
    postponed: set[str] = field(default_factory=set[str])

    @staticmethod
    def draw(dice: random.Random) -> Plan:
        """Returns a random plan."""
        steps = [f"s{number}" for number in range(dice.randint(2, 5))]
        plan = Plan(steps, dice.choice(steps[1:]) if dice.random() < 0.5 else None, dice.random() < 0.5)
        calls = plan.effects() + ([f"do {plan.refused}"] if plan.refused else [])
        plan.kills = {call: dice.random() < 0.5 for call in dice.sample(calls, dice.choice((1, 1, 1, 2)))}
        plan.postponed = {call for call in calls if dice.random() < 0.05}
        return plan

    def effects(self) -> list[str]:
        """Returns the effects that the saga must have, in order."""
        if not self.refused:
            return [f"do {step}" for step in self.steps]
        done = self.steps[: self.steps.index(self.refused)]
        return [f"do {step}" for step in done] + [f"undo {step}" for step in reversed(done)]

    def check(self, key: str, effects: list[str], status: int | None, body: Object) -> None:
        """Raises a `Violation` unless the saga had these effects and ended with the matching response."""
        require_match(self.effects(), effects, f"the list of effects of {key}")
        expected: Object = {"status": 201, "results": [_result(key, step) for step in self.steps]}
        if self.refused:
            expected = {"status": 422, "code": "saga-refused", "step": self.refused}
        require_match(expected, {**body, "status": status}, f"the response of {key}")


class _Killer:
    """Kills a server soon after the first saga in it has reached its place of death, and starts it again."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.kills = 0
        self._wanted = asyncio.Event()
        self._killed = asyncio.Event()

    async def death(self) -> None:
        """Returns when the server has been killed."""
        self._wanted.set()
        await self._killed.wait()

    async def run(self, down: asyncio.Semaphore) -> None:
        while await self._wanted.wait():
            await asyncio.sleep(_COLLECTING_S)
            async with down:
                self.server.kill()
                self.kills += 1
                self._wanted.clear()
                self._killed.set()
                self._killed = asyncio.Event()
                await self.server.start()


class _Saga:
    """The services that a saga calls. Like real ones, they execute each idempotency key once."""

    def __init__(self, key: str, plan: Plan, killers: list[_Killer], bug: Bug) -> None:
        self.key, self.plan = key, plan
        #: The calls that took effect, by their key.
        self.effects: dict[str, str] = {}
        self.has_begun = False
        self.was_held = False
        self.killed_in: list[str] = []
        self.languages: set[str] = set()
        self._killers, self._bug = killers, bug

    async def observe(self, report: Object) -> Object:
        self._bug.report(report)
        self.has_begun = True
        call, result = f"{report['action']} {report['step']}", _result(self.key, report["step"])
        # The process may have been killed since it sent the report.
        killer = next((each for each in self._killers if each.server.has_process(report["pid"])), None)
        dies = killer is not None and call in self.plan.kills and call not in self.killed_in
        is_refused = call == f"do {self.plan.refused}"
        if not dies and call in self.plan.postponed:
            self.plan.postponed.remove(call)
            return {"not_now": True}
        if not is_refused and (not dies or self.plan.kills[call]):
            has_its_result = report["action"] == "do" or report["result"] == result
            self.effects.setdefault(report["key"], call if has_its_result else f"{call} with a wrong result")
        if killer:
            self.languages.add(killer.server.target.language)
            if dies:
                self.killed_in.append(call)
                await killer.death()
        return {"refused": {"detail": "sold out", "status": 422}} if is_refused else {"result": result}


async def run(setup: Setup, count: int) -> Object:
    """Runs the test and returns its figures. Raises a `Violation` if a promise is broken."""
    fleet = Fleet(setup, replicated=False, recover_every_ms=_RECOVER_EVERY_MS)
    killers = [_Killer(server) for server in fleet.servers]
    dice = random.Random(setup.seed)
    sagas = [_Saga(f"saga-{number}", Plan.draw(dice), killers, setup.bug) for number in range(count)]
    waiting = iter(sagas)

    async def caller() -> None:
        for saga in waiting:
            await _call(fleet, saga, dice)

    async with fleet.running():
        down = asyncio.Semaphore(_MAX_DOWN)
        killing = [asyncio.create_task(killer.run(down)) for killer in killers]
        callers = [asyncio.create_task(caller()) for _ in range(_CALLERS_PER_SERVER * len(killers))]
        try:
            await all_or_first_failure(*callers)
            for saga in sagas:
                await _check_record(fleet, saga)
        finally:
            # A killer ends by itself only if its server does not start again.
            for task in [task for task in killing if not task.cancel()]:
                task.result()
    # A report may also arrive after its saga has ended.
    for saga in sagas:
        require_match(saga.plan.effects(), list(saga.effects.values()), f"the list of effects of {saga.key}")
    killed_in = [call.split()[0] for saga in sagas for call in saga.killed_in]
    return {
        "sagas": count,
        "killed": sum(bool(saga.killed_in) for saga in sagas),
        "undone": sum(saga.plan.refused is not None for saga in sagas),
        "kills of services": sum(killer.kills for killer in killers),
        "deaths in a step": killed_in.count("do"),
        "deaths in an undo": killed_in.count("undo"),
        "held before their first step": sum(saga.was_held for saga in sagas),
        "finished without their caller": sum(not saga.plan.caller_returns for saga in sagas),
        "continued in another language": sum(len(saga.languages) > 1 for saga in sagas),
    }


async def _call(fleet: Fleet, saga: _Saga, dice: random.Random) -> None:
    """Sends the saga's request until it has a final response, or only until a step has begun."""
    fleet.ledger.observers[saga.key] = saga
    steps = [{"name": step, "undo": True} for step in saga.plan.steps]
    request = build_request({"path": "/plain/saga", "json": {"case": saga.key, "steps": steps}}, saga.key)

    async def has_begun() -> bool:
        response = await fleet.attempt(request, dice)
        if response and not saga.has_begun:
            await _release(fleet, saga, response)
        return saga.has_begun

    require(await eventually(has_begun, OPERATION_LIMIT_S), f"{saga.key} has not begun in {OPERATION_LIMIT_S} s")
    if saga.plan.caller_returns:
        response = await fleet.call(request, dice)
        saga.plan.check(saga.key, list(saga.effects.values()), response.status, response.json() or {})


async def _release(fleet: Fleet, saga: _Saga, response: wire.Response) -> None:
    """Acts as the operator. The service is not `repeatable`, so a kill before the first checkpoint holds the key."""
    require_match({"code": "outcome-unknown"}, response.json(), f"the final response of {saga.key}, before any step,")
    record = await fleet.store.record(TENANT, saga.key)
    require(not record.get("checkpoint"), f"{saga.key} is held, although it has a checkpoint")
    verdict = {"verdict": "not_executed", "fencing": record["fencing"], "actor": "driver", "reason": "no step began"}
    await fleet.store.call("resolve", {"tenant": TENANT, "key": saga.key, **verdict})
    saga.was_held = True


async def _check_record(fleet: Fleet, saga: _Saga) -> None:
    record: Object = {}

    async def has_ended() -> bool:
        record.update(await fleet.store.record(TENANT, saga.key))
        return record.get("state") == "completed"

    is_over = await eventually(has_ended, OPERATION_LIMIT_S)
    require(
        is_over, f"{saga.key} has not ended in {OPERATION_LIMIT_S} s: it died in {saga.killed_in}, and has {record}"
    )
    stored = record["envelope"]
    body = json.loads(base64.b64decode(stored["body_base64"]))
    saga.plan.check(saga.key, list(saga.effects.values()), stored["status"], body)


def _result(key: str, step: str) -> Object:
    return {"id": f"{key}/{step}", "city": "Zürich"}
