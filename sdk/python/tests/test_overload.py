"""The client and the middleware with an overloaded store."""

import pytest
import support
from adapters import ADAPTERS, Script, Service
from simulation import Simulation, grant, in_turn, problem, reply

from holdfast_client import Client, Envelope, RetryPolicy, Rules, StoreError
from holdfast_client._core.completion import Completion
from holdfast_client._core.grant import KeepAlive
from holdfast_client._core.runtime import NodeError, Reply, run_blocking

OVERLOADED = problem("overloaded", retry_after_ms=0)
COMPLETED = reply({"outcome": "completed", "recorded": "answer", "expires_at_unix_ms": 1})


def refusal(simulation: Simulation) -> StoreError:
    with pytest.raises(StoreError, match=r"^overloaded") as raised:
        simulation.reserve()
    return raised.value


def test_a_refused_call_pauses_and_returns_to_its_node_although_a_leader_is_named() -> None:
    simulation = Simulation(in_turn(problem("overloaded", retry_after_ms=200, leader="b")), "a", "x")
    assert refusal(simulation).definite
    refusal(simulation)
    assert simulation.nodes() == "a" * 8
    assert len(set(simulation.pauses)) == 6
    assert min(simulation.pauses) >= 0.2


@pytest.mark.parametrize(
    "resend", [NodeError("connection-lost", "", False), problem("outcome-indefinite", definite=False, retry_after_ms=5)]
)
def test_resends_that_fail_stay_in_the_region_and_report_the_overload(resend: Reply | StoreError) -> None:
    simulation = Simulation(in_turn(OVERLOADED, resend), "abc", "x")
    assert not refusal(simulation).definite
    assert set(simulation.nodes()) == set("abc")


def test_refused_reserves_have_a_budget_and_leave_that_of_completions() -> None:
    simulation = Simulation(in_turn(reply(grant()), OVERLOADED), retry=RetryPolicy(backoff=0))
    state = simulation.started()
    for _ in range(1000):
        refusal(simulation)
    assert 1295 <= len(simulation.sends) <= 1301
    simulation.script = in_turn(*[OVERLOADED] * 3, problem("overloaded", retry_after_ms=500), COMPLETED)
    completion = Completion(state, KeepAlive(state, 1), lambda deadline: state.complete(Envelope(201), None, deadline))
    assert run_blocking(completion.run()).recorded == "answer"
    assert simulation.pauses == [0.75]


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_an_overload_does_not_fail_open_while_the_key_is_unknown(adapter: str, store: str) -> None:
    def refuse_keys(received: support.Received) -> support.Response | None:
        if not received.target.startswith(("/v1/reserve", "/v1/peek")):
            return support.forward(store, received)
        return 429, {}, problem("overloaded", retry_after_ms=60_000).body

    with support.server(refuse_keys) as proxy, Client(proxy, tenant=support.new_name()) as client:
        service = Service(adapter, proxy, client, rules=Rules(fail="open"))
        refused = service.post(Script())
    assert (refused.status, refused.header("retry-after"), service.executions) == (503, "60", [])
    assert b"the store is overloaded" in refused.body
