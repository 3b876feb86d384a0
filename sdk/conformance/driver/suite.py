"""Runs scenarios against a target: as they are, or each with the planted bug of its rule."""

import asyncio
import json
from dataclasses import dataclass
from pathlib import Path

from .bench import Bench, FaultBarrier
from .bug import NO_BUG
from .case import Case
from .clients import Clients
from .planted import BUGS
from .scenario import Scenario
from .store import Node
from .targets import Target

#: Cases at a time. A server has 32 threads or more, and most cases keep one of them busy at most.
_CONCURRENT_CASES = 20


@dataclass(frozen=True)
class Failure:
    """A rule that a target breaks, or whose planted bug was not found."""

    rule: str
    message: str


@dataclass(frozen=True)
class Suite:
    """Scenarios, with what all targets share."""

    scenarios: list[Scenario]
    folder: Path
    refusing: Node
    clients: Clients

    async def check(self, target: Target) -> tuple[int, list[Failure]]:
        """Returns the number of cases that apply to a target, and those that fail."""
        bench = self._bench(target, target.name, plants_bugs=False)
        applicable = [scenario for scenario in self.scenarios if target.name not in scenario.exceptions]
        cases = [Case(scenario, variables, bench) for scenario in applicable for variables in scenario.variants]
        results = await run_cases(bench, cases)
        return len(cases), [failure_of(case, message) for case, message in results if message]

    async def plant(self, target: Target, verbose: bool) -> tuple[int, list[Failure]]:
        """Returns the number of planted bugs, and those that the scenario of their rule does not find.

        A scenario whose bug needs the link to read the store's traffic also runs without it, and has to pass there.
        """
        bench = self._bench(target, "planted", plants_bugs=True)
        cases: list[Case] = []
        for scenario in self.scenarios:
            bug = BUGS[scenario.rule]
            for planted in (bug, NO_BUG) if bug.changes_store_traffic() else (bug,):
                cases.append(Case(scenario, scenario.variants[0], bench, planted))
        failures: list[Failure] = []
        for case, message in await run_cases(bench, cases):
            if case.bug is NO_BUG and message:
                failures.append(failure_of(case, f"fails without a bug: {message}"))
            elif case.bug is not NO_BUG and not message:
                failures.append(failure_of(case, f"passes although the middleware {case.bug.does}"))
            elif message and verbose:
                print(f"  {case.scenario.rule}: {case.bug.does}: {message[:160]}")
        return len(self.scenarios), failures

    def _bench(self, target: Target, name: str, plants_bugs: bool) -> Bench:
        folder = self.folder / name
        folder.mkdir()
        return Bench(target, folder, self.refusing, self.clients, plants_bugs)


async def run_cases(bench: Bench, cases: list[Case], *more_policies: Path) -> list[tuple[Case, str | None]]:
    """Runs the cases without faults, then those with the same faults together; a crash and a stop come last."""
    phases: dict[tuple[str, ...], list[Case]] = {}
    # Scenarios with many variants are the short ones.
    for case in sorted(cases, key=lambda case: len(case.scenario.variants)):
        phases.setdefault(case.scenario.faults(), []).append(case)
    results: list[tuple[Case, str | None]] = []
    try:
        await bench.start(*more_policies)
        for faults in sorted(phases, key=lambda faults: ("stop" in faults, "crash" in faults, faults)):
            phase = phases[faults]
            barrier = FaultBarrier(bench, len(phase))
            slots = asyncio.Semaphore(len(phase) if faults else _CONCURRENT_CASES)
            results += await asyncio.gather(*(_run_case(case, barrier, slots) for case in phase))
            await bench.cause("resume")
            await bench.cause("store-up")
    finally:
        bench.kill()
    return results


async def _run_case(case: Case, barrier: FaultBarrier, slots: asyncio.Semaphore) -> tuple[Case, str | None]:
    async with slots:
        return case, await case.run(barrier)


def failure_of(case: Case, message: str) -> Failure:
    """Returns the failure of a case, which names its variables."""
    return Failure(case.scenario.rule, f"{json.dumps(case.variables)[:100]} {message}" if case.variables else message)
