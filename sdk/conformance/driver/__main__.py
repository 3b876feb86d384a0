"""The command line of the driver. `check` runs it with its environment."""

import argparse
import asyncio
import contextlib
import dataclasses
import json
import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from pathlib import Path

from . import incident, planted, scenario
from .bug import NO_BUG, Bug
from .clients import Clients
from .soak import backlog, cost, faults, growth, kills, languages, latency, sagas
from .soak.fleet import Setup
from .soak.orders import SIZES
from .store import single_node
from .suite import Failure, Suite
from .targets import TARGETS, Target
from .values import Object, Violation

#: Targets at a time. Most of a run is waiting for leases.
_CONCURRENT_TARGETS = 3
#: The server in which bugs are planted. It has to call the store over HTTP/JSON, and all rules have to apply to it.
_PLANTED = "starlette"
_ONE_OF_EACH_LANGUAGE = ("tower", "hono", "starlette", "nethttp", "spring")
#: Python has a client with tasks and one with threads, and the gateway has time limits of its own.
_ONE_OF_EACH_CLIENT = (*_ONE_OF_EACH_LANGUAGE, "gateway", "flask")


@dataclasses.dataclass(frozen=True)
class _Soak:
    run: Callable[[Setup, int], Awaitable[Object]]
    size: int
    #: Each planted bug, with the size of its run and a part of the message that has to report it.
    bugs: list[tuple[Bug, int, str]]


_SOAKS = {
    "kills": _Soak(kills.run, 200, [(planted.LOSES_THE_DUPLICATE_FLAG, 8, "an unmarked second effect")]),
    "sagas": _Soak(sagas.run, 500, [(bug, 40, "list of effects") for bug in planted.SAGA_BUGS]),
    "languages": _Soak(languages.run, 5, [(planted.BUGS["replay"], 1, "there are 2 effects")]),
    "faults": _Soak(faults.run, 300, [(planted.TAKES_A_CUT_FOR_AN_OUTAGE, 30, "ran again")]),
    "outage": _Soak(
        backlog.run,
        5000,
        [(planted.LOSES_HELD_WORK, 50, "have never run"), (planted.REPEATS_HELD_WORK, 50, "more than once")],
    ),
    "latency": _Soak(latency.run, 1000, [(Bug("pauses before each call", call_delay_s=0.003), 50, "are added by")]),
    "cost": _Soak(cost.run, 1500, []),
    "growth": _Soak(growth.run, 10_000, []),
}
#: The long tests of which `test` has a short run, with its size.
_SHORT_RUNS = {"kills": 8, "sagas": 30, "languages": 1}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="check", description="Runs the conformance suite; see README.md.")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("test", help="run all scenarios, planted bugs, a few kills and a cut")
    run = commands.add_parser("run", help="run the scenarios against targets")
    run.add_argument("targets", nargs="+", choices=TARGETS)
    plant = commands.add_parser("plant", help="show how each planted bug is found")
    repeat = commands.add_parser("incident", help="run the scenarios in a file of `holdfast incident`")
    repeat.add_argument("file", type=Path)
    repeat.add_argument("target", choices=TARGETS)
    repeat.add_argument(
        "--policies", nargs="+", type=Path, default=[], metavar="FILE", help="in place of the policy then"
    )
    repeat.add_argument("--on-failure", choices=("release", "lapse"), help="this option of the middleware or route")
    repeat.add_argument("--bug", choices=planted.BUGS, metavar="RULE", help=f"plant the bug of a rule in {_PLANTED}")
    for command in (run, plant, repeat):
        command.add_argument("--only", nargs="+", default=[""], metavar="RULE", help="rules that begin with this")
    soak = commands.add_parser("soak", help="run the long tests, each after its planted bugs")
    soak.add_argument("--only", nargs="+", choices=_SOAKS, default=list(_SOAKS))
    soak.add_argument("--targets", nargs="+", choices=TARGETS, default=list(TARGETS))
    soak.add_argument("--rows", nargs="+", choices=faults.ROWS, default=[], help="of the table of faults")
    soak.add_argument("--bodies", nargs="+", choices=SIZES, default=[], help="of the table of cost")
    soak.add_argument("--queues", nargs="+", choices=backlog.QUEUES, default=[], help="of the scenario outage")
    soak.add_argument("--seed", type=int, default=int(os.environ.get("SEED") or secrets.randbelow(1_000_000)))
    soak.add_argument(
        "--size", type=int, help="number of kills, sagas, rounds of keys, requests, messages, or stored keys"
    )
    arguments = parser.parse_args()
    if arguments.command == "incident" and arguments.bug and arguments.target != _PLANTED:
        repeat.error(f"--bug needs the target {_PLANTED}")
    return arguments


@contextlib.asynccontextmanager
async def _suite(folder: Path, prefixes: list[str]) -> AsyncGenerator[Suite]:
    scenarios = [each for each in scenario.load() if each.rule.startswith(tuple(prefixes))]
    if not scenarios:
        raise SystemExit(f"conformance: no rule begins with {prefixes}: sdk/conformance/scenarios has them")
    suite = Suite(scenarios, folder, single_node(folder, "refusing", "--auth", "require"), Clients(folder))
    try:
        await suite.refusing.start()
        yield suite
    finally:
        suite.refusing.kill()
        await suite.clients.close()


