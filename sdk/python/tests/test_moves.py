"""Late sends that move to another node, and those that must not."""

import asyncio
import contextlib
import json
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from simulation import Simulation, grant, in_turn, problem, reply

from holdfast_client import Checkpoint, RetryPolicy, StoreError, Tls
from holdfast_client._core.ending import Ending
from holdfast_client._core.retry import RetryBudget
from holdfast_client._core.runtime import NodeError, Reply, Send, Watch, run_blocking
from holdfast_client._core.silence import WatchedSend
from holdfast_client._core.view import View
from holdfast_client._io.connections import Network, Pool, Route
from holdfast_client._io.tasks import TaskRuntime
from holdfast_client._io.threads import ThreadRuntime

CASES = json.loads((Path(__file__).parents[2] / "conformance/moves.json").read_text())


def four_nodes() -> View:
    return View("http", ["http://a", "http://b", "http://c"], ["http://x"], RetryBudget(RetryPolicy(), 0))


@pytest.mark.parametrize("case", CASES, ids=[case["name"] for case in CASES])
def test_shared_case(case: dict[str, Any]) -> None:
    view = four_nodes()
    nodes = view.nodes()
    for index in map(int, case["responds"]):
        nodes[index].asked_at = 2
        view.end_question(nodes[index], [], 2)
    for index in map(int, case["silent"]):
        nodes[index].asked_at = 1
    for index in map(int, case["suspect"]):
        view.suspect(nodes[index], 1)
    if case["leader"] is not None:
        view.set_leader(0, nodes[int(case["leader"])].url)
    assert {nodes.index(view.pick(0, [], may_leave_region=True)) for _ in range(200)} == set(case["picks"])
    send = WatchedSend(nodes[0], [], 0, nodes[0].url if case["changed"] else view.leader(0), 1, not case["reserve"])
    _, to = view.check_late_send(send, 2)
    assert (nodes.index(to) if to else None) == case["to"]


def test_neither_time_alone_nor_load_makes_a_node_silent() -> None:
    view = four_nodes()
    node, second, third, far = view.nodes()
    send = WatchedSend(node, [], None, None, 1, True)
    assert view.check_late_send(send, 2) == ([node, second, third], None)
    assert view.check_late_send(send, 4) == ([far], None)
    view.end_question(far, [], 4)
    assert view.check_late_send(send, 4) == ([], far)
    node.record_work(4)
    assert view.check_late_send(send, 5) == ([], None)
    view.begin_probes(9)
    assert not view.watcher.is_silent(second)


def test_a_move_needs_no_budget_and_makes_its_call_indefinite() -> None:
    def replaced(send: Send) -> Reply | StoreError:
        simulation.topology["leaders"], simulation.script = [3], in_turn(problem("key-invalid"))
        assert send.watch
        assert [send.watch.gives_up(simulation.time) for _ in range(2)] == [False, True]
        return NodeError("unreachable", "", True)

    simulation = Simulation(replaced, "abc")
    simulation.topology |= {"nodes": [{"node_id": n, "address": at} for n, at in enumerate("abc", 1)], "leaders": [1]}
    while simulation.store.caller.try_resend():
        pass
    with pytest.raises(StoreError) as raised:
        simulation.reserve()
    assert (simulation.nodes(), raised.value.definite) == ("ac", False)
    simulation.topology["leaders"] = [1]
    run_blocking(simulation.store.caller.refresh())
    assert simulation.store.caller.view.leader(0) == "http://c"


def test_only_another_known_node_can_name_a_leader() -> None:
    view = four_nodes()
    old, other, alias, far = view.nodes()
    view.apply_topology(other, 1, ["b"], ["a", "b"])
    old.is_failing = True
    for source, leader in ((old, other), (alias, other), (far, other), (other, old)):
        view.end_question(source, ["a"], 1)
        assert view.leader(0) == leader.url


@pytest.mark.parametrize("were_silent", [False, True])
def test_questions_of_an_earlier_invocation_make_no_node_silent(were_silent: bool) -> None:
    view = four_nodes()
    first, _, third, _ = view.nodes()
    for sent_at, now in ((1, 1.2), (1, 1.6 if were_silent else 1.35), (3, 3.2)):
        view.check_late_send(WatchedSend(first, [], None, None, sent_at, True), now)
        view.end_question(third, [], now)
    assert view.watcher.is_silent(first) == were_silent


