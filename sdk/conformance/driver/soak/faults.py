"""The table of faults: no completed key runs again while a node could replay it, and failing open stays useful."""

import contextlib
import dataclasses
from collections.abc import Awaitable, Callable
from functools import partial

from ..targets import TARGETS
from ..values import Object
from . import outages, troubles
from .caller import CLOSED, OPEN, Caller
from .fleet import Setup
from .outages import FIRST_WAVE
from .scene import Scene

#: Targets that share a store. More would distort each other's times on two cores.
_SIDE_BY_SIDE = 7


@dataclasses.dataclass(frozen=True)
class Row:
    """A fault, and what has to hold beyond the rule that no completed key runs again."""

    play: Callable[[Scene], Awaitable[None]]
    #: The policies whose retries must be replayed. Others may get 503.
    replayed: tuple[str, ...] = ()
    #: The phases in which new orders may get 503. A leader takes stuck grants for an overload, until it is unhealthy.
    refusing: tuple[str, ...] = ()
    #: Members of the servers' configuration, and the targets that have them.
    members: Object = dataclasses.field(default_factory=Object)
    targets: tuple[str, ...] = tuple(TARGETS)


_TYPESCRIPT = tuple(name for name, target in TARGETS.items() if target.language == "TypeScript")
#: The gateway has no setting for its resends to the store.
_LIBRARIES = tuple(name for name in TARGETS if name != "gateway")
_NO_BUDGET: Object = {"retry_budget": False}

ROWS = {
    "cut": Row(troubles.cut, replayed=(CLOSED,)),
    "silence": Row(troubles.silence, replayed=(CLOSED,)),
    "reload": Row(troubles.reload, replayed=(CLOSED,)),
    "dead-way": Row(partial(troubles.dead_way, is_noticed=True), replayed=(CLOSED,)),
    # Each resend may reach the dead way again, so a call can run out of sends or time.
    "dead-way-unnoticed": Row(partial(troubles.dead_way, is_noticed=False)),
    "rate-limit": Row(troubles.rate_limit),
    "no-files": Row(troubles.no_files),
    "no-files-fetch": Row(troubles.no_files, members={"fetch": True}, targets=_TYPESCRIPT),
    "no-budget": Row(troubles.cut_without_resends, members=_NO_BUDGET, targets=_LIBRARIES),
    "pause": Row(troubles.pause),
    "stale-leader": Row(troubles.stale_leader),
    # Without resends no call moves to a better node, so each one is left with the word of the stale one.
    "stale-leader-no-budget": Row(partial(troubles.stale_leader, most=12), members=_NO_BUDGET, targets=_LIBRARIES),
    "stale-follower": Row(troubles.stale_follower),
    "dead": Row(outages.dead),
    "frozen": Row(outages.frozen),
    "no-majority": Row(partial(outages.no_majority, leader_remains=False), replayed=(OPEN,)),
    "no-majority-leader": Row(partial(outages.no_majority, leader_remains=True), (OPEN,), (FIRST_WAVE,)),
    "hung-disks": Row(partial(outages.hung_disks, load=outages.LIGHT), replayed=(OPEN,)),
    "hung-disks-busy": Row(partial(outages.hung_disks, load=outages.BUSY), (OPEN,), (FIRST_WAVE,)),
}


async def run(setup: Setup, size: int) -> Object:
    """Returns a figure for each row and target, and all violations as `FAILED`. `size` is the calls in flight."""
    figures: Object = {}
    violations: list[str] = []
    # A planted bug replaces the fault of one row.
    for name in setup.bug.faults or setup.rows or ROWS:
        row = ROWS[name]
        targets = [target for target in dict.fromkeys(setup.targets) if target.name in row.targets]
        for at in range(0, len(targets), _SIDE_BY_SIDE):
            with contextlib.ExitStack() as stack:
                scene = Scene(
                    dataclasses.replace(setup, targets=targets[at : at + _SIDE_BY_SIDE]), size, row.members, stack
                )
                await row.play(scene)
            for caller in scene.callers:
                cell = f"{name}, {caller.service.name}"
                figures[cell] = "; ".join([*caller.answers.figures(), *_in_flight(caller, size)])
                violations += [f"{cell}: {each}" for each in caller.answers.violations(row.replayed, row.refusing)]
    return figures | ({"FAILED": "; ".join(violations)} if violations else {})


def _in_flight(caller: Caller, size: int) -> list[str]:
    seen = [] if caller.in_flight is None else [f"{caller.in_flight} calls in flight"]
    return seen + ([f"the server has only {caller.at_once} threads"] if caller.at_once < size else [])
