"""An exception ends the lease of a request, unless its work may still run."""

import asyncio
import contextlib
from typing import Any

import fastapi
import flask
import httpx
import pytest

from holdfast_client import AsyncClient, Client, Rules, asgi, current_execution
from holdfast_client.flask import protect

KEY = {"idempotency-key": "k"}
RULES = Rules(lease=600)


@pytest.mark.parametrize("framework", ["flask", "propagating", "fastapi"])
@pytest.mark.parametrize(("error", "keeps_lease"), [(ValueError, False), (asyncio.TimeoutError, True)])
def test_only_a_timeout_keeps_the_lease(
    client: Client, store: str, framework: str, error: type[Exception], keeps_lease: bool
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
    assert [execution.remaining() > 1 for execution in executions] == [keeps_lease]
