"""The client with nodes that are silent, slow or hung."""

import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from simulation import Simulation, in_turn, problem, reply
from support import REQUEST

from holdfast_client import RetryPolicy, StoreError
from holdfast_client._core.runtime import NodeError, Reply, Send, run_blocking
from holdfast_client._core.store import Reservation
from holdfast_client._http.contracts import Contracts

TIMEOUT = NodeError("deadline-passed", "", False)
UNAVAILABLE = problem("store-unavailable", retry_after_ms=0)
ANSWER = reply({"outcome": "mismatch"}, epoch="eu/0=1")
IN_DOUBT = reply({"outcome": "in_doubt", "retry_after_ms": 5})


@pytest.mark.parametrize(
    ("share", "other_call_after", "other_result", "nodes"),
    [
        (0.001, 0.1, ANSWER, "aax"),
        (0.001, 2.9, ANSWER, "aa"),
        (0.001, 2.9, problem("overloaded", retry_after_ms=60_000), "aaa"),
        (0, 0.1, ANSWER, "aa"),
    ],
)
def test_only_leaving_a_silent_node_needs_no_budget(
    share: float, other_call_after: float, other_result: Reply, nodes: str
) -> None:
    def script(send: Send) -> Reply | StoreError:
        simulation.script = in_turn(other_result, ANSWER)
        simulation.time += other_call_after
        with contextlib.suppress(StoreError):
            simulation.reserve("other")
        simulation.time += send.timeout - other_call_after
        return TIMEOUT

    simulation = Simulation(script, "a", "x", RetryPolicy(budget_share=share, budget_per_second=0))
    while simulation.store.caller.try_resend():
        pass
    with contextlib.suppress(StoreError):
        simulation.reserve()
    assert simulation.nodes() == nodes


@pytest.mark.parametrize(("failure", "sends"), [(NodeError("unreachable", "", True), 3), (TIMEOUT, 1)])
def test_a_send_without_a_connection_needs_no_budget_to_try_a_suspect_node(failure: StoreError, sends: int) -> None:
    simulation = Simulation(in_turn(failure, failure, ANSWER), "abc")
    caller = simulation.store.caller
    run_blocking(caller.refresh())
    for node in caller.view.nodes():
        caller.view.suspect(node, simulation.time)
    caller.view.end_refresh(simulation.time, has_succeeded=True)
    while caller.try_resend():
        pass
    with contextlib.suppress(StoreError):
        simulation.reserve()
    assert (len(set(simulation.nodes())), simulation.pauses) == (sends, [])


@pytest.mark.parametrize("failure", [TIMEOUT, UNAVAILABLE])
def test_a_topology_does_not_return_a_partition_to_a_node_that_fails_calls(failure: Reply | StoreError) -> None:
    simulation = Simulation(in_turn(failure, ANSWER), "ab")
    simulation.topology |= {"nodes": [{"node_id": 1, "address": "a"}], "leaders": [1]}
    for _ in range(3):
        simulation.reserve()
        simulation.advance(60)
    assert simulation.nodes() == "abbb"


@pytest.mark.parametrize(("failure", "is_withdrawn"), [(TIMEOUT, True), (UNAVAILABLE, False)])
@pytest.mark.parametrize("fails_closed", [True, False])
def test_a_lost_send_is_withdrawn_if_its_resend_is_in_doubt(
    failure: Reply | StoreError, is_withdrawn: bool, fails_closed: bool
) -> None:
    simulation = Simulation(in_turn(failure, IN_DOUBT, problem("key-invalid")))
    run_blocking(simulation.store.reserve(Reservation("shop", "k", REQUEST, fails_closed=fails_closed)))
    simulation.advance(2)
    assert (len(simulation.sends) > 2) == (is_withdrawn and fails_closed)


def test_a_request_waits_for_all_sends_of_its_contract_unless_the_outage_is_known() -> None:
    class Silent(Simulation):
        async def send(self, send: Send) -> Reply:
            if send.target != "/v1/topology":
                self.sends.append(send)
                self.time += send.timeout
            elif not self.sends:
                return reply(self.topology)
            raise TIMEOUT

    simulation = Silent(in_turn(TIMEOUT), "ab", "x")
    contracts = Contracts(simulation.store)
    run_blocking(contracts.get("shop", "POST /first"))
    assert len(simulation.sends) == 4
    run_blocking(contracts.get("shop", "POST /second"))
    assert len(simulation.sends) == 5


def test_a_request_after_a_pause_waits_for_one_send_if_its_contract_is_known() -> None:
    simulation = Simulation(in_turn(TIMEOUT))
    fetch = simulation.store.contract = AsyncMock(return_value=(Mock(), None))
    contracts = Contracts(simulation.store)
    for _ in range(2):
        run_blocking(contracts.get("shop", "POST /orders"))
        simulation.advance(60)
    assert [call.args[-1] for call in fetch.call_args_list] == [15, 3]
