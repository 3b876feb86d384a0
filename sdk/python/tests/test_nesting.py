"""Several middlewares on one request."""

import asyncio
from typing import Any

import fastapi
import flask
import httpx
import pytest
from support import new_name

from holdfast_client import AsyncClient, Client, Rules, current_execution
from holdfast_client.asgi import IdempotencyMiddleware
from holdfast_client.flask import protect

KEY = {"idempotency-key": "k"}
AT_ONCE = Rules(wait=0)


def charge() -> dict[str, str]:
    execution = current_execution()
    assert execution
    return {"tenant": execution.tenant, "id": new_name()}


@pytest.mark.parametrize("has_own_tenant", [False, True])
def test_a_mounted_application(store: str, has_own_tenant: bool) -> None:
    client = AsyncClient(store, tenant=new_name())
    tenant = new_name() if has_own_tenant else client.tenant
    inner: Any = fastapi.FastAPI()
    inner.add_middleware(IdempotencyMiddleware, client=client, tenant=tenant, rules=AT_ONCE)
    inner.post("/charges")(charge)
    outer: Any = fastapi.FastAPI()
    outer.add_middleware(IdempotencyMiddleware, client=client)
    outer.mount("/v1", inner)

    async def main() -> list[httpx.Response]:
        async with client, httpx.AsyncClient(transport=httpx.ASGITransport(outer)) as caller:
            return [await caller.post("http://shop.test/v1/charges", headers=KEY) for _ in range(2)]

    first, retry = asyncio.run(main())
    assert (first.status_code, first.json()) == (200, retry.json())
    assert first.json()["tenant"] == tenant


def test_a_request_within_a_request_is_not_let_through(client: Client) -> None:
    app = flask.Flask(__name__)
    for _ in range(2):
        protect(app, client, rules=AT_ONCE)

    def repeat() -> dict[str, int]:
        return {"status": app.test_client().post("/", headers=KEY).status_code}

    app.post("/")(repeat)
    assert app.test_client().post("/", headers=KEY).json == {"status": 409}
