"""What a failed Reserve leaves in the store."""

import support
from simulation import Simulation, in_turn, problem, reply
from support import REQUEST, eventually, state_of

from holdfast_client import Client, Grant, StoreError
from holdfast_client._core.caller import Call
from holdfast_client._core.withdrawals import Withdrawals


def test_a_program_that_executes_after_a_failed_reserve_has_its_retry_flagged(store: str) -> None:
    effects: list[str] = []

    def lose_grants(received: support.Received) -> support.Response | None:
        response = support.forward(store, received)
        if effects or received.target != "/v1/reserve":
            return response
        return 503, {}, problem("outcome-indefinite", definite=False).body

    with support.server(lose_grants) as proxy, Client(proxy, tenant=support.new_name()) as client:
        try:
            # A withdrawal would come after one second.
            client.reserve("k", REQUEST, lease=2, repeatable=True)
        except StoreError:
            effects.append("unprotected")
        eventually(lambda: state_of(client, "k") != "held")
        retry = client.reserve("k", REQUEST, repeatable=True)
        assert isinstance(retry, Grant)
        assert (effects, retry.possible_duplicate) == (["unprotected"], True)


def test_as_many_calls_are_withdrawn_as_can_be_in_flight_and_each_makes_room_when_it_ends() -> None:
    simulation = Simulation(in_turn(reply({"completed": True})))
    withdrawals = Withdrawals(simulation.store.caller)
    for count in (16_385, 1):
        for number in range(count):
            withdrawals.add(Call("/v1/reserve", {"key": str(number)}))
        simulation.advance(1)
    assert simulation.sent("key") == [*map(str, range(16_384)), "0"]
    assert {send.target for send in simulation.sends} == {"/v1/withdraw"}
