"""Failures, timeouts and redirects, as real frameworks and their middleware produce them."""

import asyncio
import hashlib
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

import httpx
import pytest
import support
from adapters import ADAPTERS, Script, Service, serve_asgi
from fastapi import BackgroundTasks, Depends, FastAPI, Request, Response
from fastapi.responses import StreamingResponse
from support import LIMIT, Received, state_of

import holdfast_client as hf
from holdfast_client.asgi import IdempotencyMiddleware
from holdfast_client.keys import child_key

pytestmark = pytest.mark.usefixtures("database")

KEY = {"idempotency-key": "k"}
MOVED = Script(307, (("location", "/moved"), ("content-type", "text/plain")))


def flags(executions: list[Any]) -> list[bool]:
    return [execution.possible_duplicate for execution in executions]


def protected(store: str, client: hf.Client, verdicts: list[str] | None = None, **options: Any) -> FastAPI:
    def note(event: hf.RequestEvent) -> None:
        if verdicts is not None:
            verdicts.append(event.verdict)

    api, calls = FastAPI(), hf.AsyncClient(store, tenant=client.tenant)
    api.add_middleware(IdempotencyMiddleware, client=calls, on_verdict=note, **options)
    return api


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize(("on_failure", "is_flagged"), [(None, True), ("release", False)])
def test_the_retry_of_a_failure_is_flagged_unless_nothing_was_executed(
    adapter: str, store: str, client: hf.Client, on_failure: Any, is_flagged: bool
) -> None:
    service = Service(adapter, store, client, rules=hf.Rules(on_failure=on_failure, lease=300, repeatable=True))
    for status in (503, 408):
        assert service.post(Script(status), str(status)).header("idempotency-status") == "released"
        assert service.post(Script(), str(status)).header("idempotency-status") == "executed"
    assert flags(service.executions) == [False, is_flagged] * 2


def test_a_failure_is_reported_again_after_an_extension_that_has_crossed_it(store: str, client: hf.Client) -> None:
    calls, arrived, has_ended = list[str](), threading.Event(), threading.Event()

    def delay(received: Received) -> support.Response | None:
        if received.target == "/v1/extend":
            arrived.set()
            assert has_ended.wait(LIMIT)
        response = support.forward(store, received)
        if received.target in ("/v1/extend", "/v1/end"):
            calls.append(received.target)
            has_ended.set()
        return response

    def fail() -> Response:
        assert arrived.wait(LIMIT)
        return Response(status_code=503)

    with support.server(delay) as proxy:
        api = protected(proxy, client, rules=hf.Rules(lease=2, repeatable=True))
        api.post("/")(fail)
        assert asyncio.run(serve_asgi(api, "/", KEY, b"")).status == 503
    assert calls == ["/v1/end", "/v1/extend", "/v1/end"]


def test_the_key_is_kept_while_a_handler_outlasts_its_timeout(store: str, client: hf.Client) -> None:
    api, executions, may_end = FastAPI(), list[Any](), threading.Event()

    def charge() -> None:
        executions.append(hf.current_execution())
        assert may_end.wait(LIMIT)

    async def time_out(request: Request, call_next: Any) -> Response:
        try:
            return await asyncio.wait_for(call_next(request), LIMIT if may_end.is_set() else 0.05)
        except TimeoutError:
            return Response(status_code=504)

    async def scenario() -> None:
        answered = asyncio.Queue[Any]()

        async def first(scope: Any, receive: Any, _: Any) -> None:
            await app(scope, receive, answered.put)

        running = asyncio.create_task(serve_asgi(first, "/", KEY, b""))
        try:
            head = await answered.get()
            assert (head["status"], dict(head["headers"])[b"idempotency-status"]) == (504, b"unknown")
            assert b"in-progress" in (await serve_asgi(app, "/", KEY, b"")).body
        finally:
            may_end.set()
        await running
        await asyncio.to_thread(support.eventually, lambda: state_of(client, "k") == "lapsed")
        assert (await serve_asgi(app, "/", KEY, b"")).status == 200

    api.post("/")(charge)
    api.middleware("http")(time_out)
    app = IdempotencyMiddleware(
        api, hf.AsyncClient(store, tenant=client.tenant), rules=hf.Rules(wait=0.2, lease=300, repeatable=True)
    )
    asyncio.run(scenario())
    assert flags(executions) == [False, True]


