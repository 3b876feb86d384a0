"""The Django middleware and transactions, with a real database."""

import asyncio
import contextlib
import sqlite3
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, cast

import httpx
import pytest
import support
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.test import Client as Browser
from django.test import override_settings
from django.urls import path
from django.utils.decorators import async_only_middleware
from simulation import execution_of
from support import LIMIT, Received, Response, state_of

from holdfast_client import Checkpoint, Client, FormKey, current_execution, current_step

COMMON = "django.middleware.common.CommonMiddleware"
TIMEOUT, PASS_ON = f"{__name__}.timeout", f"{__name__}.pass_on"


def charge(request: HttpRequest) -> HttpResponse:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO charges VALUES (%s)", [request.POST.get("account")])
    response = HttpResponse(b"paid", status=201)
    response.set_cookie("session", "first caller")
    return response


@transaction.non_atomic_requests
async def note(request: HttpRequest) -> HttpResponse:
    execution = current_execution()
    assert execution is not None
    assert await execution.acheckpoint(Checkpoint("noted"))
    return HttpResponse(request.body)


def step(_: HttpRequest) -> HttpResponse:
    return HttpResponse(str(current_step()))


def rows(_: HttpRequest) -> StreamingHttpResponse:
    def chunks() -> Iterator[bytes]:
        with connection.cursor() as cursor:
            cursor.execute("SELECT * FROM accounts")
            yield str(cursor.fetchone()).encode()

    return StreamingHttpResponse(chunks())


def upload(request: HttpRequest) -> HttpResponse:
    return HttpResponse(cast(Any, request).FILES["file"].read())


def slow(request: Any) -> HttpResponse:
    request.scope["has_begun"].set()
    assert request.scope["may_end"].wait(LIMIT)
    return HttpResponse(b"paid", status=201)


@transaction.non_atomic_requests
async def slow_async(request: HttpRequest) -> HttpResponse:
    return await asyncio.to_thread(slow, request)


def events(request: HttpRequest) -> StreamingHttpResponse:
    async def endless() -> AsyncIterator[bytes]:
        yield await asyncio.Future[bytes]()

    slow(request)
    return StreamingHttpResponse(cast(Any, endless()))


@transaction.non_atomic_requests
async def hang(request: Any) -> HttpResponse:
    request.scope["has_begun"].set()
    return await asyncio.Future[HttpResponse]()


@async_only_middleware
def timeout(get_response: Any) -> Any:
    """Its time is up when the view has begun."""

    async def middleware(request: Any) -> Any:
        response = asyncio.ensure_future(get_response(request))
        await asyncio.to_thread(request.scope["has_begun"].wait, LIMIT)
        release = asyncio.create_task(release_view(request.scope["may_end"]))
        try:
            return await asyncio.wait_for(response, 0)
        except TimeoutError:
            return HttpResponse(status=504)
        finally:
            await release

    return middleware


@async_only_middleware
def cancel_after_hang_up(get_response: Any) -> Any:
    """As Daphne does, whose cancellation reaches the view."""

    async def middleware(request: Any) -> Any:
        response = asyncio.ensure_future(get_response(request))
        request.scope["on_hang_up"] = response.cancel
        return await response

    return middleware


def pass_on(get_response: Any) -> Any:
    def middleware(request: HttpRequest) -> Any:
        return get_response(request)

    return middleware


def select_schema(get_response: Any) -> Any:
    """A temporary table hides that of the same name, for one connection."""

    def middleware(request: HttpRequest) -> Any:
        with connection.cursor() as cursor:
            cursor.execute("CREATE TEMPORARY TABLE accounts AS SELECT 7")
        return get_response(request)

    return middleware


def read_form(get_response: Any) -> Any:
    def middleware(request: HttpRequest) -> Any:
        assert "name" in request.POST
        return get_response(request)

    return middleware


urlpatterns: list[Any] = [
    path(view.__name__, view) for view in (charge, note, step, rows, upload, slow, slow_async, events, hang)
]


@pytest.fixture
def committed(database: Path, store: str, client: Client) -> Iterator[list[int]]:
    """The number of charges that another connection sees, each time the store is asked to complete a key."""
    counts: list[int] = []

    def observe(received: Received) -> Response | None:
        if received.target == "/v1/end":
            with contextlib.closing(sqlite3.connect(database)) as other:
                counts.append(other.execute("SELECT count(*) FROM charges").fetchone()[0])
        return support.forward(store, received)

    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM charges")
    with support.server(observe) as proxy, Client(proxy, tenant=client.tenant) as proxied:
        settings.HOLDFAST = {"client": proxied}
        yield counts


