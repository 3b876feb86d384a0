"""A caller whom the service or its framework names gets the replay with renewed credentials. Nobody else does."""

import asyncio
import importlib
import json
import uuid
from typing import Any

import flask
import pytest
import support
from adapters import ADAPTERS, Script, Service, serve_asgi
from starlette.applications import Starlette
from starlette.authentication import AuthCredentials, AuthenticationBackend, BaseUser, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.responses import Response

from holdfast_client import AsyncClient, Client, Rules
from holdfast_client._http import identities
from holdfast_client.asgi import IdempotencyMiddleware
from holdfast_client.flask import protect

pytestmark = pytest.mark.usefixtures("database")

KEY = {"idempotency-key": "k"}
# A token begins with the name of its user.
TOKENS = [{"authorization": "ada.1"}, {"authorization": "ada.2"}, {"authorization": "bob.1"}, dict[str, str]()]
REFUSED = ["executed", "other-caller", "other-caller", "other-caller"]
RENEWED = ["executed", "replayed", "other-caller", "other-caller"]


class Nameless(BaseUser):
    @property
    def is_authenticated(self) -> bool:
        return True

    @property
    def display_name(self) -> str:
        return "A. Smith"


def user_of(request: Any) -> str:
    """Takes the request of any adapter."""
    fields: Any = getattr(request, "META", request)
    token = fields.get("HTTP_AUTHORIZATION") or dict(fields.get("headers", ())).get(b"authorization", b"").decode()
    return token.partition(".")[0]


def verdict(response: Any) -> str:
    return response.headers.get("idempotency-status") or response.json["code"]


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_the_option_names_the_caller_and_changes_no_key(adapter: str, store: str, client: Client) -> None:
    shop = Service(adapter, store, client, caller=user_of, rules=Rules(headers=["*", "set-cookie"]))
    answers = [shop.post(Script(headers=(("set-cookie", "cart=7"),)), headers=token) for token in TOKENS]
    assert (shop.verdicts, support.state_of(client, "k")) == (RENEWED, "completed")
    assert [answer.header("set-cookie") for answer in answers] == ["cart=7", "cart=7", None, None]


def test_cookies_that_were_stored_before_the_caller_had_a_name_are_replayed(store: str, client: Client) -> None:
    script, rules = Script(headers=(("set-cookie", "cart=7"),)), Rules(headers=["*", "set-cookie"])
    Service("wsgi", store, client, rules=rules).post(script, headers=TOKENS[0])
    replay = Service("wsgi", store, client, rules=rules, caller=user_of).post(script, headers=TOKENS[0])
    assert (replay.header("idempotency-status"), replay.header("set-cookie")) == ("replayed", "cart=7")


def test_an_object_is_no_id(store: str, client: Client) -> None:
    shop = Service("wsgi", store, client, caller=dict)
    assert "caller returned dict" in (shop.post(Script()).error or "")
    assert shop.executions == []
    values = [7, "ada", uuid.UUID(int=0), "", None, True, object()]
    assert [*map(identities.of_value, values)] == ["7", "ada", str(uuid.UUID(int=0)), None, None, None, None]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [("user", RENEWED), ("claims", RENEWED), ("two accounts", REFUSED), ("nameless", REFUSED), ("text", REFUSED)],
)
def test_the_user_of_starlette(store: str, client: Client, kind: str, expected: list[str]) -> None:
    class Backend(AuthenticationBackend):
        async def authenticate(self, conn: Any) -> Any:
            name, _, number = conn.headers.get("authorization", "").partition(".")
            users = {
                "user": SimpleUser(name),
                "claims": {"sub": name, "jti": number},
                "two accounts": {"sub": name, "org_id": number},
                "nameless": Nameless(),
                "text": "guest",
            }
            return (AuthCredentials(), users[kind]) if name else None

    def charge(_request: object) -> Response:
        return Response(b"paid")

    app = Starlette()
    app.add_route("/", charge, ["POST"])
    app.add_middleware(IdempotencyMiddleware, AsyncClient(store, tenant=client.tenant), report_traffic=False)
    app.add_middleware(AuthenticationMiddleware, Backend())
    answers = [asyncio.run(serve_asgi(app, "/", KEY | token, b"")) for token in TOKENS]
    assert [each.header("idempotency-status") or json.loads(each.body)["code"] for each in answers] == expected


def with_flask_login(client: Client, *, needs_before_request: bool = False) -> flask.Flask:
    flask_login = importlib.import_module("flask_login")

    def load(name: str) -> Any:
        assert flask.g.get("database") or not needs_before_request
        user = flask_login.UserMixin()
        user.id = name
        return user if name else None

    def load_from_request(request: flask.Request) -> Any:
        return load(request.form.get("user") or user_of(request.environ))

    def log_in(name: str) -> str:
        flask.session["visit"] = support.new_name()
        return str(flask_login.login_user(load(name)))

    app = flask.Flask(__name__)
    app.secret_key = "test"
    protect(app, client, report_traffic=False)
    manager = flask_login.LoginManager(app)
    manager.user_loader(load)
    manager.request_loader(load_from_request)
    app.before_request(lambda: setattr(flask.g, "database", True))
    app.get("/login/<name>")(log_in)
    app.post("/")(lambda: f"{flask.request.form['cents']} by {flask_login.current_user.get_id()}")
    return app


def test_the_user_of_flask_login(client: Client) -> None:
    app, responses = with_flask_login(client), list[Any]()
    for name in ("ada", "ada", "bob", None):
        browser = app.test_client()
        if name:
            browser.get(f"/login/{name}")
        responses.append(browser.post("/", headers=KEY, data={"cents": 5}))
    assert ([*map(verdict, responses)], responses[1].text) == (RENEWED, "5 by ada")


@pytest.mark.parametrize("needs_before_request", [False, True])
def test_a_loader_of_flask_login_that_fails_names_nobody(
    client: Client, needs_before_request: bool, caplog: pytest.LogCaptureFixture
) -> None:
    browser = with_flask_login(client, needs_before_request=needs_before_request).test_client()
    responses = [browser.post("/", headers=KEY | token, data={"cents": 5}) for token in TOKENS]
    assert ([*map(verdict, responses)], responses[0].text) == (REFUSED if needs_before_request else RENEWED, "5 by ada")
    assert caplog.text.count("pass caller=") == needs_before_request
