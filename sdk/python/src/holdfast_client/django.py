"""Middleware for Django, under WSGI and ASGI. It records a response only after the request's transaction committed.

`settings.HOLDFAST` is a dictionary: `client` is a `Client`; `tenant`, `endpoint` and the rest are the arguments of the
WSGI middleware, whose functions get the `HttpRequest` here.
"""

import asyncio
import atexit
import codecs
import contextlib
import io
from collections.abc import AsyncIterator, Callable, Iterator
from http.cookies import CookieError
from typing import Any, cast
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIRequest
from django.core.signals import got_request_exception
from django.db import connections, transaction
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase

from ._base import STOP_TIMEOUT, store_of
from ._core.runtime import run_blocking
from ._http import identities, problems
from ._http.admission import Head
from ._http.attempt import Attempt
from ._http.blocking import Binding, Input, ResponsePump, head_of, raising, watched
from ._http.django_asgi import ShieldedView, close_with_connection, delay_disconnect, watch_connections
from ._http.engine import Admitted, Arrival, Engine
from ._http.envelopes import Marks, content_length
from ._http.key_advice import CHANGES_KEYS
from ._http.key_sources import FormKey
from ._http.options import Options
from ._http.protected import ProtectedRequest
from ._http.recorder import Opening, Recorder
from ._http.request_body import RequestBody
from ._http.request_count import RequestCount
from ._http.shadow import Shadow
from ._lost_context import in_request
from .client import Client
from .execution import EXECUTION, STEP, bound
from .model import Envelope, Headers

__all__ = ["IdempotencyMiddleware", "to_response"]

_ON_EXCEPTION = "holdfast.on_exception"
_ON_CAUSE = "holdfast.on_cause"
_OUTER_SESSION = (
    "a replay will lack the cookie of a new session: list the idempotency middleware before SessionMiddleware, "
    "and add set-cookie to the stored headers. The scope cannot be the session's user there. "
    f"A new scope {CHANGES_KEYS}: endpoint=%r"
)