@pytest.mark.parametrize(("latency", "period"), [(0.001, 0.1), (0.05, 0.4), (0.4, 1.0)])
def test_a_node_that_answers_questions_slowly_is_asked_less_often(latency: float, period: float) -> None:
    view = four_nodes()
    nodes = view.nodes()[:1]
    view.watcher.begin_questions(nodes, 0)
    view.watcher.end_question(nodes[0], latency, is_answered=True)
    assert [view.watcher.begin_questions(nodes, now) for now in (period - 0.001, period)] == [[], nodes]


@pytest.mark.parametrize("is_upkeep", [False, True])
def test_only_an_answered_call_keeps_a_connection_after_a_timeout(is_upkeep: bool) -> None:
    pool, route, connection = Pool[Any](1), Route("a", 1, None, None), Mock()
    pool.end(Send("http://a:1", "/", [], None, 1, False, is_upkeep), route, connection, is_reusable=True)
    pool.close_idle(route, 0)
    assert connection.close.called == is_upkeep


@pytest.mark.parametrize("state", ["held", "completed", "absent"])
@pytest.mark.parametrize("is_end", [False, True])
def test_a_stale_release_starts_a_withdrawal_only_if_the_key_is_in_progress(state: str, is_end: bool) -> None:
    lost, stale = NodeError("connection-lost", "", False), reply({"outcome": "stale_token", "state": state})
    simulation = Simulation(in_turn(lost, reply(grant()), stale, reply({"completed": True})), "ab")
    started = simulation.started()
    run_blocking(started.end(Ending(disposition="released")) if is_end else started.release())
    simulation.advance(2)
    assert (simulation.sends[-1].target == "/v1/withdraw") == (state == "held")


@pytest.mark.parametrize(
    ("retry", "first", "watched"),
    [
        (RetryPolicy(), problem("store-unavailable", retry_after_ms=0), [True, True]),
        (RetryPolicy(attempts=2), problem("store-unavailable", retry_after_ms=0), [True, False]),
        (RetryPolicy(budget_share=0, budget_per_second=0), reply(grant()), [False]),
        (RetryPolicy(), problem("overloaded", retry_after_ms=0), [True, False]),
        (RetryPolicy(), reply({"outcome": "in_progress", "retry_after_ms": 5}), [True, False]),
    ],
)
def test_which_sends_of_a_reserve_may_move(retry: RetryPolicy, first: Reply, watched: list[bool]) -> None:
    simulation = Simulation(in_turn(first, reply(grant())), "ab", retry=retry)
    simulation.reserve(wait=10)
    assert [send.watch is not None for send in simulation.sends] == watched


def test_checkpoints_and_extensions_do_not_move() -> None:
    simulation = Simulation(in_turn(reply(grant()), reply({"outcome": "stale_token"})), "ab")
    state = simulation.started()
    for call in (state.checkpoint(Checkpoint("paid", b"")), state.extend(1), state.release()):
        run_blocking(call)
    assert [send.target for send in simulation.sends if send.watch] == ["/v1/reserve", "/v1/release"]


@pytest.mark.parametrize("kind", [ThreadRuntime, TaskRuntime])
@pytest.mark.parametrize("stage", ["connect", "late connect", "handshake", "write", "read"])
def test_a_watch_ends_a_send_at_every_stage(kind: type[ThreadRuntime | TaskRuntime], stage: str) -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, contextlib.ExitStack() as stack:
        listener.setblocking(False)
        if stage.endswith("connect"):
            # The kernel drops what is sent to a listener whose queue is full.
            stack.enter_context(socket.create_connection(listener.getsockname()))
        checks, accepted = iter([None, None, "b"]), list[socket.socket]()

        def find_destination() -> str | None:
            if stage != "late connect" or len(accepted) == 2:
                return next(checks)
            with contextlib.suppress(BlockingIOError):
                accepted.append(stack.enter_context(listener.accept()[0]))
            return None

        runtime = kind(Network(Tls() if stage == "handshake" else None, 30, 1))
        watch, body = Watch(runtime.now(), find_destination), bytes(2**24 if stage == "write" else 1)
        send = Send(f"http://127.0.0.1:{listener.getsockname()[1]}", "/", [], body, 30, True, watch=watch)
        with pytest.raises(NodeError) as raised:
            asyncio.run(runtime.send(send))
        assert (watch.destination, raised.value.definite) == ("b", stage in ("connect", "handshake"))
