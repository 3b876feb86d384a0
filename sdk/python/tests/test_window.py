"""How many calls a node gets at a time, and which node a quiet client calls."""

import asyncio
import json
import threading
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support import LIMIT

from holdfast_client import RetryPolicy
from holdfast_client._core import load
from holdfast_client._core.retry import RetryBudget
from holdfast_client._core.runtime import NodeError
from holdfast_client._core.view import Node, View
from holdfast_client._core.window import Place, Window
from holdfast_client._io.connections import Network
from holdfast_client._io.tasks import TaskRuntime

CASES = json.loads((Path(__file__).parents[2] / "conformance/window.json").read_text())


@pytest.mark.parametrize("case", CASES, ids=[case["name"] for case in CASES])
def test_shared_cases(case: dict[str, Any]) -> None:
    window, places, in_flight = Window(), list[Place](), list[Place]()
    for step in case["steps"]:
        now = step["at"] / 1000
        for _ in range(step["count"]):
            if step["do"] == "overtake":
                window.leave(in_flight.pop(), now, is_answered=True)
                continue
            if step["do"] == "miss":
                window.record_no_connection(now)
            if step["do"] in ("answer", "fail", "miss"):
                window.leave(in_flight.pop(0), now, is_answered=step["do"] == "answer")
                continue
            places.append(place := Place(step["do"] == "complete", 3, now))
            place.on_start = partial(in_flight.append, place)
            window.enter(place, now)
        assert (len(in_flight), window.refuses(now)) == (step["in_flight"], "refuses" in step), step
        assert "last" not in step or in_flight[-1] is places[step["last"] - 1]


def test_sends_that_a_platform_has_dropped_do_not_keep_their_places() -> None:
    window, places = Window(), [Place(False, 3, since) for since in [0] * 16 + [6]]
    for place in places:
        window.enter(place, place.since)
    assert places[-1].started_at == 6


@pytest.mark.parametrize(
    ("was_sent", "busy_at", "worked_at", "is_overload"),
    [(False, 0, 12, True), (True, 11, 12, True), (True, 0, 12, False), (False, 11, 11, False)],
)
def test_time_behind_other_calls_is_an_overload_unless_the_node_is_silent(
    was_sent: bool, busy_at: float, worked_at: float, is_overload: bool
) -> None:
    node = Node("http://a", worked_at=worked_at)
    node.window.busy_at = busy_at
    failed = load.attribute_to_load(node, NodeError("deadline-passed", "", not was_sent), 10, 3, 13)
    assert (failed.code == "overloaded", failed.definite) == (is_overload, not was_sent)


def test_a_place_can_be_passed_to_the_event_loop_of_another_thread() -> None:
    async def wait() -> bool:
        signal = TaskRuntime(Network(None, 1, 1)).signal()
        asyncio.get_running_loop().call_soon(threading.Thread(target=signal.set).start)
        return await asyncio.wait_for(signal.wait(2 * LIMIT), LIMIT)

    assert asyncio.run(wait(), debug=True)


def test_a_quiet_client_stays_with_the_node_to_which_it_is_connected_and_a_busy_one_calls_the_leader() -> None:
    def pick_at(now: float) -> str:
        view.record_call(now)
        return view.pick(0, [], may_leave_region=True).url[-1]

    view = View("http", ["http://a", "http://b"], [], RetryBudget(RetryPolicy(), 0))
    view.set_leader(0, "b")
    view.nodes()[0].record_work(1)
    assert "".join(map(pick_at, [1, *[15] * 9, 40])) == "baaaaaaaabb"
