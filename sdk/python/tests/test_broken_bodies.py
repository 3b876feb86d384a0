"""Uploads that break or stall after their key was granted, on real servers."""

import contextlib
import http.client
import json
import socket
import threading
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any

import anyio
import flask
import pytest
import uvicorn
import werkzeug.serving
from django.core.handlers.wsgi import WSGIHandler
from django.db import transaction
from django.http import HttpResponse
from django.test import override_settings
from django.urls import path
from fastapi import FastAPI, Request, Response
from starlette.requests import ClientDisconnect
from support import LIMIT, eventually, state_of
from werkzeug.exceptions import ClientDisconnected

from holdfast_client import AsyncClient, Client, Execution, Rules, asgi, current_execution
from holdfast_client.flask import protect
from holdfast_client.model import Disposition

BODY = json.dumps({"photo": "x" * 200_000}).encode()
HEAD = f"POST / HTTP/1.1\r\nhost: shop\r\nidempotency-key: k\r\ncontent-length: {len(BODY)}\r\n\r\n".encode()
PART = 50_000
LEASE = 2.0


class Importer:
    """Answers `status` if it has not got the whole body, and 201 otherwise. It reads `wanted` bytes."""

    def __init__(self) -> None:
        self.status = 400
        self.disposition: Disposition | None = None
        self.wanted = len(BODY)
        self.read_limit: float | None = None
        self.executions: list[Execution] = []
        self.verdicts: list[str] = []
        self.port = 0

    def begin(self) -> None:
        execution = current_execution()
        assert execution
        execution.disposition = self.disposition
        self.executions.append(execution)

    def status_for(self, body: bytes) -> int:
        return 201 if len(body) >= self.wanted else self.status

    def note(self, event: Any) -> None:
        self.verdicts.append(event.verdict)

    def upload_part(self) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self.port), LIMIT)
        connection.sendall(HEAD + BODY[:PART])
        eventually(lambda: self.executions)
        return connection

    def break_upload(self) -> str:
        self.upload_part().close()
        return eventually(lambda: self.verdicts)[0]

    def upload(self) -> tuple[int, str | None]:
        with socket.create_connection(("127.0.0.1", self.port), LIMIT) as connection:
            connection.sendall(HEAD + BODY)
            return answer_on(connection)


def answer_on(connection: socket.socket) -> tuple[int, str | None]:
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return response.status, response.getheader("idempotency-status")


