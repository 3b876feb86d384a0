"""What an exception does to the key of a request: an unhandled one, a framework's answer, and a provider's error."""

# pyright: reportMissingTypeStubs=false

import asyncio
import contextlib
import email.message
import json
import urllib.error
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import botocore.exceptions
import fastapi
import flask
import httpx
import pytest
import requests
import stripe
import werkzeug.exceptions
import werkzeug.test
from adapters import ADAPTERS, Script, Service, serve_asgi
from starlette.background import BackgroundTask
from starlette.responses import StreamingResponse
from support import REQUEST, state_of

from holdfast_client import (
    AsyncClient,
    Client,
    Execution,
    NotNow,
    RetryPolicy,
    Rules,
    UnverifiedWebhook,
    asgi,
    current_execution,
    wsgi,
)
from holdfast_client._http.exceptions import received_statuses
from holdfast_client.flask import protect
from holdfast_client.httpx import IdempotentTransport

KEY = {"idempotency-key": "k"}
RULES = Rules(lease=600, repeatable=True)


@pytest.mark.parametrize("framework", ["flask", "propagating", "fastapi"])
@pytest.mark.parametrize("error", [ValueError, TimeoutError])
def test_an_exception_of_repeatable_work_keeps_the_lease(
    client: Client, store: str, framework: str, error: type[Exception]
) -> None:
    executions: list[Any] = []

    def fail() -> str:
        executions.append(current_execution())
        raise error

    async def call_fastapi() -> None:
        app = fastapi.FastAPI()
        app.post("/")(fail)
        async with AsyncClient(store, tenant=client.tenant) as own:
            transport = httpx.ASGITransport(asgi.IdempotencyMiddleware(app, own, rules=RULES))
            await httpx.AsyncClient(transport=transport).post("http://shop.test/", headers=KEY)

    def call_flask() -> None:
        app = flask.Flask(__name__)
        app.testing = framework == "propagating"
        app.post("/")(fail)
        protect(app, client, rules=RULES)
        app.test_client().post("/", headers=KEY)

    with contextlib.suppress(error):
        asyncio.run(call_fastapi()) if framework == "fastapi" else call_flask()
    assert [execution.remaining() > 1 for execution in executions] == [True]


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_an_exception_is_stored_as_a_failure(adapter: str, store: str, client: Client) -> None:
    service = Service(adapter, store, client)
    first, retry = service.post(Script(fails_in="handler")), service.post(Script())
    assert (first.status, retry.status, json.loads(retry.body)["code"]) == (500, 500, "handler-failed")
    assert (retry.header("idempotency-outcome"), retry.header("stripe-should-retry")) == ("unknown", "false")
    assert (len(service.executions), service.verdicts) == (1, ["died", "replayed"])


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("adapter", ["wsgi", "django", "fastapi"])
@pytest.mark.parametrize("rules", [{"on_failure": "release"}, {"on_failure": "lapse"}])
def test_no_exception_is_stored_under_other_rules(adapter: str, rules: Any, store: str, client: Client) -> None:
    Service(adapter, store, client, rules=Rules(**rules)).post(Script(fails_in="handler"))
    assert state_of(client, "k") == "held"


