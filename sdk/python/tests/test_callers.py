"""Whom a key belongs to, and which receiver runs an event, beyond what the conformance suite sees."""

import hmac
import json
from typing import Any

import flask
import pytest
from adapters import ADAPTERS, Script, Service
from support import Received, Response, forward, granted, new_name, server

import holdfast_client as hf
from holdfast_client import Client, Digest, Envelope, Rules, Webhook
from holdfast_client.flask import protect
from holdfast_client.keys import scoped_key

pytestmark = pytest.mark.usefixtures("database")

ADA, BOB = {"x-shop-token": "ada-secret"}, {"x-shop-token": "bob-secret"}
GITHUB = Webhook("github", ["secret"])
DELIVERY = {
    "x-github-delivery": "7",
    "x-hub-signature-256": "sha256=" + hmac.digest(b"secret", b"{}", "sha256").hex(),
}


def service(client: Client, layers: int = 1, **options: Any) -> flask.Flask:
    app = flask.Flask(__name__)
    app.route("/", methods=["POST", "PUT", "DELETE"])(new_name)
    for _ in range(layers):
        protect(app, client, report_traffic=False, **options)
    return app


def result(app: flask.Flask, method: str = "POST", data: str = "{}", **headers: str) -> str | None:
    response = app.test_client().open("/", method=method, data=data, headers=headers)
    return response.json["code"] if response.json else response.headers.get("idempotency-status")


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_a_key_belongs_to_its_credentials(adapter: str, store: str, client: Client) -> None:
    shop = Service(adapter, store, client)
    statuses = [shop.post(Script(), headers=caller).status for caller in (ADA, BOB, {}, ADA)]
    assert (statuses, shop.verdicts) == ([201, 409, 409, 201], ["executed", "other-caller", "other-caller", "replayed"])


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("body", [b"no", b"x" * 300_000], ids=["short", "too large for the node"])
def test_a_refusal_is_final_for_its_credentials(adapter: str, body: bytes, store: str, client: Client) -> None:
    shop = Service(adapter, store, client, rules=Rules(max_response_bytes=2**20))
    assert shop.post(Script(401, chunks=(body,)), headers=ADA).header("idempotency-status") == "released"
    assert shop.post(Script(), headers=ADA).status == (401 if body == b"no" else 409)
    assert (shop.post(Script(), headers=BOB).status, len(shop.executions)) == (201, 2)


def test_no_secret_reaches_the_store(client: Client, store: str) -> None:
    sent: list[bytes] = []

    def note(received: Received) -> Response | None:
        sent.append(received.body)
        return forward(store, received)

    with server(note) as proxy, Client(proxy, tenant=client.tenant) as proxied:
        assert result(service(proxied), cookie="session=secret", **{"idempotency-key": "k"}, **ADA) == "executed"
    assert b"secret" not in b"".join(sent)


