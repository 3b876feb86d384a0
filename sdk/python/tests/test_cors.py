"""What a page on another origin can read, with the CORS settings of the guides and the real libraries."""

import asyncio
import json
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import flask
import httpx
import pytest
from django.core.handlers.wsgi import WSGIHandler
from django.db import transaction
from django.http import HttpResponse
from django.test import override_settings
from django.urls import path
from fastapi import FastAPI
from support import GUIDES, LIMIT

from holdfast_client import AsyncClient, Client, Rules, asgi
from holdfast_client.flask import protect

PAGE, STRANGER = "https://shop.example", "https://stranger.example"
IMPATIENT = Rules(wait=0)
# A script needs them to decide whether it retries.
READ = {"idempotency-status", "idempotent-replayed", "retry-after", "stripe-should-retry"}


def run_section(page: str, **names: Any) -> dict[str, Any]:
    [source] = re.findall(r"\n## CORS\n.*?```python\n(.*?)```", (GUIDES / page).read_text(), re.DOTALL)
    exec(source, names)
    return names


class Shop:
    def __init__(self) -> None:
        self.has_begun, self.may_end = threading.Event(), threading.Event()
        self.send: Callable[[httpx.Request], httpx.Response]

    def charge(self) -> str:
        self.has_begun.set()
        assert self.may_end.wait(LIMIT)
        return "paid"

    def post(self, origin: str, body: bytes = b"order") -> httpx.Response:
        headers = {"origin": origin, "idempotency-key": "k"}
        return self.send(httpx.Request("POST", "http://api/charges", headers=headers, content=body))

    def preflight(self, origin: str) -> httpx.Response:
        asked = {"access-control-request-method": "POST", "access-control-request-headers": "idempotency-key"}
        return self.send(httpx.Request("OPTIONS", "http://api/charges", headers={"origin": origin, **asked}))


@pytest.fixture(params=["flask", "fastapi", "django"])
def shop(request: pytest.FixtureRequest, store: str, client: Client, database: object) -> Iterator[Shop]:
    shop, options = Shop(), dict[str, Any](rules=IMPATIENT, report_traffic=False)
    if request.param == "flask":
        app = flask.Flask(__name__)
        app.post("/charges")(shop.charge)
        protect(app, client, **options)
        run_section("flask.md", app=app, Flask=flask.Flask)
        shop.send = httpx.Client(transport=httpx.WSGITransport(app)).send
        yield shop
    elif request.param == "fastapi":
        api = FastAPI()
        api.post("/charges")(shop.charge)
        api.add_middleware(asgi.IdempotencyMiddleware, client=AsyncClient(store, tenant=client.tenant), **options)
        run_section("starlette.md", app=api)
        shop.send = lambda sent: asyncio.run(httpx.AsyncClient(transport=httpx.ASGITransport(api)).send(sent))
        yield shop
    else:
        names = run_section("django.md", MIDDLEWARE=["holdfast_client.django.IdempotencyMiddleware"], INSTALLED_APPS=[])

        @transaction.non_atomic_requests
        def view(_: object) -> HttpResponse:
            return HttpResponse(shop.charge())

        names |= {"ROOT_URLCONF": type("Urls", (), {"urlpatterns": [path("charges", view)]})}
        names |= {"HOLDFAST": {"client": client, **options}}
        with override_settings(**{name: value for name, value in names.items() if name.isupper()}):
            handler: Any = WSGIHandler()
            shop.send = httpx.Client(transport=httpx.WSGITransport(handler)).send
            yield shop


def allowed(response: httpx.Response) -> list[str]:
    return response.headers.get_list("access-control-allow-origin")


def test_the_page_reads_both_conflicts_and_a_replay_and_no_other_origin_does(shop: Shop) -> None:
    with ThreadPoolExecutor(1) as threads:
        first = threads.submit(shop.post, PAGE)
        try:
            assert shop.has_begun.wait(LIMIT)
            running, others = shop.post(PAGE), [shop.post(STRANGER)]
        finally:
            shop.may_end.set()
        answers = [first.result(), running, shop.post(PAGE, b"another"), shop.post(PAGE)]
    ends = [each.headers.get("idempotency-status") or json.loads(each.text)["code"] for each in answers]
    assert ends == ["executed", "in-progress", "key-reused", "replayed"]
    assert [allowed(each) for each in answers] == [[PAGE]] * 4
    for each in answers:
        assert set(each.headers["access-control-expose-headers"].lower().split(", ")) >= READ
    preflight = shop.preflight(PAGE)
    assert allowed(preflight) == [PAGE]
    assert "idempotency-key" in preflight.headers["access-control-allow-headers"].lower()
    others += [shop.post(STRANGER), shop.post(STRANGER, b"another"), shop.preflight(STRANGER)]
    assert [allowed(each) for each in others] == [[]] * 4
