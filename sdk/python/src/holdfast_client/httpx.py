"""Transports for httpx that make calls of other services safe to retry."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from functools import partial

import httpx

from ._core.retry import RetryPolicy
from ._http.outgoing import Operation, Outgoing
from ._io.clock import now

__all__ = ["AsyncIdempotentTransport", "IdempotentTransport"]

_TEMPORARY = (httpx.TimeoutException, httpx.NetworkError, httpx.RemoteProtocolError)
_UNSENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)


class IdempotentTransport(httpx.BaseTransport):
    """Gives each operation one idempotency key, and retries with it. A body that is a stream is sent only once.

    Args:
        transport: What sends the requests, with its TLS, proxy and pool settings.
        retry: Attempts, backoff, and the retry budget of each host.
        methods: The methods that get a key. Others are retried only if they have one.
        max_retry_after: A response that requests a longer pause, in seconds, is returned instead.
    """

    def __init__(
        self,
        transport: httpx.BaseTransport | None = None,
        *,
        retry: RetryPolicy | None = None,
        methods: Collection[str] = ("POST", "PATCH"),
        max_retry_after: float = 60.0,
    ) -> None:
        self._transport = transport or httpx.HTTPTransport()
        self._outgoing = Outgoing(retry, methods, max_retry_after, now)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        operation = _begin(self._outgoing, request)
        if operation is None:
            return self._transport.handle_request(request)
        with operation.watch(partial(_describe, request)):
            while True:
                try:
                    response = self._transport.handle_request(request)
                    pause = operation.after_response(response.status_code, response.headers, time.time())
                    if pause is None:
                        return response
                    response.close()
                except _TEMPORARY as error:
                    pause = operation.after_error(error, is_unsent=isinstance(error, _UNSENT))
                time.sleep(pause)

    def close(self) -> None:
        self._transport.close()


class AsyncIdempotentTransport(httpx.AsyncBaseTransport):
    """`IdempotentTransport` for `httpx.AsyncClient`."""

    def __init__(
        self,
        transport: httpx.AsyncBaseTransport | None = None,
        *,
        retry: RetryPolicy | None = None,
        methods: Collection[str] = ("POST", "PATCH"),
        max_retry_after: float = 60.0,
    ) -> None:
        self._transport = transport or httpx.AsyncHTTPTransport()
        self._outgoing = Outgoing(retry, methods, max_retry_after, now)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        operation = _begin(self._outgoing, request)
        if operation is None:
            return await self._transport.handle_async_request(request)
        with operation.watch(partial(_describe, request)):
            while True:
                try:
                    response = await self._transport.handle_async_request(request)
                    pause = operation.after_response(response.status_code, response.headers, time.time())
                    if pause is None:
                        return response
                    await response.aclose()
                except _TEMPORARY as error:
                    pause = operation.after_error(error, is_unsent=isinstance(error, _UNSENT))
                await asyncio.sleep(pause)

    async def aclose(self) -> None:
        await self._transport.aclose()


def _begin(outgoing: Outgoing, request: httpx.Request) -> Operation | None:
    """The key stays in the request, so that redirects and the caller's own resends have it too."""
    url = request.url
    path = url.raw_path.partition(b"?")[0].decode("ascii")
    operation = outgoing.begin(request.method, f"{url.scheme}://{url.netloc.decode('ascii')}", path, request.headers)
    return operation if isinstance(request.stream, httpx.ByteStream) else None


def _describe(request: httpx.Request) -> tuple[str, str, bytes]:
    # The request of a redirect has no `content` until it is read.
    return request.method, str(request.url), request.read()