def raising(error: Exception, disposition: Any = None) -> Callable[[Execution], NoReturn]:
    def work(execution: Execution) -> NoReturn:
        execution.disposition = disposition
        raise error

    return work


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("webhook", [None, UnverifiedWebhook("shop", header="idempotency-key")])
def test_a_handler_that_did_nothing_runs_again(adapter: str, webhook: Any, store: str, client: Client) -> None:
    service = Service(adapter, store, client, webhook=webhook, rules=Rules(wait=0))
    later = service.post(Script(work=raising(NotNow(6.5))))
    assert (later.status, later.header("retry-after"), later.error) == (503, "7", None)
    assert later.header("idempotency-status") == "released"
    assert service.post(Script(work=raising(OSError(), "released"))).status == 500
    assert service.post(Script()).status == 201
    assert [each and each.possible_duplicate for each in service.executions] == [False] * 3
    assert service.verdicts == ["released", "died", "executed"]


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_no_other_exception_releases_the_key(adapter: str, store: str, client: Client) -> None:
    service = Service(adapter, store, client, rules=Rules(on_failure="lapse"))
    cases: dict[str, tuple[Callable[[Any], object], str]] = {
        "inner": (lambda _: client.run("mail", REQUEST, raising(NotNow())), "held"),
        "lapses": (raising(NotNow(), "lapses"), "held"),
        "stored": (raising(OSError(), "stored"), "completed"),
    }
    for key, (work, state) in cases.items():
        assert (service.post(Script(work=work), key).status, state_of(client, key)) == (500, state)


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("webhook", [None, UnverifiedWebhook("shop", header="idempotency-key")])
def test_an_error_of_release_for_lets_the_retry_run(adapter: str, webhook: Any, store: str, client: Client) -> None:
    service = Service(adapter, store, client, webhook=webhook, rules=Rules(wait=0), release_for=ConnectionError)
    first = service.post(Script(work=raising(ConnectionRefusedError())))
    assert (first.status, first.header("idempotency-outcome"), service.post(Script()).status) == (500, None, 201)
    assert [each and each.possible_duplicate for each in service.executions] == [False] * 2


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_release_for_yields_to_what_knows_more(adapter: str, store: str, client: Client) -> None:
    service = Service(adapter, store, client, rules=Rules(on_failure="lapse"), release_for=ConnectionError)
    cases: dict[str, tuple[Callable[[Any], object], str]] = {
        "other": (raising(TimeoutError()), "held"),
        "inner": (lambda _: client.run("mail", REQUEST, raising(ConnectionError())), "held"),
        "lapses": (raising(ConnectionError(), "lapses"), "held"),
        "stored": (raising(ConnectionError(), "stored"), "completed"),
    }
    for key, (work, state) in cases.items():
        assert (service.post(Script(work=work), key).status, state_of(client, key)) == (500, state)


@pytest.mark.parametrize("is_around", [False, True])
@pytest.mark.parametrize("path", ["/handled", "/fallback", "/commit", "/task", "/stream"])
def test_release_for_applies_only_in_place_of_a_response(
    client: Client, store: str, is_around: bool, path: str
) -> None:
    def fail() -> Any:
        raise ConnectionError

    def refuse() -> None:
        raise ConnectionRefusedError

    def session() -> Iterator[None]:
        yield
        fail()

    def answer(*_: object) -> fastapi.Response:
        return fastapi.Response(b"sorry", 502 if path == "/handled" else 200)

    app: Any = fastapi.FastAPI()
    app.add_exception_handler(ConnectionRefusedError, answer)
    app.post("/handled")(refuse)
    app.post("/fallback")(refuse)
    app.post("/commit", dependencies=[fastapi.Depends(session)])(lambda: "charged")
    app.post("/task")(lambda: fastapi.Response(b"declined", 402, background=BackgroundTask(fail)))
    app.post("/stream")(lambda: StreamingResponse(fail() for _ in "x"))
    own = AsyncClient(store, tenant=client.tenant)
    if is_around:
        app = asgi.IdempotencyMiddleware(app, own, release_for=ConnectionError)
    else:
        app.add_middleware(asgi.IdempotencyMiddleware, client=own, release_for=ConnectionError)
    asyncio.run(serve_asgi(app, path, KEY, b""))
    assert state_of(client, "k") == {"/handled": "released", "/stream": "held"}.get(path, "completed")


@pytest.mark.parametrize("framework", ["flask", "fastapi", "around fastapi"])
@pytest.mark.parametrize(("handled", "status"), [(None, 503), (500, 503), (409, 409)])
def test_not_now_passes_error_handlers(
    client: Client, store: str, framework: str, handled: int | None, status: int
) -> None:
    def postpone() -> str:
        raise NotNow

    def answer(*_: object) -> Any:
        return (flask.Response if framework == "flask" else fastapi.Response)(b"sorry", handled or 0)

    app: Any = flask.Flask(__name__) if framework == "flask" else fastapi.FastAPI()
    app.post("/")(postpone)
    if handled:
        (app.register_error_handler if framework == "flask" else app.add_exception_handler)(NotNow, answer)
    if framework == "flask":
        protect(app, client)
        assert app.test_client().post("/", headers=KEY).status_code == status
    else:
        own = AsyncClient(store, tenant=client.tenant)
        if framework == "fastapi":
            app.add_middleware(asgi.IdempotencyMiddleware, client=own)
        else:
            app = asgi.IdempotencyMiddleware(app, own)
        response = asyncio.run(serve_asgi(app, "/", KEY, b""))
        assert (response.status, response.error) == (status, None)
    assert state_of(client, "k") == "released"


