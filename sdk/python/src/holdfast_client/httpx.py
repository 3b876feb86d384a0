"""Transports for httpx that make calls of other services safe to retry."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Collection, Generator, Iterator
from functools import partial
from typing import Any

import httpx

from ._core.retry import RetryPolicy
from ._http.outgoing import Operation, Outgoing
from ._http.unanswered import Sent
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
        with operation.watch():
            while True:
                try:
                    response = self._transport.handle_request(request)
                    pause = operation.after_response(response.status_code, response.headers, time.time())
                    if pause is None:
                        response.stream = _Body(response.stream, operation)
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
        with operation.watch():
            while True:
                try:
                    response = await self._transport.handle_async_request(request)
                    pause = operation.after_response(response.status_code, response.headers, time.time())
                    if pause is None:
                        response.stream = _Body(response.stream, operation)
                        return response
                    await response.aclose()
                except _TEMPORARY as error:
                    pause = operation.after_error(error, is_unsent=isinstance(error, _UNSENT))
                await asyncio.sleep(pause)

    async def aclose(self) -> None:
        await self._transport.aclose()


class _Body(httpx.SyncByteStream, httpx.AsyncByteStream):
    """The client reads a body after the transport has returned, and its caller takes a failure for that of the call."""

    def __init__(self, stream: Any, operation: Operation) -> None:
        self._stream = stream
        self._operation = operation

    def __iter__(self) -> Iterator[bytes]:
        with self._watch():
            yield from self._stream

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with self._watch():
            async for chunk in self._stream:
                yield chunk

    def close(self) -> None:
        self._stream.close()

    async def aclose(self) -> None:
        await self._stream.aclose()

    @contextlib.contextmanager
    def _watch(self) -> Generator[None]:
        try:
            yield
        except Exception, asyncio.CancelledError:
            self._operation.fail()
            raise


def _begin(outgoing: Outgoing, request: httpx.Request) -> Operation:
    """The key stays in the request, so that redirects and the caller's own resends have it too."""
    url = request.url
    path = url.raw_path.partition(b"?")[0].decode("ascii")
    describe = partial(_describe, request) if isinstance(request.stream, httpx.ByteStream) else None
    origin = f"{url.scheme}://{url.netloc.decode('ascii')}"
    return outgoing.begin(request.method, origin, path, request.headers, describe)


def _describe(request: httpx.Request) -> Sent:
    # The request of a redirect has no `content` until it is read.
    return Sent(request.method, str(request.url), request.headers.multi_items(), request.read())
