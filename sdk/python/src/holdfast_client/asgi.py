"""Middleware for ASGI applications on asyncio, such as FastAPI and Starlette."""

import asyncio
import contextlib
import contextvars
import traceback
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, NoReturn, Unpack

from ._base import STOP_TIMEOUT, store_of
from ._http import identities
from ._http.admission import Head
from ._http.asgi_request import Incoming, ReadAhead, Receive
from ._http.asgi_response import START, Caller, Message, Outgoing, Send, decode, encode, send_opening
from ._http.attempt import Attempt
from ._http.blocking import escape_path, escape_target
from ._http.engine import Admitted, Arrival, Engine
from ._http.envelopes import Marks
from ._http.options import Options
from ._http.recorder import Opening
from ._http.request_body import RequestBody
from ._http.request_count import RequestCount, is_bodiless
from ._http.shadow import Shadow
from ._lost_context import in_request
from .async_client import AsyncClient
from .execution import EXECUTION, STEP, bound
from .model import Envelope

__all__ = ["IdempotencyMiddleware", "Scope"]

type Scope = MutableMapping[str, Any]
type App = Callable[[Scope, Receive, Send], Awaitable[None]]

# With these, parts of a response would pass by unrecorded.
_HIDDEN_EXTENSIONS = ("http.response.pathsend", "http.response.zerocopysend", "http.response.trailers")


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
        app: App,
        client: AsyncClient,
        *,
        tenant: str | Callable[[Scope], str | None] | None = None,
        endpoint: str | Callable[[Scope], str | None] | None = None,
        **options: Unpack[Options],
    ) -> None:
        self.app = app
        self._wrong_option: Exception | None = None
        try:
            if not isinstance(client, AsyncClient):  # pyright: ignore[reportUnnecessaryIsInstance]
                raise TypeError(f"ASGI middleware needs an AsyncClient, and got {type(client).__name__}")
            self._runtime = store_of(client).runtime
            tenant = client.tenant if tenant is None else tenant
            self._engine = Engine(store_of(client), tenant, endpoint, options, _user_id)
        except (TypeError, ValueError) as error:
            if not _is_built_by_starlette():
                raise
            self._wrong_option = error

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._wrong_option:
            await _fail_start(self._wrong_option, scope, receive, send)
        with in_request():
            return await self._handle(scope, receive, send)

    async def settle(self, timeout: float = STOP_TIMEOUT) -> bool:
        """Waits for executions in flight and their reports. The shutdown of the lifespan calls it."""
        return await self._engine.shared.settle(timeout)

    async def _handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            return await self.app(scope, lambda: self._settle_at_shutdown(receive), send)
        if scope["type"] != "http" or self._engine.ignores(scope["method"]):
            return await self.app(scope, receive, send)
        arrival = await self._engine.arrive(scope, _head(scope))
        if not arrival.needs_body:
            return await self._serve(arrival, None, scope, receive, send)
        with contextlib.closing(ReadAhead(arrival, receive)) as ahead:
            await self._serve(arrival, await ahead.fill(), scope, ahead.receive, send)

    async def _serve(
        self, arrival: Arrival, body: RequestBody | None, scope: Scope, receive: Receive, send: Send
    ) -> None:
        admitted = self._engine.classify(scope, arrival, body)
        if admitted is None:
            return await self.app(scope, receive, send)
        if isinstance(admitted, RequestCount):
            return await self.app(scope, _watched(scope, arrival.head, receive, admitted.receive), send)
        if isinstance(admitted, Envelope):
            return await send_opening(send, Opening(admitted, is_complete=True))
        if admitted.endpoint.rules.stage == "observe":
            return await self._observe(admitted, scope, receive, send)
        await self._protect_in_task(admitted, scope, receive, Caller(send))

    async def _settle_at_shutdown(self, receive: Receive) -> Message:
        message = await receive()
        if message["type"] == "lifespan.shutdown":
            await self.settle()
        return message

    async def _protect_in_task(self, admitted: Admitted, scope: Scope, receive: Receive, caller: Caller) -> None:
        """The execution goes on if its request is cancelled, by timeout middleware or because its caller hangs up."""
        variables: dict[contextvars.ContextVar[Any], Any] = {}

        async def protect() -> None:
            try:
                await self._protect(admitted, scope, receive, caller)
            except Exception as error:
                if not (caller.has_cancelled and caller.has_caused(error)):
                    raise
            finally:
                variables.update(contextvars.copy_context())

        try:
            await self._runtime.detach(protect, lambda _: None)
        except asyncio.CancelledError:
            caller.has_cancelled = True
            raise
        finally:
            # Outer middleware sees what the application has set, as if both ran in one task.
            for variable, value in variables.items():
                variable.set(value)

    async def _protect(self, admitted: Admitted, scope: Scope, receive: Receive, caller: Caller) -> None:
        with contextlib.closing(Incoming(admitted, receive)) as incoming:
            await incoming.fill()
            decision = await incoming.request.reserve(
                lambda: caller.is_gone or incoming.is_caller_gone(), incoming.read_rest
            )
            if isinstance(decision, Envelope):
                await send_opening(caller.send, Opening(decision, is_complete=True))
            elif isinstance(decision, Marks):

                async def send_marked(message: Message) -> None:
                    if message["type"] == START:
                        message = {**message, "headers": encode(decision.apply(decode(message), "unprotected"))}
                    await caller.send(message)

                incoming.shows_disconnect.set()
                await self.app(scope, incoming.receive, send_marked)
            elif decision:
                await self._execute(decision, scope, incoming, caller)

    async def _execute(self, attempt: Attempt, scope: Scope, incoming: Incoming, caller: Caller) -> None:
        outgoing = Outgoing(attempt, scope, caller, incoming, self.app)
        with bound(EXECUTION, attempt.execution), bound(STEP, None):
            try:
                if offered := scope.get("extensions"):
                    scope["extensions"] = {name: offered[name] for name in offered if name not in _HIDDEN_EXTENSIONS}
                await self.app(scope, incoming.receive, outgoing.send)
            except BaseException as error:
                await outgoing.close(error)
                if error is not attempt.not_now:
                    raise
            else:
                await outgoing.close(None)

    async def _observe(self, admitted: Admitted, scope: Scope, receive: Receive, send: Send) -> None:
        shadow = Shadow(admitted)

        async def send_observed(message: Message) -> None:
            if message["type"] == START:
                shadow.finish(message["status"], decode(message))
            await send(message)

        try:
            await self.app(scope, _watched(scope, admitted.head, receive, shadow.receive), send_observed)
        finally:
            shadow.finish(None)


