"""The Django middleware and transactions, with a real database."""

import asyncio
import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import django
import httpx
import pytest
import support
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse
from django.test import Client as Browser
from django.urls import path
from simulation import execution_of
from support import Received, Response, state_of

from holdfast_client import Checkpoint, Client, current_execution, current_step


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


urlpatterns: list[Any] = [path("charge", charge), path("note", note), path("step", step)]


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = tmp_path_factory.mktemp("django") / "shop.sqlite"
    settings.configure(
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        SECRET_KEY="test",
        MIDDLEWARE=["holdfast_client.django.IdempotencyMiddleware"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": file, "ATOMIC_REQUESTS": True}},
    )
    django.setup()
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE accounts (id INTEGER PRIMARY KEY)")
        cursor.execute("CREATE TABLE charges (account REFERENCES accounts DEFERRABLE INITIALLY DEFERRED)")
        cursor.execute("INSERT INTO accounts VALUES (1)")
    return file


@pytest.fixture
def committed(database: Path, store: str, client: Client) -> Iterator[list[int]]:
    """The number of charges that another connection sees, each time the store is asked to complete a key."""
    counts: list[int] = []

    def observe(received: Received) -> Response | None:
        if received.target == "/v1/complete":
            with contextlib.closing(sqlite3.connect(database)) as other:
                counts.append(other.execute("SELECT count(*) FROM charges").fetchone()[0])
        return support.forward(store, received)

    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM charges")
    with support.server(observe) as proxy, Client(proxy, tenant=client.tenant) as proxied:
        settings.HOLDFAST = {"client": proxied}
        yield counts


def post(account: int) -> httpx.Response:
    app: Any = get_wsgi_application()
    with httpx.Client(transport=httpx.WSGITransport(app), headers={"idempotency-key": "k"}) as caller:
        return caller.post("http://shop.invalid/charge", data={"account": str(account)})


def test_a_response_is_recorded_after_the_commit(committed: list[int]) -> None:
    first, second = post(1), post(1)
    assert committed == [1]
    assert (second.status_code, second.content, second.headers["idempotency-status"]) == (201, b"paid", "replayed")
    assert ("set-cookie" in first.headers, "set-cookie" in second.headers) == (True, False)


def test_a_commit_that_fails_records_nothing(committed: list[int]) -> None:
    response = post(2)
    assert (response.status_code, response.headers["idempotency-status"], committed) == (500, "unknown", [])


@pytest.mark.parametrize(("rolls_back", "counts", "state"), [(False, [1], "completed"), (True, [], "held")])
def test_an_outer_transaction_decides(
    committed: list[int], client: Client, rolls_back: bool, counts: list[int], state: str
) -> None:
    with transaction.atomic():
        response: Any = Browser().post("/charge", {"account": 1}, headers={"idempotency-key": "k"})
        assert (response["idempotency-status"], committed) == ("unrecorded", [])
        transaction.set_rollback(rolls_back)
    assert (committed, state_of(client, "k")) == (counts, state)


def test_a_call_within_the_process_is_outside_the_step_of_its_caller(committed: list[int]) -> None:
    with execution_of("outer", None, lambda _: True).step("call"):
        response: Any = Browser().post("/step", headers={"idempotency-key": "k"})
    assert response.content == b"None"


def test_an_async_view_under_asgi(committed: list[int]) -> None:
    async def twice() -> list[httpx.Response]:
        app: Any = get_asgi_application()
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), headers={"idempotency-key": "k"}) as caller:
            return [await caller.post("http://shop.invalid/note?a=%20", content=b"text") for _ in range(2)]

    found = [(response.content, response.headers["idempotency-status"]) for response in asyncio.run(twice())]
    assert found == [(b"text", "executed"), (b"text", "replayed")]
