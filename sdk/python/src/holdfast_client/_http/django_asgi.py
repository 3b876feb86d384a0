"""Keeps a view running when Django cancels its request, which it does under ASGI if the caller hangs up.

Otherwise the view would have its effect, nothing would be stored, and the retry would run it again.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.http import HttpRequest, StreamingHttpResponse
from django.http.response import HttpResponseBase


class ShieldedView:
    """The inner middleware and the view, for one request."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response
        self._was_cancelled = False

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        # asgiref passes a cancellation to the coroutine that the middleware's thread waits for. If that one returns
        # all the same, the request goes on, and keeps its body and its database connection.
        return async_to_sync(self._run)(request)

    def cancel_stream(self, response: HttpResponseBase) -> None:
        """Raises the cancellation that was held back, if the response is a stream: nothing else would end that."""
        if self._was_cancelled and isinstance(response, StreamingHttpResponse):
            response.close()
            raise asyncio.CancelledError

    async def _run(self, request: HttpRequest) -> HttpResponseBase:
        async def respond() -> tuple[HttpResponseBase, dict[contextvars.ContextVar[Any], Any]]:
            return await sync_to_async(lambda: self._get_response(request))(), dict(contextvars.copy_context())

        task = asyncio.create_task(respond())
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                self._was_cancelled = True
        response, variables = task.result()
        # Outer middleware sees what the view has set, such as the language, as if both ran in one task.
        for variable, value in variables.items():
            variable.set(value)
        return response