class IdempotencyMiddleware:
    """Executes a request with an idempotency key once, and replays its response to every retry.

    List it after the authentication middleware, or before that of sessions if it stores cookies.
    `options` replaces `settings.HOLDFAST`.
    """

    def __init__(
        self, get_response: Callable[[HttpRequest], HttpResponseBase], options: dict[str, Any] | None = None
    ) -> None:
        given: dict[str, Any] = dict(getattr(settings, "HOLDFAST", {}) if options is None else options)
        client = given.pop("client", None)
        if not isinstance(client, Client):
            raise ImproperlyConfigured('the idempotency middleware needs HOLDFAST = {"client": Client(...)}')
        tenant, endpoint = given.pop("tenant", client.tenant), given.pop("endpoint", None)
        self._get_response = get_response
        self._engine = Engine[HttpRequest](store_of(client), tenant, endpoint, cast(Options, given), _user_id)
        atexit.register(self.settle)
        got_request_exception.connect(_on_exception)
        watch_connections()
        # Django logs each refusal with this codec. A process that is out of files could not load it, and would hang up.
        codecs.lookup("unicode_escape")

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        with in_request():
            return self._handle(request)

    def process_exception(self, request: HttpRequest, exception: Exception) -> None:
        """Django calls it. The response that is made of the exception may have the status of a provider."""
        if on_cause := request.META.get(_ON_CAUSE):
            on_cause(exception)

    def settle(self, timeout: float = STOP_TIMEOUT) -> bool:
        """Waits for executions in flight and their reports. It is called when the interpreter exits."""
        return run_blocking(self._engine.shared.settle(timeout))

    def _handle(self, request: HttpRequest) -> HttpResponseBase:
        if self._engine.ignores(request.method or ""):
            return self._get_response(request)
        head = head_of(request.META, request.path.encode())
        arrival = run_blocking(self._engine.arrive(request, head))
        admitted = self._engine.classify(
            request, arrival, _read_ahead(arrival, request) if arrival.needs_body else None
        )
        if isinstance(admitted, RequestCount):
            _watch_body(request, head, admitted)
        if admitted is None or isinstance(admitted, RequestCount):
            return self._get_response(request)
        if isinstance(admitted, Envelope):
            return to_response(admitted)
        if admitted.endpoint.rules.stage == "observe":
            return self._observe(admitted, request)
        with contextlib.closing(ProtectedRequest(admitted, on_evict=lambda: None)) as protected:
            if body := _replace_body(request, head, None):
                body.fill(protected)
                body.upload = protected.upload
            else:
                _fill_from_form(request, protected)
            decision = run_blocking(protected.reserve(lambda: not delay_disconnect(request), body and body.read_rest))
            if isinstance(decision, Attempt):
                if body and decision.is_partial and "_body" in vars(request):
                    # The view gets the body that Django has kept, so its reads would not reach the digest.
                    run_blocking(body.read_rest(decision.work_time_left()))
                return self._execute(decision, request)
            if isinstance(decision, Marks):
                response = self._get_response(request)
                return _with_headers(response, decision.apply(list(response.items()), "unprotected"))
            if decision is None:
                # Django is cancelling the request, and would interrupt its view.
                raise asyncio.CancelledError
            return to_response(decision)

    def _execute(self, attempt: Attempt, request: HttpRequest) -> HttpResponseBase:
        if not isinstance(request, ASGIRequest):
            return self._record_view(attempt, request, self._get_response)
        view = ShieldedView(self._get_response)
        response = self._record_view(attempt, request, view)
        view.cancel_stream(response)
        return response

    def _record_view(
        self, attempt: Attempt, request: HttpRequest, view: Callable[[HttpRequest], HttpResponseBase]
    ) -> HttpResponseBase:
        recorder = Recorder(attempt)
        request.META[_ON_EXCEPTION], request.META[_ON_CAUSE] = recorder.note_exception, attempt.note_cause
        with contextlib.ExitStack() as cleanup, bound(EXECUTION, attempt.execution), bound(STEP, None):
            cleanup.callback(lambda: run_blocking(recorder.close()))
            outer_session = getattr(request, "session", None)
            # With ATOMIC_REQUESTS the view's transaction has committed when this returns.
            response = view(request)
            if _needs_new_cookie(outer_session, request):
                self._engine.shared.warn_once(_OUTER_SESSION, attempt.endpoint.name)
            open_aliases = [c.alias for c in connections.all(initialized_only=True) if c.in_atomic_block]
            recorder.awaits_commit = bool(open_aliases) and _relies_on_commit(attempt, response)
            if isinstance(response, StreamingHttpResponse):
                if recorder.awaits_commit:
                    _after_commit(open_aliases, lambda: setattr(recorder, "awaits_commit", False))
                return _record_stream(attempt, recorder, response, cleanup)
            if recorder.awaits_commit:
                cleanup.pop_all()
                return _record_on_commit(attempt, recorder, response, open_aliases)
            return _send(_record(recorder, response.status_code, _lines(response), _content(response)), response)

    def _observe(self, admitted: Admitted, request: HttpRequest) -> HttpResponseBase:
        shadow = Shadow(admitted)
        request.META[_ON_EXCEPTION] = lambda: shadow.finish(None)
        try:
            _replace_body(request, admitted.head, shadow.receive)
            response = self._get_response(request)
            shadow.finish(response.status_code, list(response.items()))
            return response
        finally:
            shadow.finish(None)


def to_response(envelope: Envelope) -> HttpResponse:
    """Converts the response of a saga."""
    response = HttpResponse(envelope.body, status=envelope.status)
    _with_headers(response, envelope.headers)
    for name, value in envelope.headers:
        if name.lower() == "set-cookie":
            _set_cookie(response, value)
    return response


def _user_id(request: HttpRequest) -> str | None:
    return identities.of_user(getattr(request, "user", None), "pk")


def _on_exception(request: HttpRequest | None = None, **_: object) -> None:
    """Django turns an unhandled exception into a 500."""
    if request and (on_exception := request.META.get(_ON_EXCEPTION)):
        on_exception()


