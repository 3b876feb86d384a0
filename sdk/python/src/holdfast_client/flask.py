"""The WSGI middleware for Flask."""

from collections.abc import Callable
from typing import Any, Unpack
from wsgiref.types import WSGIEnvironment

import flask

from ._http.options import Options
from .client import Client
from .model import Envelope
from .wsgi import ON_CAUSE, IdempotencyMiddleware, report_exception

__all__ = ["protect", "to_response"]


def protect(
    app: flask.Flask,
    client: Client,
    *,
    tenant: str | Callable[[WSGIEnvironment], str | None] | None = None,
    endpoint: str | Callable[[WSGIEnvironment], str | None] | None = None,
    **options: Unpack[Options],
) -> IdempotencyMiddleware:
    """Wraps `app.wsgi_app` in `wsgi.IdempotencyMiddleware`, and reports the exceptions of views to it.

    Replays do not reach Flask, so `before_request` does not authenticate them: do that in `scope` or `tenant`.
    """
    middleware = IdempotencyMiddleware(app.wsgi_app, client, tenant=tenant, endpoint=endpoint, **options)
    app.wsgi_app = middleware
    flask.got_request_exception.connect(_on_exception, app)
    handle = app.handle_user_exception

    # Flask has no signal for an exception that an error handler answers, perhaps with the status of a provider.
    def handle_user_exception(e: Exception) -> Any:
        if on_cause := flask.request.environ.get(ON_CAUSE):
            on_cause(e)
        return handle(e)

    app.handle_user_exception = handle_user_exception
    return middleware


def to_response(envelope: Envelope) -> flask.Response:
    """Converts the response of a saga."""
    return flask.Response(envelope.body, envelope.status, list(envelope.headers))


def _on_exception(_app: flask.Flask, **_: object) -> None:
    report_exception(flask.request.environ)