@pytest.mark.parametrize("framework", ["starlette", "werkzeug"])
@pytest.mark.parametrize(
    ("status", "retry_after", "retry"),
    [(404, None, "final"), (403, None, "final"), (429, None, "final"), (429, 1, "runs"), (500, None, "unknown")],
)
def test_a_raised_answer_ends_like_its_response(
    client: Client, framework: str, status: int, retry_after: int | None, retry: str
) -> None:
    headers, runs = {"retry-after": str(retry_after)} if retry_after else {}, list[bool]()

    def refuse(_environ: object, start: Any) -> list[bytes]:
        runs.append(True)
        if len(runs) > 1:
            start("201 Created", [])
            return []
        if framework == "starlette":
            raise fastapi.HTTPException(status, headers=headers)
        werkzeug.exceptions.abort(flask.Response(b"no", status, headers))

    caller = werkzeug.test.Client(wsgi.IdempotencyMiddleware(refuse, client))
    with pytest.raises((fastapi.HTTPException, werkzeug.exceptions.HTTPException)):
        caller.post("/", headers=KEY)
    again = caller.post("/", headers=KEY, buffered=True)
    assert again.status_code == (201 if retry == "runs" else status)
    assert again.headers.get("idempotency-outcome") == ("unknown" if retry == "unknown" else None)


def provider(status: int) -> httpx.MockTransport:
    return httpx.MockTransport(lambda _: httpx.Response(status, headers={"retry-after": "1"}))


@pytest.mark.parametrize("framework", ["flask", "fastapi"])
@pytest.mark.parametrize("way", ["transport", "error handler", "cause", "own limiter"])
@pytest.mark.parametrize("status", [401, 429, 503])
def test_the_status_of_a_provider_is_a_failure(
    client: Client, store: str, framework: str, way: str, status: int
) -> None:
    charges: list[bool] = []
    kind: Any = flask.Response if framework == "flask" else fastapi.Response

    def refusal(*_: object) -> Any:
        return kind(b"", status, {"retry-after": "1"})

    def charge() -> Any:
        charges.append(True)
        transport = provider(status)
        with httpx.Client(
            transport=IdempotentTransport(transport, retry=RetryPolicy(attempts=1)) if way == "transport" else transport
        ) as bank:
            response = bank.get("http://bank.invalid/")
        try:
            return refusal() if way in ("transport", "own limiter") else response.raise_for_status()
        except httpx.HTTPStatusError as error:
            raise (LookupError() if way == "cause" else error) from (error if way == "cause" else None)

    app: Any = flask.Flask(__name__) if framework == "flask" else fastapi.FastAPI()
    app.post("/")(charge)
    for error in (LookupError, httpx.HTTPStatusError):
        (app.register_error_handler if framework == "flask" else app.add_exception_handler)(error, refusal)
    if framework == "flask":
        protect(app, client)
        outcomes = [app.test_client().post("/", headers=KEY).headers.get("idempotency-outcome") for _ in range(2)]
    else:
        app.add_middleware(asgi.IdempotencyMiddleware, client=AsyncClient(store, tenant=client.tenant))
        outcomes = [asyncio.run(serve_asgi(app, "/", KEY, b"")).header("idempotency-outcome") for _ in range(2)]
    assert (len(charges), outcomes) == ((2, [None] * 2) if way == "own limiter" else (1, ["unknown"] * 2))


def test_errors_of_received_responses_are_told_from_own_ones() -> None:
    response, own = requests.Response(), Exception()
    response.status_code, vars(own)["response"] = 429, fastapi.Response(status_code=429)
    metadata: Any = {"ResponseMetadata": {"HTTPStatusCode": 429}}
    for error in (
        requests.HTTPError(response=response),
        stripe.RateLimitError("slow down", http_status=429),
        urllib.error.HTTPError("http://bank.invalid/", 429, "", email.message.Message(), None),
        botocore.exceptions.ClientError(metadata, "PutItem"),
    ):
        assert received_statuses(error) == {429}
    for error in (own, fastapi.HTTPException(429), werkzeug.exceptions.TooManyRequests(), OSError(429), None):
        assert received_statuses(error) == set()
