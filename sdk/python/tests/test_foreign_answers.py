"""Something other than the store answers at its address, such as a sidecar that is starting."""

import json

import pytest
import support
from adapters import Script, Service
from simulation import Simulation, in_turn, reply
from support import REQUEST, Received, Response, state_of

from holdfast_client import Client, Envelope, Rules, StoreError
from holdfast_client._core.runtime import Reply

PAGE = b"<html>"


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        *((Reply(status, {}, PAGE), ("status-foreign", True, 1.0)) for status in (400, 401, 403, 404)),
        (Reply(200, {}, PAGE), ("answer-unknown", False, 1.0)),
        (reply({"status": "starting"}), ("answer-unknown", False, 1.0)),
        (reply({"outcome": "of-a-later-version"}), ("answer-unknown", False, None)),
    ],
)
def test_the_error_invites_a_retry_and_the_call_is_not_resent(answer: Reply, expected: object) -> None:
    world = Simulation(in_turn(answer))
    with pytest.raises(StoreError) as raised:
        world.reserve()
    assert (raised.value.code, raised.value.definite, raised.value.retry_after) == expected
    assert len(world.sends) == 1


@pytest.mark.parametrize(
    ("status", "fail", "code"),
    [(404, "open", "status-foreign"), (302, "closed", "status-foreign"), (200, "closed", "answer-unknown")],
)
def test_middleware_answers_503_and_does_not_run(status: int, fail: str, code: str) -> None:
    with support.server(lambda _: (status, {}, PAGE)) as sidecar, Client(sidecar) as client:
        service = Service("flask", sidecar, client, rules=Rules(fail="open" if fail == "open" else "closed"))
        answer = service.post(Script())
    problem = json.loads(answer.body)
    assert (answer.status, problem["code"], answer.header("retry-after")) == (503, "store-unavailable", "1")
    assert problem["detail"].startswith(f"something other than the store answered ({code})")
    assert not service.executions


def test_a_consumer_tries_again_soon_and_does_not_run() -> None:
    with support.server(lambda _: (404, {}, PAGE)) as sidecar, Client(sidecar) as client:
        decision = client.consume("k", REQUEST, lambda _: pytest.fail("the handler has run"))
        with pytest.raises(StoreError) as raised:
            client.connect()
    assert (decision.action, decision.delay, raised.value.retry_after) == ("later", 1.0, 1.0)


def test_a_completion_is_repeated_until_the_store_answers(client: Client, store: str) -> None:
    def respond(received: Received) -> Response | None:
        return foreign.pop() if foreign and received.target == "/v1/complete" else support.forward(store, received)

    foreign: list[Response] = [(404, {}, PAGE), (200, {}, PAGE)]
    with support.server(respond) as sidecar, Client(sidecar, tenant=client.tenant) as behind:
        assert behind.run("k", REQUEST, lambda _: Envelope(204)).status == "executed"
    assert state_of(client, "k") == "completed"
