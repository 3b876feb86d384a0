"""How long a call waits for a place, what is taken for an overload, and which node a quiet client calls."""

import asyncio
import math
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
import support
from simulation import Simulation, in_turn, problem, reply
from support import LIMIT, REQUEST, eventually

from holdfast_client import Client, Mismatch, RetryPolicy, StoreError
from holdfast_client._core import load
from holdfast_client._core.places import Place, Places, Room
from holdfast_client._core.retry import RetryBudget
from holdfast_client._core.runtime import NodeError, Reply, Send, Signal, run_blocking
from holdfast_client._core.store import Reservation
from holdfast_client._core.view import Node, View
from holdfast_client._io.connections import Network
from holdfast_client._io.tasks import TaskRuntime

MISMATCH = reply({"outcome": "mismatch"})
OVERLOADED = problem("overloaded", retry_after_ms=0)
UNAVAILABLE = problem("store-unavailable", retry_after_ms=0)


class Crowded(Simulation):
    """All places of new calls are taken until `free_after`. Meanwhile the node gives `answer` to other calls."""

    def __init__(self, answer: Reply, until: float, new_limit: int = 7, free_after: float = math.inf) -> None:
        super().__init__(in_turn(MISMATCH), "ab")
        self.topology |= {"nodes": [{"node_id": 1, "address": "a"}], "leaders": [1]}
        self.answer, self.until, self.free_at = answer, self.time + until, self.time + free_after
        self.node, self.crowded, self.waits = self.store.caller.view.nodes()[0], Places(1), 0
        self.crowded.use_session(Room(8, new_limit, taken_by_new=new_limit))

    def places(self, send: Send) -> Places:
        return self.crowded if send.node == self.node.url else super().places(send)

    def signal(self) -> Signal:
        return self

    def set(self) -> None:
        pass

    async def wait(self, timeout: float) -> bool:
        self.time, self.waits = min(self.time + timeout, self.free_at), self.waits + 1
        self.node.record_reply(self.answer, 0, min(self.time, self.until))
        if self.time >= self.free_at:
            self.crowded.use_session(None)
        return False


@pytest.mark.parametrize(
    ("crowded", "is_new_request", "end", "after"),
    [
        # An outage: the call goes to the other node.
        (lambda: Crowded(UNAVAILABLE, 99), False, "b", 3),
        (lambda: Crowded(UNAVAILABLE, 99, new_limit=2), True, "b", 3),
        (lambda: Crowded(MISMATCH, 5), False, "b", 8),
        (lambda: Crowded(MISMATCH, 99), False, "overloaded", 13.5),
        (lambda: Crowded(OVERLOADED, 99, new_limit=2), False, "overloaded", 13.5),
        (lambda: Crowded(problem("key-unknown"), 99), True, "overloaded", 3),
        (lambda: Crowded(MISMATCH, 99, new_limit=6), True, "overloaded", 0.5),
        (lambda: Crowded(OVERLOADED, 99), True, "overloaded", 0.5),
        (lambda: Crowded(MISMATCH, 99, free_after=13), False, "a", 13),
    ],
)
def test_what_ends_a_wait(crowded: Callable[[], Crowded], is_new_request: bool, end: str, after: float) -> None:
    simulation = crowded()
    reserve = simulation.store.reserve_in_place(Reservation("shop", "k", REQUEST), is_new_request=is_new_request)
    if end == "overloaded":
        with pytest.raises(StoreError, match=r"^overloaded") as raised:
            run_blocking(reserve)
        assert (raised.value.definite, simulation.sends) == (True, [])
    else:
        assert run_blocking(reserve).earlier_were_definite
        assert (simulation.nodes(), simulation.sends[0].timeout) == (end, min(3, 15 - after))
    assert simulation.time - 1000 == pytest.approx(after, abs=0.11)
    assert not simulation.crowded.has_waiting


def test_only_a_reserve_stops_waiting_before_its_deadline() -> None:
    simulation = Crowded(MISMATCH, 99)
    with pytest.raises(StoreError, match=r"^overloaded"):
        run_blocking(simulation.store.lookup("shop", "k"))
    assert simulation.time - 1000 == pytest.approx(15, abs=0.11)


def test_a_long_wait_at_a_node_that_answers_takes_few_checks() -> None:
    simulation = Crowded(MISMATCH, 99, free_after=13)
    assert simulation.reserve() == Mismatch()
    assert simulation.waits < 15


def test_a_refused_reserve_is_resent_only_with_half_a_time_limit_left() -> None:
    simulation = Simulation(in_turn(problem("overloaded", retry_after_ms=7000)), retry=RetryPolicy(backoff=0))
    with pytest.raises(StoreError):
        simulation.reserve()
    assert simulation.pauses == [7]


def test_calls_of_grants_get_the_next_place() -> None:
    places, node = Places(1), Node("http://a")
    first, new, completion = Place(node, False), Place(node, False), Place(node, True)
    for place in (first, new, completion):
        places.enter(place)
    places.leave(first)
    assert (bool(new.room), bool(completion.room)) == (False, True)


@pytest.mark.parametrize(
    ("reason", "worked_at", "now", "is_overload"),
    [
        *((reason, 12, 13, True) for reason in ("lowered", "refused", "earlier answer", "unreachable")),
        ("none", 12, 13, False),
        ("lowered", 11, 13, False),
        ("lowered", 10.8, 10.9, False),
    ],
)
def test_time_behind_other_calls_is_no_outage(reason: str, worked_at: float, now: float, is_overload: bool) -> None:
    node = Node("http://a", worked_at=worked_at, refused_at=9 if reason == "refused" else 7)
    node.answered_order = 4 if reason == "earlier answer" else 6
    send = Send(node.url, "/", [], None, 3, True, sent_at=10, order=5, met_lowered_limit=reason == "lowered")
    error = NodeError(reason, "", reason == "unreachable")
    failed = load.attribute_to_load(node, error, send, 8, now)
    assert (failed.code == "overloaded", failed.definite) == (is_overload, error.definite)


def test_threads_beyond_a_passed_max_connections_are_refused_and_ask_for_no_session() -> None:
    def respond(received: support.Received) -> support.Response:
        if received.target != "/v1/topology":
            targets.append(received.target)
            assert may_answer.wait(LIMIT)
        return 200, {}, MISMATCH.body

    targets, may_answer = list[str](), threading.Event()
    with (
        support.server(respond) as node,
        Client(node, max_connections=6, retry=RetryPolicy(attempts=1), attempt_timeout=LIMIT) as client,
        ThreadPoolExecutor(20) as threads,
    ):
        calls = [threads.submit(client.reserve, "k", REQUEST) for _ in range(20)]
        try:
            eventually(lambda: sum(call.done() for call in calls) == 14)
        finally:
            may_answer.set()
        ends = [getattr(call.exception(), "code", None) or call.result() for call in calls]
    assert (ends.count(Mismatch()), ends.count("client-overloaded"), targets) == (6, 14, ["/v1/reserve"] * 6)


def test_a_signal_can_be_passed_to_the_event_loop_of_another_thread() -> None:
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
