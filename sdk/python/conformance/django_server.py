"""The routes of the suite in Django, with ATOMIC_REQUESTS. One entry of MIDDLEWARE selects the chain of a mount."""

import json
from collections.abc import Callable
from typing import Any

import scripted
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.middleware.gzip import GZipMiddleware
from django.urls import re_path
from scripted import Json
from wsgi_service import Service

from holdfast_client.django import IdempotencyMiddleware, to_response

Handler = Callable[[HttpRequest], HttpResponseBase]

urlpatterns: list[Any] = []


class Mounts:
    def __init__(self, get_response: Handler) -> None:
        self._service: Service = settings.SERVICE
        self._get_response = get_response
        self._chains = {name: self._chain(mount) for name, mount in self._service.config["mounts"].items()}

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        name = request.path.split("/")[1]
        if request.headers.get("transfer-encoding") == "chunked":
            # Under WSGI, Django treats a body without a length as empty, with or without the middleware.
            vars(request)["_stream"] = request.META["wsgi.input"]
        if self._service.config["mounts"].get(name, {}).get("body_parser"):
            request.read()
        return self._chains.get(name, self._get_response)(request)

    def _chain(self, mount: Json) -> Handler:
        def tenant(request: HttpRequest) -> str | None:
            return self._service.tenant(request.META)

        gzip: Any = GZipMiddleware
        inner = gzip(self._get_response) if mount.get("compress") == "inside" else self._get_response
        options = {"client": self._service.client, "tenant": tenant, "endpoint": mount.get("endpoint")}
        given = scripted.options(mount, lambda request, name: request.headers.get(name))
        protection = IdempotencyMiddleware(inner, {**options, **given})
        return gzip(protection) if mount.get("compress") == "outside" else protection


def serve(target: str, config: Json) -> None:
    service = Service(config)

    def ready(request: HttpRequest) -> HttpResponseBase:
        return HttpResponse()

    def bare(request: HttpRequest) -> HttpResponseBase:
        request.read()
        status = int(request.headers.get("conformance-status") or 201)
        return JsonResponse(scripted.bare_result(request.headers.get("conformance-padding")), status=status)

    def saga(request: HttpRequest) -> HttpResponseBase:
        return to_response(service.saga.run(json.loads(request.body)))

    def recover(request: HttpRequest) -> HttpResponseBase:
        return JsonResponse(service.recover(service.tenant(request.META)))

    def handle(request: HttpRequest) -> HttpResponseBase:
        # Django returns a body that was cut short without an error.
        if len(request.body) < int(request.headers.get("content-length") or 0):
            return HttpResponse(status=400)
        script, body = service.execute(request.META, request.body)
        response = HttpResponse(body) if isinstance(body, bytes) else StreamingHttpResponse(body)
        response.status_code = script["status"]
        del response["content-type"]
        for name, value in script["headers"]:
            if name == "set-cookie":
                response.cookies.load(value)
                continue
            response[name] = f"{response[name]}, {value}" if response.has_header(name) else value
        return response

    settings.configure(
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        MIDDLEWARE=[f"{__name__}.Mounts"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "ATOMIC_REQUESTS": True}},
        DATA_UPLOAD_MAX_MEMORY_SIZE=None,
        SERVICE=service,
    )
    routes = {"^ready$": ready, "^(?:[^/]+/)?bare$": bare, "^recover$": recover, "^[^/]+/saga$": saga, "": handle}
    urlpatterns.extend(re_path(pattern, view) for pattern, view in routes.items())
    service.serve(get_wsgi_application())
