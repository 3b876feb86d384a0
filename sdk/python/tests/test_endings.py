"""What an End tells the store, and what the caller gets if the store does not answer."""

import json
from typing import Any

import pytest
import support
from adapters import ADAPTERS, Script, Service

from holdfast_client import Client, Envelope, Execution, NotNow, Rules

pytestmark = pytest.mark.usefixtures("database")


def bodies(calls: list[support.Received], target: str) -> list[Any]:
    return [json.loads(call.body) for call in calls if call.target == target]


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("status", [201, 307, 401, 429, 500])
def test_an_attempt_takes_one_end_without_credentials(adapter: str, status: int, store: str, client: Client) -> None:
    lines = (("set-cookie", "a=secret"), ("x-vault-token", "secret"), ("idempotency-hint", "secret"), ("server", "x"))
    with support.recording(store) as (proxy, calls), Client(proxy, tenant=client.tenant) as proxied:
        Service(adapter, proxy, proxied).post(Script(status, lines), target="/a?b", headers={"x-otp": "secret"})
    assert [call.target for call in calls] == ["/v1/reserve", "/v1/end"]
    assert b"secret" not in calls[0].body + calls[1].body
    [reserve], [end] = bodies(calls, "/v1/reserve"), bodies(calls, "/v1/end")
    facts = ["server", "x"] in end.get("other_headers", ()), end.get("path"), end.get("sender")
    assert facts == ((False, None, None) if status == 201 else (True, "/a", reserve["sender"]))


@pytest.mark.parametrize(("given", "sent"), [(None, None), ([], [100]), (range(200, 203), [200, 201, 202])])
def test_only_the_programs_own_statuses_are_sent(given: Any, sent: Any, store: str, client: Client) -> None:
    with support.recording(store) as (proxy, calls), Client(proxy, tenant=client.tenant) as proxied:
        Service("wsgi", proxy, proxied, rules=Rules(statuses=given)).post(Script())
    assert [end.get("statuses") for end in bodies(calls, "/v1/end")] == [sent]


@pytest.mark.parametrize("status", [201, 401, 500])
def test_a_response_is_unrecorded_if_its_end_fails(status: int, store: str, client: Client) -> None:
    refusal = json.dumps({"code": "token-invalid", "detail": "", "definite": True, "retryable": False}).encode()

    def refuse(received: support.Received) -> support.Response | None:
        return (400, {}, refusal) if received.target == "/v1/end" else support.forward(store, received)

    with support.server(refuse) as proxy, Client(proxy, tenant=client.tenant) as proxied:
        answer = Service("wsgi", proxy, proxied).post(Script(status))
    assert (answer.status, answer.body, answer.header("idempotency-status")) == (status, b"paid", "unrecorded")


@pytest.mark.parametrize(("error", "disposition"), [(ZeroDivisionError("secret"), None), (NotNow(), "released")])
def test_a_job_that_raises_takes_one_end(error: Exception, disposition: str | None, store: str, client: Client) -> None:
    def fail(_execution: Execution) -> Envelope:
        raise error

    with support.recording(store) as (proxy, calls), Client(proxy, tenant=client.tenant) as proxied:
        proxied.consume("k", support.REQUEST, fail)
    [end] = bodies(calls, "/v1/end")
    assert (len(calls), b"secret" in calls[1].body) == (2, False)
    assert (end["kind"], end["exception"], end.get("disposition")) == ("job", type(error).__name__, disposition)
