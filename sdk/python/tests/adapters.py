"""One scripted handler in each framework, between outer middleware and a server that runs within the test."""

import asyncio
import contextvars
import io
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal
from wsgiref.handlers import SimpleHandler

import flask
import werkzeug.test
import werkzeug.wsgi
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.db import transaction
from django.http import HttpResponse, StreamingHttpResponse
from django.test import override_settings
from django.urls import path
from fastapi import Depends, FastAPI, Request
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.responses import Response, StreamingResponse
from support import LIMIT

from holdfast_client import AsyncClient, Client, Execution, asgi, current_execution, wsgi
from holdfast_client.flask import protect

ADAPTERS = ["wsgi", "flask", "django", "django-asgi", "starlette", "fastapi"]

# Outer middleware sets the first two, as it would select the schema of a tenant. The handler sets the third.
_THREAD = threading.local()
_OUTER = contextvars.ContextVar[object]("outer", default=None)
_INNER = contextvars.ContextVar[object]("inner", default=None)


@dataclass(frozen=True)
class Script:
    """What the handler does. `has_task`: it leaves work for the time after its response."""

    status: int = 201
    headers: tuple[tuple[str, str], ...] = ()
    chunks: tuple[bytes, ...] = (b"paid",)
    is_stream: bool = False
    has_task: bool = False
    fails_in: Literal["handler", "body", "task"] | None = None
    gate: threading.Event | None = None
    work: Callable[[Any], object] | None = None
    """The handler calls it with its execution."""


@dataclass
class Answer:
    """What the caller got, and the exception that reached the server."""

    status: int = 0
    headers: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])
    body: bytes = b""
    error: str | None = None

    def header(self, name: str) -> str | None:
        return dict(self.headers).get(name)


class Service:
    """`seen` has what the parts of the application saw during the last request."""

    def __init__(self, adapter: str, store: str, client: Client, **options: Any) -> None:
        self.script = Script()
        self.seen: list[tuple[object, ...]] = []
        self.executions: list[Execution | None] = []
        self.bodies: list[bytes] = []
        self.verdicts: list[str] = []
        self._is_asgi = adapter in ("django-asgi", "starlette", "fastapi")
        self._request = object()
        self.settings: Any = override_settings()
        options |= {"on_verdict": self._note_verdict, "report_traffic": False}
        if adapter.startswith("django"):
            self._app = self._django(client, options)
        elif self._is_asgi:
            self._app = self._starlette(adapter, AsyncClient(store, tenant=client.tenant), options)
        else:
            self._app = self._wsgi(adapter, client, options)

    def post(
        self,
        script: Script,
        key: str | None = "k",
        target: str = "/",
        body: bytes = b"order",
        headers: dict[str, str] | None = None,
    ) -> Answer:
        self.script, self.seen, self._request = script, [], object()
        with self.settings:
            return self.send(target, (headers or {}) | ({"idempotency-key": key} if key else {}), body)

    def send(self, target: str, headers: dict[str, str], body: bytes) -> Answer:
        """Several threads may call it, within `settings`."""
        headers = {"content-type": "text/plain", "content-length": str(len(body)), **headers}
        if self._is_asgi:
            return asyncio.run(serve_asgi(self._app, target, headers, body))
        return contextvars.copy_context().run(serve_wsgi, self._app, target, headers, body)

    def enter(self) -> None:
        _THREAD.request = self._request
        _OUTER.set(self._request)

    def see(self, part: str, *more: object) -> None:
        own = [getattr(_THREAD, "request", None), _OUTER.get(), _INNER.get()]
        self.seen.append((part, *(value is self._request for value in own), *more))

    def _note_verdict(self, event: Any) -> None:
        self.verdicts.append(event.verdict)

    def _run(self, part: str, *more: object) -> None:
        self.see(part, *more)
        if self.script.fails_in == part:
            raise ZeroDivisionError(part)

    def _handle(self, body: bytes) -> Script:
        self.executions.append(current_execution())
        self.bodies.append(body)
        assert self.script.gate is None or self.script.gate.wait(LIMIT)
        _INNER.set(self._request)
        if self.script.work:
            self.script.work(current_execution())
        self._run("handler", body)
        return self.script

    def _chunks(self) -> Iterator[bytes]:
        for chunk in self.script.chunks:
            self.see("chunk")
            yield chunk
        self._run("body")

    def _body(self) -> Any:
        return self._chunks() if self.script.is_stream else [b"".join(self.script.chunks)]

    def _task(self) -> None:
        if self.script.has_task:
            self._run("task")

    def _wsgi(self, adapter: str, client: Client, options: Any) -> Any:
        def plain(environ: Any, start: Any) -> Any:
            script = self._handle(environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0)))
            start(f"{script.status} Reason", list(script.headers))
            return werkzeug.wsgi.ClosingIterator(self._body(), self._task)

        def view(**_: str) -> flask.Response:
            script = self._handle(flask.request.get_data())
            response = flask.Response(self._body(), script.status, list(script.headers))
            response.call_on_close(self._task)
            return response

        def outer(environ: Any, start: Any) -> Any:
            self.enter()
            return werkzeug.wsgi.ClosingIterator(inner(environ, start), lambda: self.see("outer"))

        if adapter == "flask":
            inner: Any = flask.Flask(__name__)
            inner.post("/")(inner.post("/<path:rest>")(view))
            protect(inner, client, **options)
        else:
            inner = wsgi.IdempotencyMiddleware(plain, client, **options)
        return outer

    def _django(self, client: Client, options: Any) -> Any:
        def view(request: Any, **_: str) -> Any:
            script = self._handle(request.body)
            kind: Any = StreamingHttpResponse if script.is_stream else HttpResponse
            response = kind(self._body(), status=script.status)
            for name, value in script.headers:
                if name == "set-cookie":
                    response.cookies.load(value)
                else:
                    response[name] = value
            response._resource_closers.append(self._task)
            return response

        async def async_view(request: Any, **_: str) -> Any:
            return view(request)

        chosen: Any = transaction.non_atomic_requests(async_view if self._is_asgi else view)
        self.settings = override_settings(
            ROOT_URLCONF=type("Urls", (), {"urlpatterns": [path("", chosen), path("<path:rest>", chosen)]}),
            MIDDLEWARE=[f"{__name__}.django_outer", "holdfast_client.django.IdempotencyMiddleware"],
            HOLDFAST={"client": client, **options},
            SERVICE=self,
        )
        with self.settings:
            return ASGIHandler() if self._is_asgi else WSGIHandler()

    def _starlette(self, adapter: str, client: AsyncClient, options: Any) -> Any:
        async def chunks() -> AsyncIterator[bytes]:
            for chunk in self._chunks():
                yield chunk

        async def task() -> None:
            self._task()

        async def session() -> AsyncIterator[None]:
            yield
            self.see("dependency")

        async def handle(request: Request) -> Response:
            script = self._handle(await request.body())
            response = StreamingResponse(chunks()) if script.is_stream else Response(b"".join(script.chunks))
            response.status_code, response.background = script.status, BackgroundTask(task)
            for name, value in script.headers:
                response.headers.append(name, value)
            return response

        async def outer(scope: Any, receive: Any, send: Any) -> None:
            self.enter()
            try:
                await app(scope, receive, send)
            finally:
                self.see("outer")

        app = FastAPI(dependencies=[Depends(session)]) if adapter == "fastapi" else Starlette()
        add = app.add_api_route if isinstance(app, FastAPI) else app.add_route
        add("/{rest:path}", handle, methods=["POST"])
        app.add_middleware(asgi.IdempotencyMiddleware, client=client, **options)
        return outer


