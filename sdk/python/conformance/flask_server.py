"""The routes of the suite in Flask: one application for each mount."""

import functools
import gzip
from collections.abc import Iterable
from typing import Any

import flask
import scripted
from scripted import Json
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.wrappers import Request, Response
from wsgi_service import Service

from holdfast_client.flask import protect, to_response


def compressed(request: Request, response: Response) -> Response:
    """Flask has no compression of its own."""
    if "gzip" in request.headers.get("accept-encoding", "") and "content-encoding" not in response.headers:
        response.set_data(gzip.compress(response.get_data()))
        response.headers["content-encoding"] = "gzip"
        response.vary.add("Accept-Encoding")
    return response


def bare() -> tuple[Json, int]:
    flask.request.get_data()
    status = int(flask.request.headers.get("conformance-status") or 201)
    return scripted.bare_result(flask.request.headers.get("conformance-padding")), status


def mounted(service: Service, mount: Json) -> flask.Flask:
    def handle(path: str) -> flask.Response:
        # Under gunicorn, Flask returns a body that was cut short without an error.
        if len(flask.request.get_data()) < (flask.request.content_length or 0):
            flask.abort(400)
        script, body = service.execute(flask.request.environ, flask.request.get_data())
        response = flask.Response(body, script["status"], [tuple(line) for line in script["headers"]])
        if not any(name.lower() == "content-type" for name, _ in script["headers"]):
            del response.headers["content-type"]
        return response

    app = flask.Flask(__name__)
    app.post("/bare")(bare)
    app.post("/saga")(lambda: to_response(service.saga.run(flask.request.get_json(force=True))))
    app.route("/<path:path>", methods=scripted.METHODS)(handle)
    if mount.get("compress") == "inside":
        app.after_request(functools.partial(compressed, flask.request))
    options = scripted.options(mount, lambda environ, name: Request(environ).headers.get(name))
    inner = protect(app, service.client, tenant=service.tenant, endpoint=mount.get("endpoint"), **options)

    def outer(environ: Json, start_response: Any) -> Iterable[bytes]:
        if mount.get("body_parser"):
            Request(environ).get_data()
        if mount.get("compress") != "outside":
            return inner(environ, start_response)
        response = compressed(Request(environ), Response.from_app(inner, environ, buffered=True))
        return response(environ, start_response)

    app.wsgi_app = outer
    return app


def serve(target: str, config: Json) -> None:
    def job(**_route: str) -> Json:
        return service.job(flask.request.environ, flask.request.get_data())

    service, app = Service(config), flask.Flask(target)
    app.get("/ready", endpoint="ready")(lambda: "")
    app.post("/bare")(bare)
    app.post("/recover")(lambda: service.recover(service.tenant(flask.request.environ)))
    app.post("/<any(run, consume):kind>/<policy>")(job)
    mounts = {f"/{name}": mounted(service, mount) for name, mount in config["mounts"].items()}
    service.serve(DispatcherMiddleware(app, dict(mounts)))