def test_the_log_names_what_differs_once_and_the_caller_learns_nothing(
    store: str, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Service("wsgi", store, client)
    answers = [shop.post(Script(), headers={"x-shelf": number}) for number in "123"]
    assert [b"x-shelf" in answer.body for answer in answers] == [False] * 3
    assert ["x-shelf" in line for line in caplog.messages] == [True]


def test_a_request_with_too_many_fields_is_refused(store: str, client: Client) -> None:
    shop = Service("wsgi", store, client)
    shop.post(Script(), headers={f"x-{number}": "1" for number in range(257)})
    assert (shop.verdicts, shop.executions) == (["request-not-comparable"], [])


def test_the_question_for_a_joint_digest_is_answered_once(store: str, client: Client) -> None:
    sent: list[Any] = []

    def ask(received: Received) -> Response | None:
        if received.method == "POST":
            sent.append(json.loads(received.body))
        question = {"outcome": "other_caller", "digest_fields": ["x-shop-token"]}
        is_asked = received.target == "/v1/reserve" and (len(sent) == 1 or sent[-1]["key"] == "always")
        return (200, {}, json.dumps(question).encode()) if is_asked else forward(store, received)

    with server(ask) as proxy, Client(proxy, tenant=client.tenant) as proxied:
        shop = Service("wsgi", proxy, proxied)
        assert [shop.post(Script(400), key, headers=ADA).status for key in ("k", "always")] == [400, 409]
    assert ["joint_digest" in call["sender"] for call in sent] == [False, True, True, False, True]
    assert sent[0]["nonce"] == sent[1]["nonce"]


def test_an_observed_request_of_another_caller_counts_as_a_mismatch(store: str, client: Client) -> None:
    shop = Service("wsgi", store, client, rules=Rules(stage="observe"))
    for caller in (ADA, BOB):
        assert shop.post(Script(), headers=caller).status == 201
        assert client.settle()
    assert shop.verdicts == ["executed", "key-reused"]


@pytest.mark.parametrize(
    ("options", "header", "is_protected"),
    [
        ({}, "idempotency-key", True),
        ({"key": hf.HeaderKey("x-order")}, "x-order", True),
        ({"key": hf.HeaderKey("x-order")}, "idempotency-key", False),
        ({"key": hf.FormKey("once")}, "idempotency-key", True),
        ({"key": hf.BodyKey("order", ["/id"])}, "idempotency-key", False),
        ({"webhook": hf.UnverifiedWebhook("shop", header="x-id")}, "x-id", True),
    ],
)
def test_any_write_with_a_key_is_protected(client: Client, options: Any, header: str, is_protected: bool) -> None:
    app = service(client, rules=Rules(stage="required"), **options)
    for method in ("PUT", "DELETE"):
        found = [result(app, method, '{"id": 7}', **{header: method}) for _ in range(2)]
        assert found == (["executed", "replayed"] if is_protected else [None, None])
        assert result(app, method, "no JSON") is None


@pytest.mark.parametrize("webhook", [GITHUB, {"/": GITHUB}.get])
def test_a_signed_webhook_without_a_name_does_not_start(client: Client, webhook: Any) -> None:
    with pytest.raises(ValueError, match="keeps its present name"):
        service(client, webhook=webhook)


def test_a_signed_webhook_does_not_fall_back_to_its_path(store: str, client: Client) -> None:
    def no_name(_environ: object) -> None:
        return None

    shop = Service("wsgi", store, client, webhook=GITHUB, endpoint=no_name)
    assert "no endpoint name" in (shop.post(Script(), body=b"{}", headers=DELIVERY).error or "")
    assert shop.executions == []


def test_each_receiver_runs_once_and_earlier_events_stay_known(client: Client) -> None:
    granted(client.reserve(scoped_key("POST /", "github:7"), Digest(bytes(32)), endpoint="POST /")).complete(
        Envelope(200)
    )
    apps = [service(client, 2, webhook=GITHUB, endpoint=name, rules=Rules(wait=0)) for name in ("POST /", "a", "b")]
    assert [result(app, **DELIVERY) for app in apps * 2] == ["replayed", "executed", "executed", *["replayed"] * 3]


@pytest.mark.parametrize(
    ("body", "expected"),
    [('{"items": []}', None), *((body, "key-missing") for body in ('{"items": [{}]}', '{"items": {}}', "{}", ""))],
)
def test_only_an_empty_list_of_events_passes(client: Client, body: str, expected: str | None) -> None:
    app = service(client, webhook=hf.UnverifiedWebhook("shop", members=["/items/0/id"]))
    assert result(app, data=body) == expected


def test_an_unverified_webhook_needs_a_receiver_and_one_place() -> None:
    wrong: list[dict[str, Any]] = [{}, {"header": "x id"}, {"members": []}, {"header": "x-id", "members": ["/id"]}]
    for options in (*wrong, {"receiver": "", "header": "x-id"}):
        with pytest.raises(ValueError, match=r"header|members"):
            hf.UnverifiedWebhook(**{"receiver": "shop", **options})
