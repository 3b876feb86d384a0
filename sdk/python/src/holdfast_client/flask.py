"""The WSGI middleware for Flask."""

import functools
import importlib
import io
from collections.abc import Callable
from typing import Any, Unpack
from wsgiref.types import WSGIEnvironment

import flask

from ._core.runtime import log
from ._http import identities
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

    Replays do not reach Flask, so `before_request` does not authenticate them: do that in `caller` or `scope`.
    """
    options["caller"] = options.get("caller") or functools.partial(_user_id, app)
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


def _user_id(app: flask.Flask, environ: WSGIEnvironment) -> str | None:
    """Flask-Login loads its user only within a request context, and a replay gets none from Flask."""
    if not hasattr(app, "login_manager"):
        return None
    # A loader that reads the form must not consume the body.
    without_body = {**environ, "wsgi.input": io.BytesIO(), "CONTENT_LENGTH": "0"}
    try:
        with app.app_context(), app.request_context(without_body):
            user = importlib.import_module("flask_login").current_user
            return identities.of_value(user.get_id()) if user.is_authenticated is True else None
    except Exception as error:
        # The loader may need what `before_request` prepares. The store then compares the credentials of the request.
        _warn_of_loader(type(error).__name__)
        return None


@functools.cache
def _warn_of_loader(exception: str) -> None:
    log.warning(
        "the user of Flask-Login cannot be loaded before the request reaches Flask, so a retry with a renewed session "
        "is refused: pass caller=, with a function that returns the user's id: exception=%s",
        exception,
    )


def _on_exception(_app: flask.Flask, **_: object) -> None:
    report_exception(flask.request.environ)