def _needs_new_cookie(session: Any, request: HttpRequest) -> bool:
    if not getattr(session, "modified", False):
        return False
    return getattr(session, "session_key", None) != request.COOKIES.get(settings.SESSION_COOKIE_NAME, "")


def _read_ahead(arrival: Arrival, request: HttpRequest) -> RequestBody:
    with contextlib.closing(RequestBody(arrival.endpoint, arrival.head, on_evict=lambda: None)) as buffered:
        if body := _replace_body(request, arrival.head, None):
            body.fill(buffered)
        elif isinstance(arrival.source, FormKey):
            _fill_from_form(request, buffered)
        else:
            buffered.refusal = problems.BODY_CONSUMED
        return buffered


def _replace_body(request: HttpRequest, head: Head, on_data: Callable[[bytes, bool], object] | None) -> Input | None:
    """Puts a stream in front of the body; `None` if it was consumed.

    Django has no public way to read a part of a body and keep all of it for the view.
    """
    private = vars(request)
    if "_body" in private:
        if on_data:
            on_data(private["_body"], True)
        return Input(io.BytesIO(private["_body"]).read, len(private["_body"]))
    if private.get("_read_started"):
        return None
    stream, length = private["_stream"], content_length(head.headers)
    body = Input(stream.read, length, on_data)
    private["_stream"] = body.reader()
    return body


def _fill_from_form(request: HttpRequest, protected: RequestBody) -> None:
    """Django keeps no bytes of a multipart form that outer middleware has parsed, so its parts are encoded again."""
    is_form = request.content_type == "multipart/form-data" and "_files" in vars(request)
    if not (is_form and (request.POST or request.FILES)):
        protected.refusal = problems.BODY_CONSUMED
        return
    try:
        for chunk in _form_chunks(request, protected.wants_more):
            if wanted := protected.wants_more():
                protected.receive(chunk[:wanted], is_last=False)
    except OSError, ValueError, AttributeError:
        # An upload handler has passed a file on, and cannot read it again.
        protected.refusal = problems.BODY_CONSUMED


def _form_chunks(request: HttpRequest, wanted: Callable[[], int]) -> Iterator[bytes]:
    boundary = (request.content_params or {})["boundary"]
    head = f"--{boundary}\r\nContent-Disposition: form-data; name="
    for name, values in request.POST.lists():
        for value in values:
            yield f'{head}"{quote(name)}"\r\n\r\n{value}\r\n'.encode()
    for name, files in cast(Any, request.FILES).lists():
        for file in files:
            yield f'{head}"{quote(name)}"; filename="{quote(file.name)}"\r\n'.encode()
            yield f"Content-Type: {file.content_type}\r\n\r\n".encode()
            position = file.tell()
            file.seek(0)
            content = file.read(wanted())
            file.seek(position)
            yield content + b"\r\n"
    yield f"--{boundary}--\r\n".encode()


def _watch_body(request: HttpRequest, head: Head, count: RequestCount) -> None:
    private = vars(request)
    if "_body" in private:
        count.receive(private["_body"], is_last=True)
    elif "_stream" in private and not private.get("_read_started"):
        private["_stream"] = watched(private["_stream"], request.META, head, count)


def _content(response: HttpResponseBase) -> bytes | None:
    return response.content if isinstance(response, HttpResponse) else None


def _relies_on_commit(attempt: Attempt, response: HttpResponseBase) -> bool:
    """Whether a rollback would make a response untrue. After an error there may never be a commit to wait for."""
    disposition = attempt.execution.disposition
    return disposition == "stored" or (disposition is None and response.status_code < 400)


def _record(recorder: Recorder, status: int, headers: Headers, content: bytes | None) -> Opening:
    """Records a response that is in memory. Of one without `content`, only the outcome is stored."""
    opening = run_blocking(recorder.start(status, headers))
    if content is None:
        opening = opening or run_blocking(recorder.interrupt())
    ending = run_blocking(recorder.write(content or b"", is_last=True))
    opening = opening or ending
    assert opening is not None
    return opening


