"""Wrong options stop the start of a service or a worker. Later they would fail each request or message."""

# pyright: reportMissingTypeStubs=false

import asyncio
import contextlib
from typing import Any

import fastapi
import pytest
import uvicorn
from adapters import Service
from starlette.applications import Starlette
from support import free_port

from holdfast_client import AsyncClient, Client, UnverifiedWebhook, asgi
from holdfast_client.celery import idempotent_task


def sender(_request: object) -> UnverifiedWebhook:
    return UnverifiedWebhook("shop", header="x-id")


async def caller(_request: object) -> str:
    return "ann"


WRONG: list[dict[str, Any]] = [
    {"webhook": sender},
    {"scope": caller},
    {"rules": {"stage": "strict"}},
    {"tenant": ""},
    {"endpoint": 7},
    {"max_protected": -1},
    {"record_limit": "5"},
    {"pages": "/errors/\n"},
    {"release_for": OSError()},
    {"leese": 1},
]


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("adapter", ["wsgi", "flask", "django", "django-asgi"])
@pytest.mark.parametrize("options", WRONG, ids="".join)
def test_middleware_is_not_made(adapter: str, options: Any, store: str, client: Client) -> None:
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        Service(adapter, store, client, **options)


@pytest.mark.parametrize("framework", [fastapi.FastAPI, Starlette])
@pytest.mark.parametrize("options", [{}, *WRONG], ids="".join)
def test_uvicorn_does_not_start(framework: Any, options: Any, store: str, caplog: pytest.LogCaptureFixture) -> None:
    app = framework()
    app.add_middleware(asgi.IdempotencyMiddleware, client=AsyncClient(store), report_traffic=False, **options)
    server = uvicorn.Server(uvicorn.Config(app, "127.0.0.1", free_port(), log_config=None, limit_max_requests=0))
    with contextlib.suppress(SystemExit):
        asyncio.run(server.serve())
    assert server.started == (not options)
    assert all(name in caplog.text for name in options)


@pytest.mark.parametrize("options", [{"lease": "30"}, {"wait": None}], ids="".join)
def test_a_task_is_not_defined(options: Any, client: Client) -> None:
    with pytest.raises(TypeError, match="seconds"):
        idempotent_task(client, key=str, **options)
