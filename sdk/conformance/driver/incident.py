"""Runs the scenarios in a file of `holdfast incident`, each under the policy of its endpoint."""

import json
import re
from dataclasses import dataclass
from pathlib import Path

from . import scenario
from .bench import Bench
from .bug import Bug
from .case import Case
from .clients import Clients
from .processes import output_of, required_path
from .scenario import Scenario
from .store import single_node
from .suite import Failure, failure_of, run_cases
from .targets import MOUNTS, Target
from .values import Object, known_members

_BLOCK = re.compile(r"^```json\n(.*?)^```$", re.DOTALL | re.MULTILINE)
#: The fields of a policy that decide whether a retry is executed.
_FIELDS = ("stage", "on_lapse", "response.statuses", "response.skip_statuses")
_POLICY: Object = {"endpoints": ["POST /{mount}/incident"], "severity": "high", "lease": "2s"}


@dataclass(frozen=True)
class Setup:
    """What the scenarios run against."""

    target: Target
    #: Policy files. Without any, each scenario has the policy that it names itself.
    policies: list[Path]
    #: Options of all mounts.
    options: Object
    bug: Bug | None


def read(file: Path, prefixes: list[str]) -> list[Scenario]:
    """Returns the scenarios in a Markdown file whose rules begin with one of the prefixes. There is at least one."""
    try:
        blocks = _BLOCK.findall(file.read_text(encoding="utf-8"))
        scenarios = [each for block in blocks for each in scenario.parse(block) if "incident" in each.written]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise SystemExit(f"conformance: {file}: {error}: name a file that `holdfast incident` wrote") from None
    if not scenarios:
        raise SystemExit(f"conformance: {file} has no scenario: its section Scenario says why")
    selected = [each for each in scenarios if each.rule.startswith(tuple(prefixes))]
    if not selected:
        raise SystemExit(f"conformance: no rule begins with {prefixes}: use {[each.rule for each in scenarios]}")
    return selected


async def run(scenarios: list[Scenario], setup: Setup, folder: Path) -> tuple[int, list[Failure]]:
    """Returns the number of cases, and those that fail. Each scenario has a store and a server of its own."""
    results: list[tuple[Case, str | None]] = []
    for number, each in enumerate(scenarios, 1):
        fields = _POLICY | await _policy(each, setup.policies)
        own = folder / f"incident-{number}"
        own.mkdir()
        policy = own / "policy.toml"
        lines = (f"{name} = {json.dumps(value)}\n" for name, value in fields.items() if value is not None)
        policy.write_text("[policy.incident]\n" + "".join(lines))
        # A gateway shows through the mount `plain` that it is ready.
        names = ("plain", each.written["request"]["path"].split("/")[1])
        mounts = {name: MOUNTS[name] | setup.options for name in names}
        bench = Bench(setup.target, own, single_node(own, "unused"), Clients(own), setup.bug is not None, mounts)
        results += await run_cases(bench, [Case(each, values, bench, setup.bug) for values in each.variants], policy)
    return len(results), [failure_of(case, message) for case, message in results if message]


async def _policy(each: Scenario, files: list[Path]) -> Object:
    """Returns the fields of the policy that a scenario runs under."""
    incident = known_members(each.written["incident"], ("tenant", "endpoint", "policy"))
    if not files:
        if incident["policy"] is None:
            raise SystemExit(f"conformance: the policy of {each.rule} is unknown: name its files with --policies")
        return known_members(incident["policy"], _FIELDS)
    flags = ["--output=json", f"--tenant={incident['tenant']}", *(f"--file={file}" for file in files)]
    try:
        explained = await output_of(
            required_path("HOLDFAST_BIN"), "ctl", "policy", "explain", *flags, "--", incident["endpoint"]
        )
    except RuntimeError as error:
        raise SystemExit(f"conformance: --policies: {str(error).strip()}") from None
    return {row["field"]: row["value"] for row in json.loads(explained)["fields"] if row["field"] in _FIELDS}
