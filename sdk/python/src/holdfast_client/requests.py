"""An adapter for requests that makes calls of other services safe to retry."""

import time
from collections.abc import Collection
from functools import partial
from typing import Any, cast
from urllib.parse import urlsplit

import requests
from requests.adapters import BaseAdapter, HTTPAdapter
from requests.exceptions import ChunkedEncodingError
from urllib3.exceptions import ConnectTimeoutError, NewConnectionError

from ._core.retry import RetryPolicy
from ._http.outgoing import Outgoing
from ._http.unanswered import Sent
from ._io.clock import now

__all__ = ["IdempotentAdapter"]


class IdempotentAdapter(BaseAdapter):
    """Gives each operation one idempotency key, and retries with it. A body that is a stream is sent only once.

    `adapter` sends the requests. The other arguments are those of `holdfast_client.httpx.IdempotentTransport`.
    """

    def __init__(
        self,
        adapter: BaseAdapter | None = None,
        *,
        retry: RetryPolicy | None = None,
        methods: Collection[str] = ("POST", "PATCH"),
        max_retry_after: float = 60.0,
    ) -> None:
        super().__init__()
        self._adapter = adapter or HTTPAdapter()
        self._outgoing = Outgoing(retry, methods, max_retry_after, now)

    def send(self, request: requests.PreparedRequest, *args: Any, **kwargs: Any) -> requests.Response:
        url = urlsplit(request.url or "")
        origin = f"{url.scheme}://{url.netloc.rpartition('@')[2]}"
        describe = partial(_describe, request) if isinstance(request.body, bytes | str | None) else None
        operation = self._outgoing.begin(request.method or "", origin, url.path, cast(Any, request.headers), describe)
        is_stream = kwargs.get("stream", args[0] if args else False)
        with operation.watch():
            while True:
                try:
                    response = self._adapter.send(request, *args, **kwargs)
                    pause = operation.after_response(response.status_code, response.headers, time.time())
                    if pause is None:
                        if operation.may_resend and not is_stream:
                            # The session would read it later, and its caller take a failure for that of the call.
                            _ = response.content
                        return response
                    response.close()
                except (requests.ConnectionError, requests.Timeout, ChunkedEncodingError) as error:
                    pause = operation.after_error(error, is_unsent=_is_unsent(error))
                time.sleep(pause)

    def close(self) -> None:
        self._adapter.close()


def _describe(request: requests.PreparedRequest) -> Sent:
    body = request.body if isinstance(request.body, bytes | str) else b""
    headers = [(name.lower(), str(value)) for name, value in request.headers.items()]
    return Sent(
        request.method or "",
        request.url or "",
        headers,
        body.encode(errors="replace") if isinstance(body, str) else body,
    )


def _is_unsent(error: requests.RequestException) -> bool:
    # A refused connection and a broken one are both a `ConnectionError`. Only the error of urllib3 differs.
    reason = getattr(error.args[0], "reason", None) if error.args else None
    return isinstance(error, requests.ConnectTimeout) or isinstance(reason, NewConnectionError | ConnectTimeoutError)
