"""The matrix of rules and targets. Run as a module, it prints that for `make site`."""

from .planted import BUGS
from .scenario import Scenario, load
from .targets import TARGETS


def matrix(scenarios: list[Scenario]) -> str:
    """Returns the table of the rules that each target has to pass."""
    reasons: list[str] = []
    lines = [_row("rule", *TARGETS, "planted bug: the middleware…"), "|---" * (len(TARGETS) + 2) + "|"]
    group = None
    for scenario in scenarios:
        if scenario.group != group:
            group = scenario.group
            lines.append(_row(f"**{group}**", *[""] * (len(TARGETS) + 1)))
        cells: list[str] = []
        for target in TARGETS:
            reason = scenario.exceptions.get(target)
            if reason and reason not in reasons:
                reasons.append(reason)
            cells.append(f"({reasons.index(reason) + 1})" if reason else "✓")
        lines.append(_row(f"`{scenario.rule}`: {scenario.says}", *cells, BUGS[scenario.rule].does))
    notes = [f"{number}. {reason}" for number, reason in enumerate(reasons, 1)]
    return "\n".join(["", *lines, "", "Where a rule does not apply:", "", *notes])


def _row(*cells: str) -> str:
    return "| " + " | ".join(cells) + " |"


if __name__ == "__main__":
    print(matrix(load()))
