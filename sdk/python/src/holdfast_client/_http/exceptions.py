"""What an exception says about a response: a framework's own answer, or the status that another service has sent."""

import contextlib
from typing import Any

from ..model import Envelope
from . import problems

_WERKZEUG, _STARLETTE = "werkzeug.exceptions", "starlette.exceptions"
# An attribute that only the error of a received response has, and the one with its status: those of Stripe, aiohttp,
# urllib and Twilio.
_RECEIVED = (
    ("http_body", "http_status"),
    ("request_info", "status"),
    ("hdrs", "code"),
    ("uri", "status"),
)
# Causes can form a circle.
_MAX_CAUSES = 8


def is_answer(error: BaseException | None) -> bool:
    """Whether an exception is a framework's way to answer a request."""
    return _framework(error) is not None


def answer_of(error: Any, pages: str) -> Envelope | None:
    """Returns the response for an `HTTPException` of Werkzeug or Starlette; `None` for any other exception."""
    framework = _framework(error)
    with contextlib.suppress(Exception):
        if framework == _WERKZEUG:
            response = error.get_response()
            return Envelope(response.status_code, response.get_data(), response.headers.to_wsgi_list())
        if framework == _STARLETTE:
            # A handler outside the middleware writes the body.
            headers: dict[str, str] = error.headers or {}
            return problems.handler_failed(int(error.status_code), [*headers.items()]).response(None, pages=pages)
    return None


def received_statuses(error: BaseException | None) -> set[int]:
    """Returns the statuses of the responses that have caused an exception, or one of its causes."""
    statuses: set[int] = set()
    for _ in range(_MAX_CAUSES):
        if error is None:
            break
        # Reading an attribute of a foreign class can raise anything.
        with contextlib.suppress(Exception):
            if isinstance(status := None if is_answer(error) else _received_status(error), int):
                statuses.add(status)
        error = error.__cause__ or error.__context__
    return statuses


def _received_status(error: Any) -> object:
    response: Any = getattr(error, "response", None)
    # Unlike a response of httpx or requests, one that the application has made has no URL.
    if hasattr(response, "url"):
        return getattr(response, "status_code", None) or getattr(response, "status", None)
    if hasattr(error, "operation_name"):
        # An error of botocore.
        return response["ResponseMetadata"]["HTTPStatusCode"]
    found = (getattr(error, status, None) for mark, status in _RECEIVED if hasattr(error, mark))
    return next(filter(None, found), None)


def _framework(error: BaseException | None) -> str | None:
    for kind in type(error).__mro__:
        if kind.__name__ == "HTTPException" and kind.__module__ in (_WERKZEUG, _STARLETTE):
            return kind.__module__
    return None