async def _reported(name: str, running: Awaitable[tuple[int, list[Failure]]], slots: asyncio.Semaphore) -> set[str]:
    """Prints the result of a run, and returns the rules that failed."""
    async with slots:
        began = time.monotonic()
        count, failures = await running
    print(f"{name}: {count - len(failures)} of {count} in {time.monotonic() - began:.0f} s")
    for failure in failures:
        print(f"  FAILED {failure.rule}: {failure.message}")
    return {failure.rule for failure in failures}


async def _run(folder: Path, names: list[str], prefixes: list[str]) -> bool:
    slots = asyncio.Semaphore(_CONCURRENT_TARGETS)
    async with _suite(folder, prefixes) as suite:
        return not any(
            await asyncio.gather(*(_reported(n, suite.check(TARGETS[n]), slots) for n in dict.fromkeys(names)))
        )


async def _plant(folder: Path, prefixes: list[str]) -> bool:
    async with _suite(folder, prefixes) as suite:
        return not await _reported("planted bugs", suite.plant(TARGETS[_PLANTED], verbose=True), asyncio.Semaphore())


async def _incident(folder: Path, arguments: argparse.Namespace) -> bool:
    scenarios = incident.read(arguments.file, arguments.only)
    options = {"on_failure": arguments.on_failure} if arguments.on_failure else {}
    setup = incident.Setup(TARGETS[arguments.target], arguments.policies, options, planted.BUGS.get(arguments.bug))
    return not await _reported(arguments.target, incident.run(scenarios, setup, folder), asyncio.Semaphore())


async def _test(folder: Path) -> bool:
    slots = asyncio.Semaphore(_CONCURRENT_TARGETS)
    async with _suite(folder, [""]) as suite:
        planting = _reported("planted bugs", suite.plant(TARGETS[_PLANTED], verbose=False), asyncio.Semaphore())
        checks = [_reported(name, suite.check(target), slots) for name, target in TARGETS.items()]
        missed, *failed = await asyncio.gather(planting, *checks)
    few = {name: Setup(_targets_of(name, _ONE_OF_EACH_LANGUAGE), folder, seed=1) for name in _SHORT_RUNS}
    short = await asyncio.gather(*(_outcome(_SOAKS[name], few[name], size) for name, size in _SHORT_RUNS.items()))
    print("\n".join(f"{name}: {figures}" for name, figures in zip(_SHORT_RUNS, short, strict=True)))
    # Alone, because relays that get no processor for a time limit are a real outage.
    cutting = Setup(_targets_of("faults", _ONE_OF_EACH_CLIENT), folder, seed=1, rows=("cut",))
    cut = await _outcome(_SOAKS["faults"], cutting, _SOAKS["faults"].size)
    print("\n".join(f"faults: {figure}: {value}" for figure, value in cut.items()))
    return not (missed or any(failed) or any("FAILED" in figures for figures in (*short, cut)))


async def _soak(folder: Path, arguments: argparse.Namespace) -> bool:
    passed = True
    for name in arguments.only:
        soak = _SOAKS[name]
        targets = _targets_of(name, arguments.targets)
        if not targets:
            print(f"{name}: none of the targets has them")
            continue
        for bug, size, message in soak.bugs:
            setup = Setup([TARGETS[_PLANTED]] * 2, folder, seed=1, bug=bug)
            found = (await _outcome(soak, setup, size)).get("FAILED", "")
            print(f"{name}, with a middleware that {bug.does}: {found if message in found else 'FAILED to find it'}")
            passed &= message in found
        print(f"{name}: to repeat it, run sdk/conformance/check soak --only {name} --seed {arguments.seed}")
        parts = {part: tuple(getattr(arguments, part)) for part in ("rows", "bodies", "queues")}
        setup = Setup(targets, folder, arguments.seed, NO_BUG, **parts)
        figures = await _outcome(soak, setup, arguments.size or soak.size)
        print("\n".join(f"  {figure}: {value}" for figure, value in figures.items()))
        passed &= "FAILED" not in figures
        if out := os.environ.get("HOLDFAST_SOAK_OUT"):
            Path(out).mkdir(parents=True, exist_ok=True)
            Path(out, f"conformance-{name}.json").write_text(json.dumps({"seed": arguments.seed, **figures}, indent=1))
    return passed


def _targets_of(soak: str, names: Iterable[str]) -> list[Target]:
    return [TARGETS[name] for name in names if soak != "sagas" or TARGETS[name].has_sagas]


async def _outcome(soak: _Soak, setup: Setup, size: int) -> Object:
    began = time.monotonic()
    try:
        return {**await soak.run(setup, size), "seconds": round(time.monotonic() - began)}
    except Violation as violation:
        return {"FAILED": str(violation)}


async def _main(folder: Path, arguments: argparse.Namespace) -> bool:
    match arguments.command:
        case "run":
            return await _run(folder, arguments.targets, arguments.only)
        case "plant":
            return await _plant(folder, arguments.only)
        case "incident":
            return await _incident(folder, arguments)
        case "soak":
            return await _soak(folder, arguments)
        case _:
            return await _test(folder)


def main() -> int:
    """Returns the exit status. The logs of a failed run are kept; the data of its stores is not."""
    arguments = _arguments()
    # Leaves through the handlers that kill the child processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="holdfast-conformance-"))
    passed = False
    try:
        passed = asyncio.run(_main(folder, arguments))
    finally:
        for removed in [folder] if passed else list(folder.rglob("*.data")):
            shutil.rmtree(removed, ignore_errors=True)
        if not passed and any(folder.iterdir()):
            print(f"the logs are in {folder}")
        elif not passed:
            folder.rmdir()
    return 0 if passed else 1


sys.exit(main())
