"""What a protected view needs under ASGI, where Django cancels a request whose caller hangs up.

The view would have its effect, nothing would be stored, and its key would be held. A cancellation does not say
where it comes from, so Django is kept from learning of the hang-up. Daphne cancels the application by itself some
seconds later, so only a cancellation before a hang-up ends a view.
"""

import asyncio
import contextvars
import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.core.handlers.asgi import ASGIHandler, ASGIRequest
from django.http import HttpRequest, StreamingHttpResponse
from django.http.response import HttpResponseBase

from ..execution import bound
from .asgi_request import Receive
from .asgi_response import START, Message, Send

_CONNECTION = contextvars.ContextVar["_Connection | None"]("holdfast.django_connection", default=None)


@functools.cache
def watch_connections() -> None:
    """Wraps `ASGIHandler.handle`, once: Django gives middleware no access to the messages of its server."""
    handler: Any = ASGIHandler
    # A Django without this method cancels no request.
    if not (handle := getattr(handler, "handle", None)):
        return

    @functools.wraps(handle)
    async def handle_watched(self: ASGIHandler, scope: Any, receive: Receive, send: Send) -> None:
        connection = _Connection(receive, send)
        with bound(_CONNECTION, connection):
            try:
                await handle(self, scope, connection.receive, connection.send)
            finally:
                for close in connection.closers:
                    await sync_to_async(close)()

    handler.handle = handle_watched


def delay_disconnect(request: HttpRequest) -> bool:
    """Keeps a hang-up from Django until the response has begun. Returns `False` if Django has already seen one."""
    connection = _CONNECTION.get() if isinstance(request, ASGIRequest) else None
    return connection is None or connection.delay_disconnect()


def close_with_connection(close: Callable[[], object]) -> None:
    """Django does not close a response that fails or whose caller hangs up, so its lease would go on being extended."""
    if connection := _CONNECTION.get():
        connection.closers.append(close)


class ShieldedView:
    """The inner middleware and the view, for one request.

    A cancellation ends an `async def` view. It cannot end another one, and asgiref waits for that one's thread in any
    case, so its response is kept.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response
        self._was_cancelled = False

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        # asgiref passes a cancellation to the coroutine that the middleware's thread waits for. If that one returns
        # all the same, the request goes on, and keeps its body and its database connection.
        return async_to_sync(self._run)(request)

    def cancel_stream(self, response: HttpResponseBase) -> None:
        """Raises the cancellation that was held back, if the response is a stream: nothing else would end that."""
        if not isinstance(response, StreamingHttpResponse):
            return
        if self._was_cancelled:
            response.close()
            raise asyncio.CancelledError
        # Django cancels it when it learns of the hang-up. Until then the server would get the start of a cut response.
        if connection := _CONNECTION.get():
            connection.drops_response = connection.has_hung_up

    async def _run(self, request: HttpRequest) -> HttpResponseBase:
        async def respond() -> tuple[HttpResponseBase, dict[contextvars.ContextVar[Any], Any]]:
            return await sync_to_async(lambda: self._get_response(request))(), dict(contextvars.copy_context())

        task = asyncio.create_task(respond())
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                self._was_cancelled = True
                if (connection := _CONNECTION.get()) and connection.has_hung_up:
                    continue
                if not request.resolver_match or inspect.iscoroutinefunction(request.resolver_match.func):
                    task.cancel()
        response, variables = task.result()
        # Outer middleware sees what the view has set, such as the language, as if both ran in one task.
        for variable, value in variables.items():
            variable.set(value)
        return response


class _Connection:
    """The messages between the server and Django, for one request."""

    def __init__(self, receive: Receive, send: Send) -> None:
        self._receive, self._send = receive, send
        self.has_hung_up = self.drops_response = False
        self.closers: list[Callable[[], object]] = []
        self._has_response = asyncio.Event()
        # The middleware's thread and the event loop race for the first of these two.
        self._lock = threading.Lock()
        self._delays_disconnect = self._has_shown_disconnect = False

    def delay_disconnect(self) -> bool:
        with self._lock:
            self._delays_disconnect = not self._has_shown_disconnect
            return self._delays_disconnect

    async def receive(self) -> Message:
        message = await self._receive()
        if message["type"] == "http.disconnect":
            self.has_hung_up = True
            with self._lock:
                self._has_shown_disconnect = not self._delays_disconnect
            if not self._has_shown_disconnect:
                await self._has_response.wait()
        return message

    async def send(self, message: Message) -> None:
        if message["type"] == START:
            self._has_response.set()
        await (asyncio.sleep(0) if self.drops_response else self._send(message))