@pytest.mark.parametrize("is_endless", [False, True])
def test_after_a_timeout_outside_a_whole_response_is_stored_and_nothing_is_sent(
    store: str, client: hf.Client, is_endless: bool, caplog: pytest.LogCaptureFixture
) -> None:
    api, began, may_end, tasks_run = FastAPI(), asyncio.Event(), asyncio.Event(), list[bool]()
    app = IdempotencyMiddleware(api, hf.AsyncClient(store, tenant=client.tenant))

    async def events() -> AsyncIterator[bytes]:
        while True:
            yield b"data: 1\n\n"
            await asyncio.sleep(0)

    async def charge(tasks: BackgroundTasks) -> Response:
        began.set()
        await may_end.wait()
        tasks.add_task(tasks_run.append, True)
        return (
            StreamingResponse(events(), 201, media_type="text/event-stream") if is_endless else Response(b"paid", 201)
        )

    async def time_out(scope: Any, receive: Any, send: Any) -> None:
        request = asyncio.ensure_future(app(scope, receive, send))
        await began.wait()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(request, 0.001)
        await Response(b"late", 504)(scope, receive, send)
        may_end.set()
        assert await app.settle()

    api.post("/")(charge)
    answer = asyncio.run(serve_asgi(time_out, "/", KEY, b""))
    assert (answer.status, answer.body, answer.error) == (504, b"late", None)
    assert (state_of(client, "k"), bool(tasks_run), [line.partition("cause=")[2] for line in caplog.messages]) == (
        "held" if is_endless else "completed",
        not is_endless,
        ["'disconnect'"] if is_endless else [],
    )


@pytest.mark.parametrize("has_inner_middleware", [False, True])
def test_a_dependency_that_fails_after_its_yield_stores_no_success(
    store: str, client: hf.Client, has_inner_middleware: bool
) -> None:
    api, executions = FastAPI(), list[Any]()

    def session() -> Iterator[None]:
        yield
        if len(executions) == 1:
            raise ConnectionError("the commit failed")

    async def pass_on(request: Request, call_next: Any) -> Response:
        return await call_next(request)

    api.post("/", status_code=201, dependencies=[Depends(session)])(lambda: executions.append(hf.current_execution()))
    if has_inner_middleware:
        api.middleware("http")(pass_on)
    api.add_middleware(IdempotencyMiddleware, hf.AsyncClient(store, tenant=client.tenant))
    answers = [asyncio.run(serve_asgi(api, "/", KEY, b"")) for _ in range(3)]
    found = [(answer.status, answer.header("idempotency-status")) for answer in answers]
    assert found == [(500, None), (500, "replayed"), (500, "replayed")]
    assert flags(executions) == [False]


def test_a_background_task_does_not_keep_the_response_for_a_dependency(store: str, client: hf.Client) -> None:
    verdicts = list[str]()
    api = protected(store, client, verdicts, record_limit=2 * LIMIT)

    def session() -> Iterator[None]:
        yield
        raise ConnectionError("the commit failed")

    def handle(tasks: BackgroundTasks) -> None:
        tasks.add_task(support.eventually, lambda: verdicts)

    api.post("/", status_code=201, dependencies=[Depends(session)])(handle)
    assert asyncio.run(serve_asgi(api, "/", KEY, b"")).status == 201
    assert verdicts == ["executed", "failed-late"]


@pytest.mark.parametrize(("adapter", "part"), [("wsgi", "task"), ("flask", "task"), ("starlette", "task")])
def test_a_failure_after_the_stored_response_is_logged_and_counted(
    adapter: str, part: Any, store: str, client: hf.Client, caplog: pytest.LogCaptureFixture
) -> None:
    service = Service(adapter, store, client)
    service.post(Script(is_stream=True, has_task=True, fails_in=part), "secret-key")
    [logged] = [record for record in caplog.records if record.name == "holdfast"]
    assert logged.levelname == "ERROR"
    assert hashlib.sha256(b"secret-key").hexdigest() in logged.getMessage()
    assert "secret-key" not in logged.getMessage()
    assert service.verdicts == ["executed", "failed-late"]


def test_a_retry_follows_the_redirect_of_a_trailing_slash_again(store: str, client: hf.Client) -> None:
    api, numbers = protected(store, client), iter(range(1, 9))

    async def send(cents: int) -> tuple[list[int], int, Any]:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api), follow_redirects=True) as caller:
            response = await caller.post("http://shop.invalid/charges?a=1", headers=KEY, json={"cents": cents})
            return [earlier.status_code for earlier in response.history], response.status_code, response.json()

    api.post("/charges/", status_code=201)(lambda: next(numbers))
    assert [asyncio.run(send(5)) for _ in range(2)] == [([307], 201, 1)] * 2
    assert asyncio.run(send(6))[2]["code"] == "key-reused"


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_a_redirect_is_repeated_to_its_request_alone(adapter: str, store: str, client: hf.Client) -> None:
    service = Service(adapter, store, client)
    service.post(MOVED)
    assert service.post(Script(), target="/moved").status == 201
    again = service.post(Script())
    assert (again.status, again.body, again.header("location"), again.header("content-type")) == (
        307,
        b"",
        "/moved",
        None,
    )
    assert b"key-reused" in service.post(Script(), target="/other").body
    assert (len(service.executions), state_of(client, child_key("k", "redirect /other"))) == (2, "absent")


def test_a_redirect_to_another_host_is_repeated(store: str, client: hf.Client) -> None:
    service, ada = Service("fastapi", store, client), {"authorization": "ada"}
    service.post(MOVED, headers=ada)
    assert service.post(Script(), headers={"host": "moved.example"}).status == 201
    assert [service.post(Script(), headers=caller).status for caller in (ada, {"authorization": "bob"})] == [307, 409]