def django_outer(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def middleware(request: Any) -> Any:
        settings.SERVICE.enter()
        return get_response(request)

    return middleware


class _Server(SimpleHandler):
    def close(self) -> None:
        try:
            super().close()
        except Exception:
            # The base class would try to send a second response.
            self.log_exception(sys.exc_info())


def serve_wsgi(app: Any, target: str, headers: dict[str, str], body: bytes) -> Answer:
    """The server of the standard library answers an exception before the first byte with 500."""
    output, errors = io.BytesIO(), io.StringIO()
    environ = werkzeug.test.create_environ(target, method="POST", headers=headers, data=body)
    _Server(io.BytesIO(body), output, errors, environ).run(app)
    head, _, content = output.getvalue().partition(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    pairs = [(name.lower(), value.strip()) for name, _, value in (line.partition(":") for line in lines)]
    return Answer(int(first.split()[1]), pairs, content, errors.getvalue().strip().rpartition("\n")[2] or None)


async def serve_asgi(app: Any, target: str, headers: dict[str, str], body: bytes) -> Answer:
    answer, requests = Answer(), asyncio.Queue[Any]()
    requests.put_nowait({"type": "http.request", "body": body})
    route, _, query = target.partition("?")
    scope: dict[str, Any] = {"type": "http", "method": "POST", "path": route, "query_string": query.encode()}
    scope |= {"headers": [(name.encode(), value.encode()) for name, value in {"host": "shop", **headers}.items()]}

    async def send(message: Any) -> None:
        if message["type"] == "http.response.start":
            assert not answer.status, "the response has begun already"
            answer.status = message["status"]
            answer.headers = [(name.decode().lower(), value.decode()) for name, value in message["headers"]]
        answer.body += message.get("body", b"")

    try:
        await app(scope, requests.get, send)
    except Exception as error:
        answer.error = f"{type(error).__name__}: {error}"
    return answer
