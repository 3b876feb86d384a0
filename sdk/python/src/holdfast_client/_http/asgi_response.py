"""The response of an ASGI application, on its way through the recorder to the caller."""

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, MutableMapping
from typing import TYPE_CHECKING, Any

from .._core.runtime import Cancel
from ..model import Headers
from .attempt import Attempt
from .envelopes import content_length
from .exceptions import is_answer
from .recorder import RETURN_TIMEOUT, Opening, Recorder

if TYPE_CHECKING:
    from .asgi_request import Incoming

type Message = MutableMapping[str, Any]
type Send = Callable[[Message], Awaitable[None]]

START, BODY = "http.response.start", "http.response.body"
# A router's `app` can lead back to the router.
_MAX_LAYERS = 64


class Caller:
    """The server or outer middleware. Once it has cancelled the request, it may send a response of its own."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._error: OSError | None = None
        self.has_cancelled = False

    async def send(self, message: Message) -> None:
        """Raises `OSError` if the caller is gone, as a server does."""
        try:
            if self.has_cancelled:
                raise ConnectionAbortedError("the request was cancelled")
            await self._send(message)
        except OSError as error:
            self._error = error
            raise

    @property
    def is_gone(self) -> bool:
        return self.has_cancelled or self._error is not None

    def has_caused(self, error: BaseException) -> bool:
        """Whether an exception of the application only says that the caller is gone."""
        return self._error is not None and self._error in (error, error.__context__)


class Outgoing:
    """The application calls `send`, and the adapter always calls `close`."""

    def __init__(self, attempt: Attempt, scope: Message, caller: Caller, incoming: Incoming, app: object) -> None:
        self._attempt = attempt
        self._recorder = Recorder(attempt)
        self._shared = attempt.endpoint.shared
        self._scope = scope
        self._caller = caller
        self._incoming = incoming
        self._app = app
        self._opened = incoming.shows_disconnect
        self._is_complete = False
        self._last: Message | None = None
        """The end of the body, while it waits for FastAPI's dependencies, or for the exception that may follow it."""
        self._is_in_teardown = False
        self._may_be_broken = False
        """`BaseHTTPMiddleware` ends a body that has broken off as if it were whole, and only then raises."""
        self._lock = asyncio.Lock()
        self._cancel_timer: Cancel = lambda: None

    async def send(self, message: Message) -> None:
        if message["type"] not in (START, BODY):
            return await self._caller.send(message)
        self._cancel_timer()
        async with self._lock:
            if message["type"] == START and self._opened.is_set():
                # The server refuses a second response, and the key stays as the first one left it.
                await self._caller.send(message)
            elif message["type"] == START:
                # Starlette answers an exception while it handles that exception.
                error = sys.exc_info()[1]
                self._attempt.note_cause(error)
                self._attempt.has_raised = message["status"] == 500 and error is not None and not is_answer(error)
                self._last, headers = None, decode(message)
                has_known_end = message["status"] in (204, 304) or content_length(headers) is not None
                self._may_be_broken = not has_known_end and _has_base_http_middleware(self._app)
                await self._open(await self._recorder.start(message["status"], headers, is_running=True))
            elif self._may_be_broken and not message.get("more_body"):
                self._last = message
            elif not self._hold_for_dependencies(message):
                await self._write(message)
        self._interrupt_after(RETURN_TIMEOUT if self._last else self._recorder.idle_timeout)

    async def close(self, error: BaseException | None) -> None:
        """The application has returned, or raised `error`."""
        self._cancel_timer()
        try:
            async with self._lock:
                if error and self._last and self._is_in_teardown:
                    self._last = None
                    self._recorder.discard()
                has_failed = error is not None and not self._caller.has_caused(error)
                if has_failed and isinstance(error, Exception):
                    self._recorder.note_exception()
                    await self._open(await self._recorder.answer_not_now())
                if has_failed and self._last and self._may_be_broken:
                    await self._open(await self._recorder.end())
                await self._write_last()
                is_gone = self._caller.is_gone or self._incoming.is_caller_gone()
                await self._open(await self._recorder.end(is_caller_gone=is_gone and not has_failed))
        finally:
            await self._recorder.close(is_caller_gone=False)

    def _hold_for_dependencies(self, message: Message) -> bool:
        """FastAPI runs the code after `yield` in dependencies, often a commit, when the response has been sent.

        Background tasks run before that code. They are no part of the response, and do not delay it for long.
        """
        stack = self._scope.get("fastapi_inner_astack")
        if message.get("more_body") or stack is None or not getattr(stack, "_exit_callbacks", None):
            return False
        if not self._recorder.is_buffering:
            return False
        self._last = message
        if not self._recorder.awaits_return:
            self._attempt.finish()
        stack.push(self._on_teardown)
        return True

    def _on_teardown(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if self._last and error is None:
            self._is_in_teardown = True
            self._interrupt_after(self._shared.record_limit)

    def _interrupt_after(self, timeout: float | None) -> None:
        self._cancel_timer()
        if timeout is not None and (self._last or not self._opened.is_set()):
            self._cancel_timer = self._shared.runtime.later(timeout, self._interrupt)

    async def _interrupt(self) -> None:
        async with self._lock:
            with contextlib.suppress(OSError):
                await self._write_last()
            await self._open(await self._recorder.interrupt())

    async def _write_last(self) -> None:
        last, self._last = self._last, None
        if last:
            await self._write(last)

    async def _write(self, message: Message) -> None:
        passes = self._opened.is_set() and not self._is_complete
        if self._incoming.has_shown_disconnect and not message.get("more_body"):
            # An application that knows that its caller has left may end the body without the rest of its work.
            await self._recorder.end(is_caller_gone=True)
        await self._open(await self._recorder.write(message.get("body", b""), is_last=not message.get("more_body")))
        if passes:
            await self._caller.send(message)

    async def _open(self, opening: Opening | None) -> None:
        if opening:
            self._is_complete = opening.is_complete
            self._opened.set()
            # The caller may be gone. The application's work after its response still runs.
            with contextlib.suppress(OSError):
                await send_opening(self._caller.send, opening)


async def send_opening(send: Send, opening: Opening) -> None:
    response = opening.response
    await send({"type": START, "status": response.status, "headers": encode(response.headers)})
    if response.body or opening.is_complete:
        await send({"type": BODY, "body": response.body, "more_body": not opening.is_complete})


def decode(message: Message) -> Headers:
    """Returns the headers of a message or a scope."""
    return [(name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in message.get("headers", ())]


def encode(headers: Headers) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]


def _has_base_http_middleware(app: object) -> bool:
    """Whether Starlette's `BaseHTTPMiddleware`, which `@app.middleware("http")` uses, is in a chain of middleware."""
    for _ in range(_MAX_LAYERS):
        if any(kind.__name__ == "BaseHTTPMiddleware" for kind in type(app).__mro__):
            return True
        app = getattr(app, "middleware_stack", None) or getattr(app, "app", None)
        if app is None:
            break
    return False