def _record_stream(
    attempt: Attempt, recorder: Recorder, response: StreamingHttpResponse, cleanup: contextlib.ExitStack
) -> HttpResponseBase:
    stream, status, headers = cast(Any, response), response.status_code, _lines(response)
    if getattr(response, "is_async", False):
        opening = _open_unbuffered(recorder, status, headers)
        stream.streaming_content = _async_body(attempt, recorder, stream.streaming_content)
    else:
        pump = ResponsePump(recorder, iter(stream.streaming_content), Binding(attempt.execution))
        if recorder.awaits_commit:
            opening = _open_unbuffered(recorder, status, headers)
        else:
            try:
                pump.begin()
            except Exception as error:
                attempt.break_off()
                stream.streaming_content = raising(error)
                return _with_headers(response, attempt.marks.apply(headers, "unknown"))
            opening = pump.open(status, headers, may_block=True)
        stream.streaming_content = pump.body(opening)
    close = cleanup.pop_all().close
    # First, because the others may work for long.
    vars(response)["_resource_closers"].insert(0, close)
    close_with_connection(close)
    return _send(opening, response)


def _open_unbuffered(recorder: Recorder, status: int, headers: Headers) -> Opening:
    opening = run_blocking(recorder.start(status, headers)) or run_blocking(recorder.interrupt())
    assert opening is not None
    return opening


async def _async_body(attempt: Attempt, recorder: Recorder, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    while True:
        try:
            with bound(EXECUTION, attempt.execution):
                chunk = await anext(chunks, None)
        except Exception:
            recorder.note_exception()
            await sync_to_async(lambda: run_blocking(recorder.close()))()
            raise
        if chunk is None:
            break
        # Only the end of a body makes a call to the store, which must not block the event loop.
        run_blocking(recorder.write(chunk, is_last=False))
        yield chunk
    await sync_to_async(lambda: run_blocking(recorder.write(b"", is_last=True)))()


def _record_on_commit(
    attempt: Attempt, recorder: Recorder, response: HttpResponseBase, aliases: list[str]
) -> HttpResponseBase:
    """Outer middleware has a transaction open. After its rollback nothing is recorded, and the key lapses."""
    status, headers, content = response.status_code, _lines(response), _content(response)
    attempt.stop_extending()

    def record() -> None:
        recorder.awaits_commit = False
        try:
            _record(recorder, status, headers, content)
        finally:
            run_blocking(recorder.close())

    _after_commit(aliases, record)
    return _with_headers(response, attempt.marks.apply(headers, "unrecorded"))


def _after_commit(aliases: list[str], action: Callable[[], None]) -> None:
    if aliases:
        transaction.on_commit(lambda: _after_commit(aliases[:-1], action), using=aliases[-1])
    else:
        action()


def _send(opening: Opening, response: HttpResponseBase) -> HttpResponseBase:
    if not opening.is_replay:
        return _with_headers(response, opening.response.headers)
    replay = to_response(opening.response)
    vars(replay)["_resource_closers"] += vars(response)["_resource_closers"]
    return replay


def _lines(response: HttpResponseBase) -> Headers:
    return [*response.items(), *(("set-cookie", cookie.OutputString()) for cookie in response.cookies.values())]


def _set_cookie(response: HttpResponseBase, line: str) -> None:
    """`SimpleCookie.load` would take an attribute that it does not know for a cookie, or drop the line."""
    (name, _, value), *attributes = (part.strip().partition("=") for part in line.split(";"))
    try:
        response.cookies[name] = ""
        cookie = response.cookies[name]
        cookie.set(name, *response.cookies.value_decode(value))
        for attribute, has_value, text in attributes:
            cookie[attribute] = text if has_value else True
    except CookieError:
        # The view has set it as a header, too.
        response.cookies.pop(name, None)
        response["set-cookie"] = line


def _with_headers(response: HttpResponseBase, headers: Headers) -> HttpResponseBase:
    """Replaces all headers but the cookies."""
    for name, _ in list(response.items()):
        if name.lower() != "set-cookie":
            del response[name]
    for name, value in headers:
        if name.lower() != "set-cookie":
            # Django has one value for each name.
            response[name] = f"{response[name]}, {value}" if response.has_header(name) else value
    return response
