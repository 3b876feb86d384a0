"""The httpx transports and the requests adapter, against a scripted server."""

import asyncio
import contextlib
import contextvars
import math
import runpy
import socket
import time
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest
import requests
import stripe
import support
import tenacity
from simulation import Simulation, grant, in_turn, reply
from support import REQUEST, Received, Response

from holdfast_client import Client, Envelope, Execution, RetryPolicy, Saga, child_key, current_step, uuid_key
from holdfast_client._http.outgoing import Outgoing, retry_after
from holdfast_client._http.unanswered import UNANSWERED, RequestDigest, Sent
from holdfast_client.httpx import AsyncIdempotentTransport, IdempotentTransport
from holdfast_client.requests import IdempotentAdapter

Call = Callable[..., int]
QUICK = RetryPolicy(backoff=0.001)
OK: Response = (201, {}, b"")


@pytest.fixture(params=["httpx", "async httpx", "requests"])
def call(request: pytest.FixtureRequest) -> Iterator[Call]:
    """Sends a request, follows redirects, and returns the status."""
    plain = httpx.Client(transport=IdempotentTransport(httpx.HTTPTransport(verify=False), retry=QUICK))
    session = requests.Session()
    session.trust_env = False
    session.mount("http://", IdempotentAdapter(retry=QUICK))

    async def send(method: str, url: str, **options: Any) -> httpx.Response:
        transport = AsyncIdempotentTransport(httpx.AsyncHTTPTransport(verify=False), retry=QUICK)
        async with httpx.AsyncClient(transport=transport) as client:
            return await client.request(method, url, follow_redirects=True, **options)

    def call(url: str, method: str = "POST", **options: Any) -> int:
        if request.param == "requests":
            return session.request(method, url, json={"a": 1}, **options).status_code
        if request.param == "httpx":
            return plain.request(method, url, json={"a": 1}, follow_redirects=True, **options).status_code
        return asyncio.run(send(method, url, json={"a": 1}, **options)).status_code

    with plain, session:
        yield call


@pytest.fixture(autouse=True)
def without_open_keys() -> None:
    UNANSWERED.get().take(RequestDigest(b"", b""), math.inf)


@contextlib.contextmanager
def service(*responses: Response | None) -> Generator[tuple[str, list[Received]]]:
    """The last response is repeated."""
    received: list[Received] = []

    def respond(request: Received) -> Response | None:
        received.append(request)
        return responses[min(len(received), len(responses)) - 1]

    with support.server(respond) as address:
        yield f"http://{address}", received


def keys(received: list[Received]) -> list[str]:
    return [request.headers.get("idempotency-key", "").strip('"') for request in received]


def test_one_key_for_an_operation_with_its_retries_and_redirects(call: Call) -> None:
    with service(None, (503, {}, b"later"), (307, {"location": "/moved"}, b""), OK) as (url, received):
        assert [call(url), call(url)] == [201, 201]
    assert len(set(keys(received)[:4])) == 1
    assert keys(received)[4] not in ("", keys(received)[0])
    assert len({request.body for request in received}) == 1


@pytest.mark.parametrize(
    ("status", "headers", "sends"),
    [
        (503, {}, 4),
        (429, {"retry-after": "0"}, 4),
        (409, {"stripe-should-retry": "true"}, 4),
        (409, {}, 1),
        (400, {}, 1),
        (500, {"stripe-should-retry": "false"}, 1),
        (500, {"idempotent-replayed": "true"}, 1),
        (500, {"idempotency-outcome": "unknown"}, 1),
        (429, {"idempotency-status": "executed", "stripe-should-retry": "true"}, 1),
        (503, {"retry-after": "3600"}, 1),
    ],
)
def test_what_is_retried(call: Call, status: int, headers: dict[str, str], sends: int) -> None:
    with service((status, headers, b"")) as (url, received):
        assert (call(url), len(received)) == (status, sends)


def test_an_error_is_raised_after_the_last_send(call: Call) -> None:
    with service(None) as (url, received), pytest.raises((httpx.TransportError, requests.ConnectionError)):
        call(url)
    assert len(received) == 4


