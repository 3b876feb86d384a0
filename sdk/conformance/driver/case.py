"""Runs one variant of a scenario, step by step."""

import asyncio
import base64
import hmac
import json
import secrets
import time
import uuid
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from typing import Any

from . import expectations, wire
from .bench import Bench, FaultBarrier
from .bug import NO_BUG, Bug
from .effects import Effects
from .processes import eventually
from .scenario import Scenario, build_request
from .store import REGION, TENANT
from .targets import MOUNTS
from .values import Object, Violation, child_key, difference, known_members, require, require_match, sha256, substitute

#: How long a step may go without a new effect. Only a failing step takes that long.
_PATIENCE_S = 30
#: The same with a planted bug, where failures are expected.
_PLANTED_PATIENCE_S = 7
#: No scenario has more effects, so a step that causes more would never end.
_MAX_EFFECTS = 100
_MODIFIERS = ("as", "expect", "until", "times", "client", "of")
#: The record of a key after each ending, while a long lease would still last.
_RECORDS: dict[str, Object] = {
    "stored": {"state": "completed"},
    "stored_failure": {"state": "completed", "envelope": {"headers": {"@has": ["holdfast-outcome", "unknown"]}}},
    "refused": {"state": "released"},
    "released": {"state": "released"},
    "failed": {"state": "lapsed"},
    "lapses": {"state": "held"},
}
#: Time in which a lease that was wrongly cut short would end.
_LAPSE_S = 0.4


