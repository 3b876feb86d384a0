"""Measures the commands whose work grows with the data, each with its defaults, at one size and at ten times that."""

import asyncio
import json
import resource
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

from ..processes import START_LIMIT_S, eventually, output_of, required_path
from ..store import TENANT, Node, Store, single_node
from ..values import Object, require
from ..wire import HOST
from .fleet import Setup

_HELD_ENDPOINT = "POST /plain/hold"
_KEYS_PER_HELD_KEY = 10
#: With 100,000 keys, the most that a list takes, the policies are at the limits of a cluster too.
_KEYS_PER_POLICY = 100
_CALLERS = 64


async def run(setup: Setup, keys: int) -> Object:
    """Returns for each command how long it took, and the processor time of the command + that of the node."""
    small, large = [await _measure_all(setup.folder, count) for count in (keys, 10 * keys)]
    return {name: f"{keys} keys {small[name]}, {10 * keys} keys {large[name]}" for name in small}


class _Commands:
    """Runs commands against one node, and keeps the figures of those that are timed."""

    def __init__(self, node: Node) -> None:
        self.figures: dict[str, str] = {}
        self._node = node

    async def run(self, *words: str | Path) -> Any:
        """Returns the command's output as a JSON value."""
        flag = "--target" if words[0] == "bench" else "--address"
        address = f"http://{HOST}:{self._node.port}"
        return json.loads(await output_of(required_path("HOLDFAST_BIN"), *words, flag, address, "--output", "json"))

    async def time(self, name: str, *words: str | Path) -> Any:
        """Like `run`."""
        before = self._clocks_s()
        output = await self.run(*words)
        wall, own, node = (after - begun for begun, after in zip(before, self._clocks_s(), strict=True))
        self.figures[name] = f"{wall:.2f} s ({own:.2f} + {node:.2f})"
        return output

    def _clocks_s(self) -> tuple[float, float, float]:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.monotonic(), ended.ru_utime + ended.ru_stime, self._node.process.processor_time_s()


async def _measure_all(folder: Path, keys: int) -> dict[str, str]:
    node = single_node(folder, f"commands-{keys}")
    store, commands = Store([node]), _Commands(node)
    held = keys // _KEYS_PER_HELD_KEY
    try:
        await store.start()
        await commands.run("bench", "--session", "--warmup", "0s", "--tenant", TENANT, "--cycles", str(keys - held))
        await _hold(store, commands.run, held)

        every_key = ("ctl", "key", "list", TENANT, "--limit", str(keys))
        listed = (await commands.time("list", *every_key))["keys"]
        require(len(listed) == keys, f"{len(listed)} of {keys} keys are listed")
        await commands.time("list of held keys", *every_key, "--state", "outcome_unknown")

        completed = [key for key in listed if key["state"] == "completed"]
        effects = folder / "effects.csv"
        effects.write_text("key,effect\n" + "".join(f"{key['key']},ch_{n}\n" for n, key in enumerate(completed)))
        selection = ("--tenant", TENANT, "--endpoint", completed[0]["endpoint"], "--from", "1h")
        # It fails unless every key has its one effect.
        await commands.time("reconcile", "reconcile", *selection, "--effects", effects, "--plan", folder / "plan.csv")

        await commands.time("backup", "ctl", "backup", "--to", folder / f"backups-{keys}.data")
        verdict = ("--not-executed", "--actor", "driver", "--reason", "conformance", "--yes")
        resolved = (await commands.time("resolve-all", "ctl", "key", "resolve-all", TENANT, *verdict))["resolved"]
        require(resolved == held, f"{resolved} of {held} held keys are resolved")

        policies = folder / "policies.toml"
        policies.write_text("".join(map(_policy, range(keys // _KEYS_PER_POLICY))))
        await commands.time("lint", "ctl", "policy", "lint", policies)
    finally:
        node.kill()
    return commands.figures


async def _hold(store: Store, command: Callable[..., Awaitable[Any]], count: int) -> None:
    """Reserves keys, and waits until their leases have run out."""

    async def reserve(numbers: Iterator[int]) -> None:
        for number in numbers:
            call = {"tenant": TENANT, "key": f"held-{number}", "endpoint": _HELD_ENDPOINT, "fingerprint": "00"}
            await store.call("reserve", call)

    async def are_held() -> bool:
        return not (await command("ctl", "key", "list", TENANT, "--state", "in_progress", "--limit", "1"))["keys"]

    numbers = iter(range(count))
    await asyncio.gather(*(reserve(numbers) for _ in range(_CALLERS)))
    require(await eventually(are_held, START_LIMIT_S), "keys without an outcome stay in progress")


def _policy(number: int) -> str:
    paths = [f"/v1/things-{number}{rest}" for rest in ("", "/{id}", "/{id}/cancel", "/{id}/parts/{part}")]
    endpoints = json.dumps([f"POST {path}" for path in paths])
    return f'[policy.things-{number}]\nendpoints = {endpoints}\nseverity = "high"\n'
