"""Middleware for WSGI applications. For Flask use `holdfast_client.flask`, for Django `holdfast_client.django`."""

import atexit
import contextlib
import http.client
import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Unpack
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from ._base import STOP_TIMEOUT, store_of
from ._core.runtime import run_blocking
from ._http.admission import Head
from ._http.attempt import Attempt
from ._http.blocking import Binding, Input, ResponsePump, head_of, raising, watched
from ._http.engine import Admitted, Arrival, Engine
from ._http.envelopes import Marks, content_length
from ._http.options import Options
from ._http.protected import ProtectedRequest
from ._http.recorder import Recorder
from ._http.request_body import RequestBody
from ._http.request_count import RequestCount
from ._http.shadow import Shadow
from ._lost_context import in_request
from .client import Client
from .model import Envelope

__all__ = ["IdempotencyMiddleware", "report_exception"]

_ON_EXCEPTION = "holdfast.on_exception"
ON_CAUSE = "holdfast.on_cause"


def report_exception(environ: WSGIEnvironment) -> None:
    """For frameworks that turn an unhandled exception into a 500. Call it while the exception is handled."""
    if on_exception := environ.get(_ON_EXCEPTION):
        on_exception()


class IdempotencyMiddleware:
    """Executes a request with an idempotency key once, and replays its response to every retry.

    Args:
        app: The application.
        client: The client of the store.
        tenant: The tenant, or a function that returns that of the authenticated caller. Default: that of the client.
        endpoint: The name of the endpoint, or a function that returns it. Default, or for `None`: method and path.
    """

    def __init__(
        self,
        app: WSGIApplication,
        client: Client,
        *,
        tenant: str | Callable[[WSGIEnvironment], str | None] | None = None,
        endpoint: str | Callable[[WSGIEnvironment], str | None] | None = None,
        **options: Unpack[Options],
    ) -> None:
        if not isinstance(client, Client):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"WSGI middleware needs a Client, and got {type(client).__name__}")
        self.app = app
        self._engine = Engine(store_of(client), client.tenant if tenant is None else tenant, endpoint, options)
        atexit.register(self.settle)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        with in_request():
            return self._handle(environ, start_response)

    def settle(self, timeout: float = STOP_TIMEOUT) -> bool:
        """Waits for executions in flight and their reports. It is called when the interpreter exits."""
        return run_blocking(self._engine.shared.settle(timeout))

    def _handle(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if self._engine.ignores(environ["REQUEST_METHOD"]):
            return self.app(environ, start_response)
        path = (environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")).encode("latin-1", "replace")
        head = head_of(environ, path)
        arrival = run_blocking(self._engine.arrive(environ, head))
        admitted = self._engine.classify(
            environ, arrival, _read_ahead(arrival, environ) if arrival.needs_body else None
        )
        if isinstance(admitted, RequestCount):
            environ["wsgi.input"] = watched(environ["wsgi.input"], environ, head, admitted)
        if admitted is None or isinstance(admitted, RequestCount):
            return self.app(environ, start_response)
        if isinstance(admitted, Envelope):
            return _respond(admitted, start_response)
        with contextlib.ExitStack() as cleanup:
            serve = self._observe if admitted.endpoint.rules.stage == "observe" else self._protect
            return _Body(serve(admitted, environ, start_response, cleanup), cleanup.pop_all())

    def _protect(
        self, admitted: Admitted, environ: WSGIEnvironment, start: StartResponse, cleanup: contextlib.ExitStack
    ) -> Iterable[bytes]:
        request = ProtectedRequest(admitted, on_evict=lambda: None)
        cleanup.callback(request.close)
        body = _fill(request, admitted.head, environ)
        body.upload = request.upload
        # WSGI has no way to see that a caller is gone.
        decision = run_blocking(request.reserve(lambda: False, body.read_rest))
        if isinstance(decision, Attempt):
            return self._execute(decision, environ, start, cleanup)
        if isinstance(decision, Marks):

            def start_marked(status: str, headers: list[tuple[str, str]], exc_info: Any = None, /) -> Any:
                return start(status, list(decision.apply(headers, "unprotected")), exc_info)

            return _closed_by(cleanup, self.app(environ, start_marked))
        assert decision is not None
        return _respond(decision, start)

    def _execute(
        self, attempt: Attempt, environ: WSGIEnvironment, start: StartResponse, cleanup: contextlib.ExitStack
    ) -> Iterable[bytes]:
        recorder, held, binding = Recorder(attempt), _HeldResponse(), Binding(attempt.execution)
        cleanup.callback(lambda: run_blocking(recorder.close()))
        environ[_ON_EXCEPTION], environ[ON_CAUSE] = recorder.note_exception, attempt.note_cause
        try:
            result = binding.run(self.app, environ, held.start)
        except Exception:
            recorder.note_exception()
            if answer := run_blocking(recorder.answer_not_now()):
                return _respond(answer.response, start)
            raise
        pump = ResponsePump(recorder, held.chunks(result), binding)
        if close := getattr(result, "close", None):
            cleanup.callback(pump.run, close)
            # `close` may work for long, and the outcome does not wait for it.
            cleanup.callback(lambda: run_blocking(recorder.close()))
        try:
            pump.begin()
        except Exception as error:
            if answer := run_blocking(recorder.answer_not_now()):
                return _respond(answer.response, start)
            if held.status:
                attempt.break_off()
                start(held.status, list(attempt.marks.apply(held.headers, "unknown")))
            return raising(error)
        if not held.status:
            raise RuntimeError("the application did not call start_response before its body")
        if held.error is not None:
            attempt.note_exception(held.error)
        opening = pump.open(int(held.status[:3]), held.headers, may_block=not isinstance(result, list | tuple))
        if opening.is_replay:
            return _respond(opening.response, start)
        start(held.status, list(opening.response.headers))
        return pump.body(opening)

    def _observe(
        self, admitted: Admitted, environ: WSGIEnvironment, start: StartResponse, cleanup: contextlib.ExitStack
    ) -> Iterable[bytes]:
        shadow = Shadow(admitted)
        cleanup.callback(shadow.finish, None)
        environ[_ON_EXCEPTION] = lambda: shadow.finish(None)
        body = Input(environ["wsgi.input"].read, _length(admitted.head, environ), shadow.receive)
        environ["wsgi.input"] = body.reader()

        def start_observed(status: str, headers: list[tuple[str, str]], exc_info: Any = None, /) -> Any:
            shadow.finish(int(status[:3]), headers)
            return start(status, headers, exc_info)

        return _closed_by(cleanup, self.app(environ, start_observed))


class _HeldResponse:
    """Takes the head of a response in place of the server, and chunks that are written instead of returned."""

    def __init__(self) -> None:
        self.status = ""
        self.headers: list[tuple[str, str]] = []
        self.error: BaseException | None = None
        self._is_final = False
        self._queue: deque[bytes] = deque()

    def start(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None, /) -> Callable[[bytes], object]:
        if exc_info and self._is_final:
            raise exc_info[1]
        self.status = status
        self.headers = headers
        self.error = exc_info[1] if exc_info else None
        return self._write

    def chunks(self, result: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in itertools.chain([b""], result, [b""]):
            self._write(chunk)
            while self._queue:
                yield self._queue.popleft()

    def _write(self, chunk: bytes) -> None:
        if chunk:
            self._is_final = True
            self._queue.append(chunk)


class _Body:
    """A response body. The server calls `close`, also if it never iterates."""

    def __init__(self, chunks: Iterable[bytes], cleanup: contextlib.ExitStack) -> None:
        self._chunks = chunks
        self.close = cleanup.close

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._chunks)


def _closed_by(cleanup: contextlib.ExitStack, result: Iterable[bytes]) -> Iterable[bytes]:
    if close := getattr(result, "close", None):
        cleanup.callback(close)
    return result


def _read_ahead(arrival: Arrival, environ: WSGIEnvironment) -> RequestBody:
    with contextlib.closing(RequestBody(arrival.endpoint, arrival.head, on_evict=lambda: None)) as request:
        _fill(request, arrival.head, environ)
        return request


def _fill(request: RequestBody, head: Head, environ: WSGIEnvironment) -> Input:
    """The next reader gets the body from its beginning."""
    body = Input(environ["wsgi.input"].read, _length(head, environ))
    body.fill(request)
    environ["wsgi.input"] = body.reader()
    return body


def _length(head: Head, environ: WSGIEnvironment) -> int | None:
    length = content_length(head.headers)
    # Without a length, an input may be read only if the server ends it.
    return 0 if length is None and not environ.get("wsgi.input_terminated") else length


def _respond(response: Envelope, start: StartResponse) -> Iterable[bytes]:
    start(f"{response.status} {http.client.responses.get(response.status, 'Unknown')}", list(response.headers))
    return [response.body]