def post(account: int) -> httpx.Response:
    return send("charge", data={"account": str(account)})


def send(target: str, *outer: str, **options: Any) -> httpx.Response:
    with override_settings(MIDDLEWARE=[*(f"{__name__}.{name}" for name in outer), *settings.MIDDLEWARE]):
        app: Any = get_wsgi_application()
    with httpx.Client(transport=httpx.WSGITransport(app), headers={"idempotency-key": "k"}) as caller:
        return caller.post(f"http://shop.invalid/{target}", **options)


def test_a_response_is_recorded_after_the_commit(committed: list[int]) -> None:
    first, second = post(1), post(1)
    assert committed == [1]
    assert (second.status_code, second.content, second.headers["idempotency-status"]) == (201, b"paid", "replayed")
    assert ("set-cookie" in first.headers, "set-cookie" in second.headers) == (True, False)


def test_a_commit_that_fails_records_no_success(committed: list[int]) -> None:
    found = [(response.status_code, response.headers["idempotency-outcome"]) for response in (post(2), post(2))]
    assert (found, committed) == ([(500, "unknown")] * 2, [0])


@pytest.mark.parametrize(("rolls_back", "counts", "state"), [(False, [1], "completed"), (True, [], "held")])
def test_an_outer_transaction_decides(
    committed: list[int], client: Client, rolls_back: bool, counts: list[int], state: str
) -> None:
    with transaction.atomic():
        response: Any = Browser().post("/charge", {"account": 1}, headers={"idempotency-key": "k"})
        assert (response["idempotency-status"], committed) == ("unrecorded", [])
        transaction.set_rollback(rolls_back)
    assert (committed, state_of(client, "k")) == (counts, state)


@pytest.mark.parametrize(("rolls_back", "state"), [(False, "completed"), (True, "held")])
def test_an_outer_transaction_decides_a_stream(
    committed: list[int], client: Client, rolls_back: bool, state: str
) -> None:
    with transaction.atomic():
        response: Any = Browser().post("/rows", headers={"idempotency-key": "k"})
        transaction.set_rollback(rolls_back)
    assert state_of(client, "k") == "held"
    assert (b"".join(response.streaming_content), state_of(client, "k")) == (b"(1,)", state)


def test_a_call_within_the_process_is_outside_the_step_of_its_caller(committed: list[int]) -> None:
    with execution_of("outer", None, lambda _: True).step("call"):
        response: Any = Browser().post("/step", headers={"idempotency-key": "k"})
    assert response.content == b"None"


def test_a_stream_reads_from_the_connection_of_its_request(committed: list[int]) -> None:
    responses = [send("rows", "select_schema") for _ in range(2)]
    assert [(r.text, r.headers["idempotency-status"]) for r in responses] == [
        ("(7,)", "executed"),
        ("(7,)", "replayed"),
    ]


def test_a_form_that_outer_middleware_has_parsed_is_compared(committed: list[int]) -> None:
    def upload_as(name: str, content: bytes) -> tuple[int, bytes | str]:
        form = {"content-type": "multipart/form-data; boundary=b"}
        response = send("upload", "read_form", data={"name": name}, files={"file": content}, headers=form)
        return response.status_code, response.json()["code"] if response.is_error else response.content

    assert [upload_as("ada", b"one") for _ in range(2)] == [(200, b"one")] * 2
    assert [upload_as("ada", b"two"), upload_as("bob", b"one")] == [(409, "key-reused")] * 2
    assert len(committed) == 1


def test_a_form_that_outer_middleware_has_parsed_has_its_key(committed: list[int]) -> None:
    settings.HOLDFAST["key"] = FormKey("name")
    response = send("upload", "read_form", data={"name": "ada"}, files={"file": b"one"})
    assert (response.content, response.headers["idempotency-key"]) == (b"one", "ada")


def test_an_async_view_under_asgi(committed: list[int]) -> None:
    async def twice() -> list[httpx.Response]:
        app: Any = get_asgi_application()
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), headers={"idempotency-key": "k"}) as caller:
            return [await caller.post("http://shop.invalid/note?a=%20", content=b"text") for _ in range(2)]

    found = [(response.content, response.headers["idempotency-status"]) for response in asyncio.run(twice())]
    assert found == [(b"text", "executed"), (b"text", "replayed")]


