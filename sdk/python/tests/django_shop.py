"""A shop with sessions, guests and forms: `django_shop.py PORT STORE PLACE`, in an empty folder.

The place of the middleware is `first`, with the settings of the guide; `last`; or `none`, behind a gateway.
"""

import re
import sys
import uuid
from pathlib import Path
from typing import Any
from wsgiref.simple_server import make_server

import support
from django.conf import settings
from django.contrib import auth, messages
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, HttpResponseRedirect
from django.middleware.csrf import get_token
from django.urls import path

from holdfast_client import Client, FormKey

orders: list[str] = []


def home(request: Any) -> HttpResponse:
    notes = [str(note) for note in messages.get_messages(request)]
    return HttpResponse(f"""<p>{request.user}: {request.session.get("basket", [])} {notes} {orders}</p>
        <form method="post"><input type="hidden" name="idempotency_key" value="{uuid.uuid4()}">
        <input type="hidden" name="csrfmiddlewaretoken" value="{get_token(request)}"></form>""")


def add(request: Any) -> HttpResponse:
    request.session["basket"] = [*request.session.get("basket", []), request.POST["product"]]
    return HttpResponseRedirect("/")


def checkout(request: Any) -> HttpResponse:
    orders.append(f"{'+'.join(request.session.pop('basket'))} for {request.user}")
    messages.success(request, "Thank you")
    return HttpResponse(f"<p>Order {len(orders)}</p>")


def register(request: Any) -> HttpResponse:
    users: Any = auth.get_user_model()
    auth.login(request, users.objects.create_user(request.POST["name"], password=request.POST["password"]))
    return HttpResponseRedirect("/")


def login(request: Any) -> HttpResponse:
    auth.login(request, auth.authenticate(username=request.POST["name"], password=request.POST["password"]))
    return HttpResponseRedirect("/")


def logout(request: Any) -> HttpResponse:
    auth.logout(request)
    return HttpResponseRedirect("/")


def upload(request: Any) -> HttpResponse:
    return HttpResponse(str(request.FILES["photo"].size))


urlpatterns: list[Any] = [path("", home)]
urlpatterns += [path(view.__name__, view) for view in (add, checkout, register, login, logout, upload)]


def main(port: str, store: str, place: str) -> None:
    names: dict[str, Any] = {
        "MIDDLEWARE": [
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.middleware.csrf.CsrfViewMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            "django.contrib.messages.middleware.MessageMiddleware",
            "django.middleware.clickjacking.XFrameOptionsMiddleware",
            *([] if place == "none" else ["holdfast_client.django.IdempotencyMiddleware"]),
        ],
        "HOLDFAST": {"client": Client(store), "key": FormKey("idempotency_key")},
    }
    if place == "first":
        guide = (support.GUIDES / "django.md").read_text().partition("## Sessions, guests and forms")[2]
        visitors, further_settings = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[:2]
        Path("shop").mkdir()
        Path("shop/visitors.py").write_text(visitors)
        sys.path.insert(0, ".")
        exec(further_settings, names)
    settings.configure(
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        SECRET_KEY="test",
        INSTALLED_APPS=[f"django.contrib.{name}" for name in ("auth", "contenttypes", "sessions", "messages")],
        PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "ATOMIC_REQUESTS": True}},
        MIDDLEWARE=names["MIDDLEWARE"],
        HOLDFAST=names["HOLDFAST"],
    )
    app: Any = get_wsgi_application()
    call_command("migrate", verbosity=0)
    with make_server("127.0.0.1", int(port), app) as server:
        sys.stderr.write("ready\n")
        server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