def test_a_refused_connection_does_not_hide_a_send_with_an_unknown_outcome(call: Call) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        listener.settimeout(support.LIMIT)
        calling = threads.submit(call, f"http://127.0.0.1:{listener.getsockname()[1]}")
        with listener.accept()[0] as connection:
            listener.close()
            connection.recv(1)
        error = calling.exception()
    assert isinstance(error, httpx.TransportError | requests.ConnectionError)
    assert not isinstance(error, httpx.ConnectError)
    assert "refused" not in str(error)


def test_other_methods_are_retried_only_with_a_key_of_the_caller(call: Call) -> None:
    with service((503, {}, b"")) as (url, received):
        call(url, "PUT")
        call(url, "PUT", headers={"Idempotency-Key": "mine"})
    assert keys(received) == ["", *["mine"] * 4]


def test_calls_of_an_execution_have_child_keys_and_the_fencing_token(call: Call, client: Client) -> None:
    with service(OK) as (url, received):

        def effect(execution: Execution) -> Envelope:
            call(f"{url}/charges?at={time.time()}")
            with execution.step("ship"):
                call(url)
                with execution.step("label"):
                    call(url)
            return Envelope(200, str(execution.fencing).encode())

        fencing = client.run("k", REQUEST, effect).envelope.body.decode()
    ship = child_key("k", "ship")
    assert keys(received) == [child_key("k", f"POST {url}/charges"), ship, child_key(ship, "label")]
    assert {request.headers["holdfast-fencing-token"] for request in received} == {fencing}


def test_a_call_without_a_key_has_the_fencing_token_and_the_trace(call: Call) -> None:
    execution = Execution(Simulation(in_turn(reply(grant()))).started(), {"correlation-id": "c"})
    with service(OK) as (url, received), execution.step("ship"):
        call(url, "PUT")
    names = ("idempotency-key", "holdfast-fencing-token", "correlation-id")
    assert [received[0].headers.get(name) for name in names] == [None, "1.7", "c"]


@pytest.mark.parametrize("lapses", [False, True])
def test_work_that_outlives_its_execution_gets_keys_of_its_own(call: Call, client: Client, lapses: bool) -> None:
    contexts: list[contextvars.Context] = []

    def effect(execution: Execution) -> Envelope:
        contexts.append(contextvars.copy_context())
        with execution.step("ship") as step:
            contexts.append(contextvars.copy_context())
        assert contexts[1].run(current_step) is step
        if lapses:
            raise ZeroDivisionError
        return Envelope(204)

    with contextlib.suppress(ZeroDivisionError):
        client.run("k", REQUEST, effect)
    with service(OK) as (url, received):
        for context in contexts * 2:
            context.run(call, url)
    assert len(set(keys(received))) == 4


def test_a_stream_is_sent_once() -> None:
    sent: list[httpx.Request] = []

    def fail(request: httpx.Request) -> httpx.Response:
        sent.append(request)
        return httpx.Response(503)

    with httpx.Client(transport=IdempotentTransport(httpx.MockTransport(fail), retry=QUICK)) as client:
        client.post("http://service.invalid", content=iter([b"part"]))
    assert ["idempotency-key" in request.headers for request in sent] == [True]


def test_each_host_has_a_budget_and_retry_after_is_a_minimum() -> None:
    outgoing = Outgoing(None, ["POST"], 60, lambda: 0.0)

    def pause(origin: str) -> float | None:
        operation = outgoing.begin("POST", origin, "/", {}, lambda: Sent("POST", origin, (), b""))
        return operation.after_response(503, {"retry-after": "2"}, 0)

    pauses = [pause("http://a") for _ in range(200)]
    assert 135 <= sum(found is not None for found in pauses) <= 140
    assert all(2 <= found < 2.1 for found in pauses if found is not None)
    assert pause("http://b") is not None
    assert retry_after("Sun, 06 Nov 1994 08:49:37 GMT", 784111770) == 7