@contextlib.contextmanager
def on_uvicorn(importer: Importer, client: AsyncClient, options: Any) -> Generator[int]:
    async def handle(request: Request) -> Response:
        importer.begin()
        body = b""
        with contextlib.suppress(ClientDisconnect), anyio.move_on_after(importer.read_limit):
            async for chunk in request.stream():
                if len(body := body + chunk) >= importer.wanted:
                    break
        await request.is_disconnected()
        return Response(status_code=importer.status_for(body))

    app = FastAPI()
    app.post("/")(handle)
    app.add_middleware(asgi.IdempotencyMiddleware, client=client, **options)
    server = uvicorn.Server(uvicorn.Config(app, log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            server.should_exit = True
            thread.join(LIMIT)


@contextlib.contextmanager
def on_werkzeug(app: Any) -> Generator[int]:
    with werkzeug.serving.make_server("127.0.0.1", 0, app, threaded=True) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def flask_app(importer: Importer, client: Client, options: Any) -> flask.Flask:
    def view() -> tuple[str, int]:
        importer.begin()
        body = b""
        with contextlib.suppress(ClientDisconnected):
            whole = importer.wanted == len(BODY)
            body = flask.request.get_data() if whole else flask.request.stream.read(importer.wanted)
        return "", importer.status_for(body)

    app = flask.Flask(__name__)
    app.post("/")(view)
    protect(app, client, **options)
    return app


def django_settings(importer: Importer, client: Client, options: Any) -> Any:
    def view(request: Any) -> HttpResponse:
        importer.begin()
        # Django returns a body that was cut short without an error.
        return HttpResponse(status=importer.status_for(request.read(importer.wanted)))

    urls = type("Urls", (), {"urlpatterns": [path("", transaction.non_atomic_requests(view))]})
    return override_settings(ROOT_URLCONF=urls, HOLDFAST={"client": client, **options})


Serve = Callable[..., Importer]


@pytest.fixture(params=["fastapi", "flask", "django"])
def serve(request: pytest.FixtureRequest, client: Client, store: str, database: object) -> Iterator[Serve]:
    def serve(request_limit: float = LIMIT, lease: float = 300, **rules: Any) -> Importer:
        importer, given = Importer(), Rules(max_request_bytes=1024, lease=lease, **rules)
        options = {"rules": given, "on_verdict": importer.note, "report_traffic": False, "request_limit": request_limit}
        if request.param == "fastapi":
            server = on_uvicorn(importer, AsyncClient(store, tenant=client.tenant), options)
        elif request.param == "flask":
            server = on_werkzeug(flask_app(importer, client, options))
        else:
            stack.enter_context(django_settings(importer, client, options))
            server = on_werkzeug(WSGIHandler())
        importer.port = stack.enter_context(server)
        return importer

    with contextlib.ExitStack() as stack:
        yield serve


@pytest.mark.parametrize(
    ("status", "rules"),
    [(400, {}), (200, {}), (409, {}), (500, {"on_failure": "release"}), (500, {"profile": "stripe"})],
)
def test_the_retry_of_a_repeatable_broken_upload_runs_at_once_and_is_flagged(
    serve: Serve, status: int, rules: Any
) -> None:
    importer = serve(repeatable=True, **rules)
    importer.status = status
    assert importer.break_upload() == "released"
    assert importer.upload() == (201, "executed")
    assert [execution.possible_duplicate for execution in importer.executions] == [False, True]


@pytest.mark.parametrize("rules", [{}, {"on_failure": "release"}, {"on_failure": "lapse", "repeatable": True}])
def test_another_broken_upload_keeps_its_lease(serve: Serve, client: Client, rules: Any) -> None:
    assert (serve(**rules).break_upload(), state_of(client, "k")) == ("unknown", "held")


@pytest.mark.parametrize("given", [{"disposition": "stored"}, {"status": 413}])
def test_what_the_application_has_decided_itself_is_stored(serve: Serve, client: Client, given: Any) -> None:
    importer = serve()
    vars(importer).update(given)
    assert (importer.break_upload(), state_of(client, "k")) == ("executed", "completed")


def test_a_handler_that_does_not_read_the_missing_part_is_not_affected(serve: Serve, client: Client) -> None:
    importer = serve()
    importer.wanted = 2000
    with importer.upload_part() as connection:
        assert answer_on(connection) == (201, "executed")


@pytest.mark.parametrize("serve", ["fastapi"], indirect=True)
def test_the_response_after_a_read_that_has_timed_out_is_not_stored(serve: Serve) -> None:
    importer = serve()
    importer.read_limit = 0.3
    with importer.upload_part() as connection:
        assert answer_on(connection) == (400, "unknown")


def test_a_retry_that_breaks_off_is_not_told_that_it_was_executed(serve: Serve) -> None:
    importer = serve()
    assert importer.upload() == (201, "executed")
    importer.upload_part().close()
    assert eventually(lambda: importer.verdicts[1:]) == ["request-unreadable"]


def test_a_paused_upload_keeps_its_lease(serve: Serve) -> None:
    """Otherwise its retry would run, and the rest of the first body would then have a second effect without a flag."""
    importer = serve(request_limit=LEASE / 2, lease=LEASE)
    with importer.upload_part() as connection:
        execution, two_leases = importer.executions[0], time.monotonic() + 2 * LEASE
        eventually(lambda: not 0 < execution.remaining() <= two_leases - time.monotonic())
        assert execution.remaining() > 0
        connection.sendall(BODY[PART:])
        assert answer_on(connection) == (201, "executed")