def _user_id(scope: Scope) -> str | None:
    """Authentication middleware leaves a user of Starlette in the scope, or the claims that it has verified."""
    user = scope.get("user")
    return None if user is None else identities.of_user(user, "identity") or identities.of_claims(user)


def _is_built_by_starlette() -> bool:
    """Starlette builds its middleware in its first call, which is that of the lifespan.

    Servers take an exception there for an application without a lifespan, start, and answer every request with 500.
    """
    return any(frame.f_code.co_name == "build_middleware_stack" for frame, _ in traceback.walk_stack(None))


async def _fail_start(error: Exception, scope: Scope, receive: Receive, send: Send) -> NoReturn:
    if scope["type"] == "lifespan":
        await receive()
        await send({"type": "lifespan.startup.failed", "message": f"the idempotency middleware is not valid: {error}"})
    raise error.with_traceback(None)


def _watched(scope: Scope, head: Head, receive: Receive, on_data: Callable[[bytes, bool], object]) -> Receive:
    """Shows `on_data` each chunk that the application reads, and whether it is the last one."""
    if is_bodiless(head.headers, is_http1=scope.get("http_version", "1.1").startswith("1")):
        on_data(b"", True)

    async def receive_watched() -> Message:
        message = await receive()
        if message["type"] == "http.request":
            on_data(message.get("body", b""), not message.get("more_body"))
        return message

    return receive_watched


def _head(scope: Scope) -> Head:
    raw, query = scope.get("raw_path"), scope.get("query_string")
    path = escape_target(raw.partition(b"?")[0]) if raw else escape_path(scope["path"].encode())
    return Head(scope["method"], f"{path}?{escape_target(query)}" if query else path, decode(scope))