class Case:
    """One run of a scenario under a key of its own. With a bug it also has its own tenant, which selects the bug."""

    def __init__(self, scenario: Scenario, variables: Object, bench: Bench, bug: Bug | None = None) -> None:
        self.scenario = scenario
        self.variables = variables
        self.bug = bug or NO_BUG
        self._bench = bench
        self._id = f"c{secrets.token_hex(8)}"
        self._patience_s = _PATIENCE_S if self.bug is NO_BUG else _PLANTED_PATIENCE_S
        self._born_ms = time.time_ns() // 1_000_000
        self._defaults: Object = {"tenant": self._id if bug else None, **scenario.written.get("request", {})}
        self._tenant: str = self._fill(self._defaults["tenant"]) or TENANT
        self._effects = Effects(scenario, bench, self.bug, (self._tenant, self._id), self._fill)
        self._exchanges: dict[str, wire.Exchange] = {}
        self._requests: dict[str, wire.Request] = {}
        self._responses: dict[str, wire.Response] = {}
        self._sent: set[tuple[str, str, str]] | None = set()
        self._new_successes = 0
        bench.ledger.observers[self._id] = self._effects
        if bug:
            bench.bugs[self._tenant] = bug

    async def run(self, barrier: FaultBarrier) -> str | None:
        """Returns what went wrong, or `None` if the server conforms."""
        where = ""
        try:
            for number, written in enumerate(self.scenario.written["steps"], 1):
                where = f"step {number} ({next(iter(written))})"
                if "fault" in written:
                    await barrier.reach(self.bug.faults.get(written["fault"], written["fault"]))
                else:
                    await self._finish(asyncio.create_task(self._step(written)))
            where = "at the end"
            self._effects.check(self._sent)
        except Violation as violation:
            return f"{where}: {violation}"
        except TimeoutError:
            return f"{where}: nothing happened for {self._patience_s} s"
        finally:
            for gate in self._effects.gates.values():
                gate.set()
            for exchange in self._exchanges.values():
                exchange.hang_up()
            await barrier.leave()
        return None

    async def _finish(self, step: asyncio.Task[None]) -> None:
        """A step may send one request after another, and each of those waits behind the other cases."""
        effects = -1
        try:
            while effects < len(self._effects.reports) <= _MAX_EFFECTS:
                effects = len(self._effects.reports)
                await asyncio.wait([step], timeout=self._patience_s + 1)
                if step.done():
                    return step.result()
            raise TimeoutError
        finally:
            step.cancel()

    async def _step(self, written: Object) -> None:
        action = next(iter(written))
        step: Object = self._fill(known_members(written, (action, *_MODIFIERS)))
        argument = step[action]
        match action:
            case "send":
                for _ in range(step.get("times", 1)):
                    await self._send(written)
            case "start":
                self._start(argument, step["as"])
            case "finish":
                self._judge(written, argument, await self._exchanges[argument].finish())
            case "begins":
                exchange = self._exchanges[argument]
                await self._until(lambda: exchange.response.body, "no byte of the body has arrived")
                self._judge(written, argument, exchange.response)
            case "hang_up":
                self._exchanges[argument].hang_up()
            case "effects":
                await self._until(lambda: len(self._effects.reports) >= argument, f"effect {argument} has not begun")
            case "open":
                self._effects.gates[argument].set()
            case "record":
                await self._await_record(argument, step.get("of", self._id))
            case "ending":
                await asyncio.sleep(_LAPSE_S if argument == "lapses" else 0)
                await self._await_record(_RECORDS[argument], step.get("of", self._id))
            case "let_pass_ms":
                await asyncio.sleep(argument / 1000)
            case "warm":
                await self._warm(argument)
            case "seed":
                await self._seed(argument, step.get("of", self._id))
            case "resolve":
                await self._resolve(argument, step.get("of", self._id))
            case "check":
                question = await self._bench.ledger.answer_question(step.get("of", self._id), argument)
                require_match(step.get("expect", {}), question, "the question")
            case "redeliver":
                await self._redeliver(argument, step["expect"])
            case "apply":
                await self._bench.store.apply(argument)
            case "logs":
                await self._until(lambda: self._bench.server.has_logged(argument), f"no log has {argument!r}")
            case "withholds":
                require(argument.encode() not in self._bench.link.passed, f"the store has received {argument!r}")
            case "exits":
                processes = self._bench.server.processes.values()
                await self._until(lambda: not any(each.is_running() for each in processes), "the server still runs")
            case _:
                raise ValueError(f"unknown step {action!r}: README.md lists them")

    def _request(self, written: Object) -> tuple[int, wire.Request, wire.Request]:
        """Returns the port, the request as the caller sends it, and as the server gets it."""
        merged = self._fill(self._defaults) | written
        sent, received = build_request(merged, self._id), build_request(merged, self._id)
        self.bug.request(received)
        if self._sent is not None:
            self._sent.add((received.method, received.target, sha256(received.body)))
        return self._bench.server.port_of(received.target), sent, received

    def _start(self, written: Object, name: str) -> wire.Exchange:
        port, self._requests[name], received = self._request(written)
        self._exchanges[name] = wire.Exchange(port, received)
        return self._exchanges[name]

    async def _send(self, written: Object) -> None:
        async def is_final() -> bool:
            step: Object = self._fill(written)
            name = step.get("as", "")
            if "client" in step:
                port, self._requests[name], received = self._request(step["send"])
                # A library encodes the request in its own way.
                self._sent = None
                response = await self._bench.clients.send(step["client"], port, received)
            else:
                response = await self._start(step["send"], name).finish()
            if response.status == 201 and response.header("idempotency-status") != "replayed":
                self._new_successes += 1
            seen = {"status": response.status, "headers": dict(response.headers)}
            if difference(step.get("until", {}), seen, "") is not None:
                return False
            self._judge(written, name, response)
            return True

        async def ends_without_a_pause() -> bool:
            # Only a request that was not executed has something to wait for.
            effects = -1
            while effects < len(self._effects.reports):
                effects = len(self._effects.reports)
                if await is_final():
                    return True
            return False

        await self._poll(ends_without_a_pause, lambda: f"no response matches {written['until']}")

    def _judge(self, written: Object, name: str, response: wire.Response) -> None:
        self.bug.response(response)
        self._responses[name] = response
        expected = self._fill(written["expect"])
        expectations.check(expected, self._requests[name], response, self._responses, self._effects.bodies)

    async def _await_record(self, pattern: Object, key: str) -> None:
        found: str | None = None

        async def matches() -> bool:
            nonlocal found
            found = difference(pattern, await self._bench.store.record(self._tenant, key), "record")
            return found is None

        await self._poll(matches, lambda: str(found))

    async def _warm(self, written: Object) -> None:
        """Sends requests until each process of the server has executed one, and so has the endpoint's contract."""
        name = f"{self._id}-warm"
        warmed = self._bench.ledger.observers[name] = _Workers()

        async def has_reached_all() -> bool:
            port, _, request = self._request(written)
            request.set_header("conformance-case", name)
            key_header = "x-github-delivery" if request.header("x-github-delivery") else "idempotency-key"
            exchanges: list[wire.Exchange] = []
            for _ in range(2 * self._bench.server.target.workers - 1):
                request.set_header(key_header, secrets.token_hex(8))
                exchanges.append(wire.Exchange(port, request))
            responses = await asyncio.gather(*(exchange.finish() for exchange in exchanges))
            has_store = all(r.status == 201 and r.header("idempotency-status") != "unprotected" for r in responses)
            return has_store and len(warmed.pids) >= self._bench.server.target.workers

        await self._poll(has_reached_all, lambda: f"only {len(warmed.pids)} processes execute requests")

    async def _seed(self, written: Object, name: str) -> None:
        """Acts as an earlier attempt of another implementation, directly at the store."""
        known_members(written, ("fingerprint", "checkpoint", "then", "envelope"))
        request = build_request(self._fill(self._defaults), self._id)
        key = {"tenant": self._tenant, "key": name}
        described = {"method": request.method, "path": request.target, "headers": wire.JSON}
        body = {"body_base64": base64.b64encode(request.body).decode()}
        compared = (
            {"fingerprint": written["fingerprint"]} if "fingerprint" in written else {"request": described | body}
        )
        endpoint = f"{request.method} {request.target.partition('?')[0]}"
        reserve = {**key, "endpoint": endpoint, **compared}
        grant = await self._bench.store.call("reserve", reserve)
        require_match({"outcome": "granted"}, grant, "the driver's own reserve")
        granted = {**key, "token": grant["token"]}
        if checkpoint := written.get("checkpoint"):
            data = base64.b64encode(json.dumps(checkpoint["data"]).encode()).decode()
            stored = {"name": checkpoint["name"], "data_base64": data}
            await self._bench.store.call("checkpoint", {**granted, "checkpoint": stored})
        if written.get("then"):
            envelope = {"envelope": written["envelope"]} if "envelope" in written else {}
            await self._bench.store.call(written["then"], granted | envelope)

    async def _resolve(self, verdict: str, key: str) -> None:
        record = await self._bench.store.record(self._tenant, key)
        require_match({"state": "outcome_unknown"}, record, "record")
        call = {"tenant": self._tenant, "key": key, "fencing": record["fencing"], "verdict": verdict}
        await self._bench.store.call("resolve", call | {"actor": "driver", "reason": "conformance"})

    async def _redeliver(self, mount: str, expected: Object) -> None:
        server = self._bench.server
        port, secret = server.port_of(f"/{mount}/"), MOUNTS[mount]["webhook"]["secrets"][0]
        ending = await self._bench.store.redeliver(self._tenant, MOUNTS[mount]["endpoint"], port, secret)
        require_match(expected, ending, f"after {ending['text']!r}, the command")

    async def _until(self, holds: Callable[[], object], failure: str) -> None:
        async def polled() -> object:
            return holds()

        await self._poll(polled, lambda: failure)

    async def _poll(self, holds: Callable[[], Awaitable[object]], failure: Callable[[], str]) -> None:
        if not await eventually(holds, self._patience_s):
            raise Violation(f"after {self._patience_s} s {failure()}")

    def _fill(self, value: Any) -> Any:
        return substitute(value, self._variable)

    def _variable(self, name: str) -> Any:
        if name in self.variables:
            return self._fill(self.variables[name])
        match name.split(":", 1):
            case ["key"]:
                return self._id
            case ["tenant"]:
                return self._tenant
            case ["random"]:
                return secrets.token_hex(8)
            case ["padded_key", length]:
                return self._id.ljust(int(length), "k")
            case ["tagged_key"]:
                bits = self._born_ms << 80 | 0x7 << 76 | 0b10 << 62 | int(self._id[-15:], 16)
                return f"hf1.{REGION}.0.{uuid.UUID(int=bits)}"
            case ["observed_key"]:
                return f"observed.{sha256(self._id.encode())}"
            case ["cookie_owner", cookie]:
                return sha256(f"{self._id}\n\n{cookie}\n\n".encode())
            case ["scope", scope]:
                digest = sha256(b"holdfast scope v1\0" + scope.encode())
                return f"hf1.@{digest[:32]}."
            case ["signed", body]:
                return self._variable(f"signed_with:conformance:{body}")
            case ["signed_with", arguments]:
                secret, body = arguments.encode().split(b":", 1)
                return f"sha256={hmac.digest(secret, body, 'sha256').hex()}"
            case ["executed_key"]:
                return self._effects.reports[-1]["execution"]["key"]
            case ["new_successes"]:
                return self._new_successes
            case ["child", step]:
                return child_key(self._id, step)
            case ["sha256", effect]:
                return sha256(self._effects.bodies.get(int(effect), b""))
            case ["date", offset_s]:
                return formatdate(self._born_ms // 1000 + int(offset_s), usegmt=True)
            case ["text", length]:
                return "x" * int(length)
            case _:
                raise ValueError(f"unknown variable {name!r}: README.md lists them")


class _Workers:
    """Notes which processes have executed a request."""

    def __init__(self) -> None:
        self.pids: set[int] = set()

    async def observe(self, report: Object) -> Object:
        self.pids.add(report["pid"])
        return {"status": 201, "headers": [], "body_base64": ""}