def test_stripe_needs_a_child_key(client: Client, store: str, caplog: pytest.LogCaptureFixture) -> None:
    charge = support.example("../outgoing.md", "payments.py", store)["charge"]
    with service((200, {}, b"{}")) as (url, received), requests.Session() as session:
        session.trust_env = False
        session.mount(url, IdempotentAdapter())
        http = stripe.RequestsClient(session=session)
        provider = stripe.StripeClient("sk_test", base_addresses={"api": url}, http_client=http)

        def effect(_: Execution) -> Envelope:
            charge(provider, 500)
            short = uuid_key(child_key("k", "tip"))
            session.post(url, headers={"Idempotency-Key": short})
            assert (keys(received), caplog.text) == ([child_key("k", "charge"), short], "")
            for _call in range(2):
                provider.v1.payment_intents.create({"amount": 500, "currency": "eur"})
            return Envelope(204)

        client.run("k", REQUEST, effect, repeatable=True)
    assert caplog.text.count("has a key of its own") == 1


@pytest.mark.parametrize("is_saga", [False, True])
def test_an_own_key_under_a_grant_that_holds_is_logged_only_in_a_saga(
    is_saga: bool, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with service((200, {}, b"{}")) as (url, _), requests.Session() as session:
        session.trust_env = False
        session.mount(url, IdempotentAdapter())

        def charge(_: object) -> Envelope:
            return Envelope(session.post(url, headers={"Idempotency-Key": "random"}).status_code)

        saga = Saga[None]("order", lambda steps, _: Envelope(steps.step("charge", lambda step: charge(step).status)))
        client.run("k", REQUEST, (lambda execution: saga.run(None, execution)) if is_saga else charge)
    assert ("has a key of its own" in caplog.text) == is_saga


ONCE = RetryPolicy(attempts=1)


def test_the_error_of_a_call_without_an_answer_has_its_key(call: Call) -> None:
    with service(None) as (url, received), pytest.raises((httpx.TransportError, requests.ConnectionError)) as raised:
        call(url)
    request: Any = raised.value.request
    assert request.headers["idempotency-key"] == received[0].headers["idempotency-key"]


def test_the_recipe_for_tenacity_has_one_key_for_each_order(caplog: pytest.LogCaptureFixture) -> None:
    charge = runpy.run_path(str(support.PACKAGE / "examples/retry_with_tenacity.py"))["charge"]
    transport = IdempotentTransport(retry=ONCE)
    with service(None, None, OK) as (url, received), httpx.Client(base_url=url, transport=transport) as payments:
        assert [charge(payments, 500).status_code for _ in range(2)] == [201, 201]
    first, second, third, of_next_order = keys(received)
    assert first == second == third != of_next_order
    assert not caplog.text


UNKNOWN: Response = (500, {"idempotency-outcome": "unknown", "idempotent-replayed": "true"}, b"")
CUT: Response = (201, {"transfer-encoding": "chunked"}, b"5\r\npa")


@pytest.mark.parametrize("library", ["httpx", "requests"])
@pytest.mark.parametrize("failure", [None, (503, {}, b""), (409, {"stripe-should-retry": "false"}, b""), UNKNOWN, CUT])
def test_a_retry_loop_without_a_key_keeps_the_first_one(library: str, failure: Response | None) -> None:
    def order(url: str) -> None:
        session = requests.Session()
        session.trust_env = False
        session.mount("http://", IdempotentAdapter(retry=ONCE))
        with session if library == "requests" else httpx.Client(transport=IdempotentTransport(retry=ONCE)) as sender:
            body: Any = {"files": {"photo": b"cat"}} if library == "requests" else {"json": 1}
            sender.post(f"{url}/charges", **body).raise_for_status()

    with service(failure, failure, OK) as (url, received):
        for _ in range(2):
            tenacity.Retrying(stop=tenacity.stop_after_attempt(3))(order, url)
    first, second, third, of_next_order = keys(received)
    assert first == second == third != of_next_order


def test_a_retry_after_a_cancellation_keeps_its_key_which_one_request_takes() -> None:
    sent: list[str] = []

    async def hang(request: httpx.Request) -> httpx.Response:
        sent.append(request.headers["idempotency-key"])
        return await asyncio.Future[httpx.Response]()

    async def try_twice() -> None:
        async with httpx.AsyncClient(transport=AsyncIdempotentTransport(httpx.MockTransport(hang))) as client:
            for number in (1, 2):
                calls = [asyncio.create_task(client.post("http://service.invalid", json=1)) for _ in range(number)]
                await asyncio.sleep(0)
                for call in calls:
                    call.cancel()
                await asyncio.wait(calls)

    asyncio.run(try_twice())
    assert sent[0] == sent[1] != sent[2]


def test_only_an_equal_request_takes_an_open_key() -> None:
    def post(status: int, target: str, body: Any = b"order", answer: Any = None, **options: Any) -> str:
        responses.append(httpx.Response(status, headers=answer))
        url = f"http://service.invalid/{target}"
        return client.request(options.pop("method", "POST"), url, content=body, **options).request.headers[
            "idempotency-key"
        ]

    responses: list[httpx.Response] = []
    transport = IdempotentTransport(httpx.MockTransport(lambda _: responses.pop()), retry=ONCE)
    with httpx.Client(transport=transport) as client:
        for status, answer in ((201, None), (400, None), (403, None), (429, {"idempotency-status": "executed"})):
            assert post(status, "final", answer=answer) != post(status, "final", answer=answer)
        assert post(503, "stream", iter([b"order"])) != post(503, "stream", iter([b"other"]))
        assert post(503, "own", headers={"idempotency-key": "k"}) != post(201, "own")
        key = post(503, "failed")
        assert key not in (
            post(201, "failed", b"another order"),
            post(201, "failed?another"),
            post(201, "failed", method="PATCH"),
            post(201, "failed", headers={"authorization": "bob"}),
            post(201, "failed", headers={"stripe-account": "bob"}),
        )
        assert key == post(401, "failed", headers={"traceparent": "other"}) == post(503, "failed")
        assert post(201, "failed", headers={"idempotency-key": key}) != post(201, "failed")
        first, *later = [post(503, str(number)) for number in range(257)]
        assert (post(201, "0") == first, post(201, "1") == later[0]) == (False, True)


def test_an_open_key_is_forgotten_although_equal_requests_go_on() -> None:
    clock, sent = [0.0], list[str]()
    outgoing = Outgoing(ONCE, ["POST"], 60, lambda: clock[0])
    for clock[0] in (0, 400, 800):
        headers: dict[str, str] = {}
        outgoing.begin("POST", "http://a", "/", headers, lambda: Sent("POST", "http://a/", (), b"")).fail()
        sent.append(headers["idempotency-key"])
    assert sent[0] == sent[1] != sent[2]


@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("before", [[], [(400, OK[1], b"")], [CUT], [(307, {"location": "/moved"}, b"")]])
def test_a_second_call_needs_the_name_of_its_step(
    call: Call, client: Client, before: list[Response], in_block: bool
) -> None:
    def effect(execution: Execution) -> Envelope:
        with execution.step("cards") if in_block else contextlib.nullcontext():
            assert tenacity.Retrying(retry=tenacity.retry_if_exception_type(httpx.TransportError) | failed)(call, url)
            with pytest.raises(RuntimeError, match=r"execution\.step"):
                call(url)
            assert keys(received) == keys(received)[:1] * (len(before) + 1)
        for name in ("card-2", "card-3", "card-3"):
            with execution.step(name):
                call(url)
        for _ in range(2):
            call(url, headers={"idempotency-key": execution.child("own")})
        return Envelope(204)

    failed = tenacity.retry_if_result(lambda status: status != 201)
    with service(*before, OK) as (url, received):
        client.run("k", REQUEST, effect)
    assert len(set(keys(received))) == 4


def test_a_call_beside_an_equal_one_needs_the_name_of_its_step(call: Call, client: Client) -> None:
    contexts, errors = list[contextvars.Context](), list[BaseException | None]()

    def respond(_: Received) -> Response:
        with ThreadPoolExecutor(1) as pool:
            errors.append(pool.submit(contexts[0].run, call, f"http://{address}").exception())
        return OK

    def effect(_: Execution) -> Envelope:
        contexts.append(contextvars.copy_context())
        return Envelope(call(f"http://{address}"))

    with support.server(respond) as address:
        client.run("k", REQUEST, effect)
    assert [type(error) for error in errors] == [RuntimeError]


class Provider:
    """It stores its answer to each key, and gives a new key the next of `answers`. A 201 is an effect."""

    def __init__(self, *answers: int) -> None:
        self.answers = list(answers)
        self.stored: dict[str, int] = {}
        self.sent: list[str] = []
        self.marks = {"idempotent-replayed": "true"}

    def respond(self, received: Received) -> Response:
        assert received.body
        self.sent.append(key := received.headers["idempotency-key"].strip('"'))
        if key in self.stored:
            return self.stored[key], self.marks, b""
        self.stored[key] = self.answers.pop(0)
        return self.stored[key], {}, b""


def attempt(client: Client, work: Callable[[Execution], object]) -> object:
    """Makes one more attempt of the job `k`."""
    results: list[object] = []

    def effect(execution: Execution) -> Envelope:
        results.append(work(execution))
        execution.disposition = "released"
        return Envelope(204)

    client.run("k", REQUEST, effect)
    return results[0]


@pytest.mark.parametrize("step", [None, "charge", "nested"])
def test_a_step_takes_a_new_key_after_a_definite_refusal(call: Call, client: Client, step: str | None) -> None:
    provider = Provider(400, 404, 422, 201)

    def work(execution: Execution) -> int:
        with contextlib.ExitStack() as steps:
            for name in {None: [], "charge": ["charge"], "nested": ["order", "nested"]}[step]:
                steps.enter_context(execution.step(name))
            return call(f"http://{address}/")

    with support.server(provider.respond) as address:
        assert [attempt(client, work) for _ in range(5)] == [400, 404, 422, 201, 201]
    parent, name = child_key("k", "order") if step == "nested" else "k", step or f"POST http://{address}/"
    keys = [child_key(parent, name + suffix) for suffix in ("", "#2", "#3", "#4")]
    assert provider.sent == [key for length in (1, 2, 3, 4, 4) for key in keys[:length]]


@pytest.mark.parametrize(
    ("status", "marks"),
    [
        (500, {"idempotent-replayed": "true"}),
        (402, {"idempotent-replayed": "true"}),
        (400, {"idempotent-replayed": "true", "idempotency-outcome": "unknown"}),
        (400, {}),
    ],
)
def test_a_step_keeps_its_key_after_any_other_answer(
    call: Call, client: Client, status: int, marks: dict[str, str]
) -> None:
    provider = Provider()
    provider.marks = marks
    with support.server(provider.respond) as address:
        provider.stored[child_key("k", f"POST http://{address}/")] = status
        assert [attempt(client, lambda _: call(f"http://{address}/")) for _ in range(2)] == [status] * 2
    assert len(set(provider.sent)) == 1


def test_one_attempt_takes_one_new_key_and_a_step_has_sixteen(call: Call, client: Client) -> None:
    provider = Provider(*[400] * 16)
    with support.server(provider.respond) as address:
        for number in range(1, 19):
            attempt(client, lambda _: [call(f"http://{address}/") for _ in range(2)])
            assert len(provider.stored) == min(number, 16)
            assert provider.sent[-2:] == [list(provider.stored)[-1]] * 2
        provider.stored["own"] = 400
        assert attempt(client, lambda _: call(f"http://{address}/", headers={"idempotency-key": "own"})) == 400


@pytest.mark.parametrize("first", [None, (429, {}, b""), (307, {"location": "/other"}, b"")])
def test_a_resend_shows_no_outdated_refusal(call: Call, client: Client, first: Response | None) -> None:
    provider, troubles = Provider(400, 201), list[Response | None]()
    with support.server(lambda sent: troubles.pop() if troubles else provider.respond(sent)) as address:
        assert [attempt(client, lambda _: call(f"http://{address}/")) for _ in range(2)] == [400, 201]
        troubles.append(first)
        assert attempt(client, lambda _: call(f"http://{address}/")) == 201