async def release_view(may_end: threading.Event) -> None:
    # A cancellation takes a few turns of the loop to pass through the tasks of Django and asgiref.
    for _ in range(50):
        await asyncio.sleep(0)
    may_end.set()


async def call(view: str, *outer: str, key: bytes | None = b"k", hangs_up: bool = False, **events: Any) -> list[int]:
    """Returns the status that Django sends, if any. A caller that `hangs_up` does so when `has_begun` is set."""
    statuses, messages = list[int](), [{"type": "http.request"}]
    scope: Any = {"type": "http", "method": "POST", "path": f"/{view}", "headers": []}
    scope["headers"] += [(b"host", b"shop.invalid"), *([(b"idempotency-key", key)] if key else [])]
    scope |= {"has_begun": threading.Event(), "may_end": threading.Event(), **events}

    async def receive() -> Any:
        if messages:
            return messages.pop()
        if not hangs_up:
            await asyncio.Future[None]()
        await asyncio.to_thread(scope["has_begun"].wait, LIMIT)
        scope["release"] = asyncio.create_task(release_view(scope["may_end"]))
        scope.get("on_hang_up", lambda: None)()
        return {"type": "http.disconnect"}

    async def send(message: Any) -> None:
        if message["type"] == "http.response.start":
            statuses.append(message["status"])

    with override_settings(MIDDLEWARE=[*outer, *settings.MIDDLEWARE]):
        app: Any = get_asgi_application()
    request = asyncio.create_task(app(scope, receive, send))
    await asyncio.wait([request], timeout=LIMIT)
    assert request.done()
    request.result()
    if hangs_up:
        await scope["release"]
    return statuses


@pytest.mark.parametrize("view", ["slow", "slow_async"])
def test_the_retry_of_a_caller_that_hung_up_under_asgi_is_replayed(
    committed: list[int], client: Client, view: str
) -> None:
    asyncio.run(call(view, hangs_up=True))
    assert state_of(client, "k") == "completed"
    retry = send(view)
    assert (retry.content, retry.headers["idempotency-status"]) == (b"paid", "replayed")


def test_a_stream_and_a_request_without_a_key_are_still_cancelled(committed: list[int], client: Client) -> None:
    assert asyncio.run(call("slow_async", key=None, hangs_up=True)) == []
    assert asyncio.run(call("events", hangs_up=True)) == []
    assert state_of(client, "k") == "held"


def test_no_view_begins_in_a_request_that_django_has_cancelled(database: Path, store: str, client: Client) -> None:
    is_reserving, may_end = threading.Event(), threading.Event()

    def delay(received: Received) -> Response | None:
        if received.target == "/v1/reserve":
            is_reserving.set()
            assert may_end.wait(LIMIT)
        return support.forward(store, received)

    with support.server(delay) as proxy, Client(proxy, tenant=client.tenant) as proxied:
        settings.HOLDFAST = {"client": proxied}
        assert asyncio.run(call("step", hangs_up=True, has_begun=is_reserving, may_end=may_end)) == []
    assert state_of(client, "k") == "released"


@pytest.mark.parametrize("outer", [[TIMEOUT], [COMMON, TIMEOUT], [PASS_ON, TIMEOUT], [TIMEOUT, COMMON, PASS_ON]])
def test_a_timeout_ends_an_async_view_and_keeps_its_key(committed: list[int], client: Client, outer: list[str]) -> None:
    assert asyncio.run(call("hang", *outer)) == [504]
    assert state_of(client, "k") == "held"


def test_no_cancellation_ends_a_view_whose_caller_has_hung_up(committed: list[int], client: Client) -> None:
    asyncio.run(call("slow_async", f"{__name__}.cancel_after_hang_up", hangs_up=True))
    assert state_of(client, "k") == "completed"


def test_a_timeout_cannot_end_a_sync_view_so_its_response_is_stored(committed: list[int], client: Client) -> None:
    assert asyncio.run(call("slow", TIMEOUT)) == [201]
    assert state_of(client, "k") == "completed"


def test_a_timeout_ends_the_stream_of_a_sync_view(committed: list[int], client: Client) -> None:
    assert asyncio.run(call("events", TIMEOUT)) == [504]
    assert state_of(client, "k") == "held"
