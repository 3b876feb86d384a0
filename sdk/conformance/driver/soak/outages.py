"""The second half of the table of faults: the store grants nothing, and new orders have to run unprotected."""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass

from ..processes import Process, required_program
from ..store import Node, leader_first, three_nodes
from .caller import Caller
from .scene import Scene

FIRST_WAVE = "first wave"
#: The time over which the orders of the steady state are spread.
_STEADY_S = 3
#: Retries of completed keys beside the orders of each phase, where a node can replay.
_RETRIES = 8


@dataclass(frozen=True)
class Load:
    """The new orders of each service: at once when the outage begins, and after those have been answered."""

    first_wave: int
    steady_state: int


#: More than a retry budget holds. A leader at which so many are stuck refuses further ones as `overloaded`.
BUSY = Load(120, 24)
#: All sends of seven services stay below that: a region always admits 96 grants of the severity `medium`.
LIGHT = Load(1, 2)


async def dead(scene: Scene) -> None:
    """All nodes are killed, so connections are refused."""
    for node in await _region(scene):
        node.kill()
    await _orders(scene, BUSY, retries=0)


async def frozen(scene: Scene) -> None:
    """All nodes are stopped, so connections are accepted and stay silent."""
    await asyncio.gather(*(node.process.pause() for node in await _region(scene)))
    await _orders(scene, BUSY, retries=0)


async def no_majority(scene: Scene, leader_remains: bool) -> None:
    """Two of three nodes are killed."""
    nodes = await leader_first(await _region(scene))
    for node in nodes[1:] if leader_remains else nodes[:2]:
        node.kill()
    await _orders(scene, BUSY, _RETRIES)


async def hung_disks(scene: Scene, load: Load) -> None:
    """No sync of any node returns."""
    await asyncio.gather(*(_hang_syncs(scene, node) for node in await _region(scene)))
    await _orders(scene, load, _RETRIES)


async def _region(scene: Scene) -> list[Node]:
    # With several partitions, the times would depend on where each key and each leader happen to be.
    nodes = three_nodes(scene.folder, partitions=1)
    await scene.start_store(nodes)
    await scene.start_direct_services(nodes)
    return nodes


async def _hang_syncs(scene: Scene, node: Node) -> None:
    [pid] = node.process.pids()
    injection = ["-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:delay_enter=600s"]
    strace = Process([required_program("strace"), "-f", "-p", str(pid), *injection], scene.folder / f"strace-{pid}.log")

    async def is_attached() -> bool:
        return "attached" in strace.log.read_text()

    scene.stack.callback(strace.kill)
    strace.start()
    await strace.wait_until(is_attached)


async def _orders(scene: Scene, load: Load, retries: int) -> None:
    async def both_phases(caller: Caller) -> None:
        # An order that waits for a thread would be timed with that wait.
        first_wave = min(load.first_wave, caller.at_once - retries)
        await asyncio.gather(caller.order(first_wave, FIRST_WAVE), caller.retry(retries))
        steady_state = caller.order(load.steady_state, "steady state", _STEADY_S)
        await asyncio.gather(steady_state, caller.retry(retries, over_s=_STEADY_S))

    async def begin(caller: Caller) -> Awaitable[object]:
        return both_phases(caller)

    await scene.in_turns(begin)
