"""Responses that break off or are left, long requests, and the headers of a replay."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from adapters import ADAPTERS, Script, Service
from django.core.handlers.asgi import ASGIHandler
from django.db import transaction
from django.http import StreamingHttpResponse
from django.test import override_settings
from django.urls import path
from fastapi import FastAPI
from starlette.responses import StreamingResponse
from support import eventually, state_of

from holdfast_client import AsyncClient, Client, Rules, asgi, current_execution

pytestmark = [pytest.mark.usefixtures("database"), pytest.mark.filterwarnings("ignore:StreamingHttpResponse must")]

EVENTS = (("content-type", "text/event-stream"),)


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("headers", [(), EVENTS, (("content-length", "900"),)], ids=["buffered", "events", "too large"])
def test_a_body_that_breaks_off_records_nothing(adapter: str, headers: Any, store: str, client: Client) -> None:
    service = Service(adapter, store, client, rules=Rules(max_response_bytes=100))
    service.post(Script(200, headers, is_stream=True, fails_in="body"))
    assert (state_of(client, "k"), service.verdicts) == ("held", ["unknown"])


@pytest.mark.parametrize("framework", ["fastapi", "fastapi with function middleware", "django"])
@pytest.mark.parametrize("ending", ["books", "raises", "is left"])
def test_only_a_stream_that_ends_completes_its_key(framework: str, ending: str, store: str, client: Client) -> None:
    has_begun, executions, states = asyncio.Event(), list[Any](), list[str]()
    messages = [{"type": "http.request"}]

    async def events() -> AsyncIterator[bytes]:
        executions.append(current_execution())
        yield b"data: begun\n\n"
        await has_begun.wait()
        if ending == "raises":
            raise ZeroDivisionError
        if ending == "is left":
            await asyncio.Future[None]()

    async def receive() -> Any:
        if messages:
            return messages.pop()
        await (has_begun.wait() if ending == "is left" else asyncio.Future[None]())
        return {"type": "http.disconnect"}

    async def send(message: Any) -> None:
        if message.get("body"):
            states.append(state_of(client, "k"))
            has_begun.set()

    async def pass_on(request: Any, call_next: Any) -> Any:
        return await call_next(request)

    def view(_request: object) -> StreamingHttpResponse:
        return StreamingHttpResponse(events(), content_type="text/event-stream")  # pyright: ignore[reportArgumentType]

    rules = Rules(lease=1)
    urls = type("Urls", (), {"urlpatterns": [path("", transaction.non_atomic_requests(view))]})
    with override_settings(ROOT_URLCONF=urls, HOLDFAST={"client": client, "rules": rules}):
        app: Any = ASGIHandler() if framework == "django" else FastAPI()
        if framework != "django":
            app.post("/")(lambda: StreamingResponse(events(), media_type="text/event-stream"))
            if framework != "fastapi":
                app.middleware("http")(pass_on)
            app.add_middleware(asgi.IdempotencyMiddleware, AsyncClient(store, tenant=client.tenant), rules=rules)
        scope = {"type": "http", "method": "POST", "path": "/", "query_string": b""}
        try:
            asyncio.run(app(scope | {"headers": [(b"host", b"shop"), (b"idempotency-key", b"k")]}, receive, send))
        except ZeroDivisionError:
            assert ending == "raises"
    assert (states, executions[0].is_finished) == (["held"], True)
    eventually(lambda: state_of(client, "k") != "held")
    assert state_of(client, "k") == ("completed" if ending == "books" else "outcome_unknown")


@pytest.mark.parametrize(("listens", "state"), [(True, "held"), (False, "completed")])
def test_a_body_that_ends_without_its_caller(listens: bool, state: str, store: str, client: Client) -> None:
    messages = asyncio.Queue[Any]()
    messages.put_nowait({"type": "http.request"})

    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
        if listens:
            await receive()
        await send({"type": "http.response.body"})

    async def hang_up(_: Any) -> None:
        await messages.put({"type": "http.disconnect"})

    scope = {"type": "http", "method": "POST", "path": "/", "headers": [(b"idempotency-key", b"k")]}
    asyncio.run(asgi.IdempotencyMiddleware(app, AsyncClient(store, tenant=client.tenant))(scope, messages.get, hang_up))
    assert state_of(client, "k") == state


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("size", [1024, 300_000])
def test_long_requests_are_compared_to_their_end(adapter: str, size: int, store: str, client: Client) -> None:
    service, body = Service(adapter, store, client, rules=Rules(max_request_bytes=1024)), b"x" * size
    assert service.post(Script(), body=body + b"1").status == 201
    codes = [json.loads(service.post(Script(), body=body + end).body)["code"] for end in (b"2", b"1", b"11")]
    assert (codes, len(service.executions)) == (["key-reused", "replay-unavailable", "key-reused"], 1)


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_a_replay_has_every_header_but_the_cookies(adapter: str, store: str, client: Client) -> None:
    lines = {"operation-location": "/7", "content-security-policy": "sandbox", "www-authenticate": "Bearer"}
    service, script = Service(adapter, store, client), Script(202, (*lines.items(), ("set-cookie", "a=1")))
    _, replay = service.post(script), service.post(script)
    assert {name: replay.header(name) for name in (*lines, "set-cookie")} == {**lines, "set-cookie": None}


@pytest.mark.parametrize("status", [201, 403, 429, 500])
@pytest.mark.parametrize("lines", [{f"x-{number}": "1" for number in range(200)}, {"x-long": "1" * 40_000}])
def test_more_headers_than_an_envelope_holds(status: int, lines: dict[str, str], store: str, client: Client) -> None:
    service = Service("fastapi", store, client)
    _, retry = service.post(Script(status, tuple(lines.items()))), service.post(Script())
    assert (json.loads(retry.body)["code"], len(service.executions)) == ("replay-unavailable", 1)
    assert retry.header("idempotency-outcome") == ("unknown" if status == 500 else None)
    assert (retry.header("idempotency-hint") is not None) == (status == 429)
