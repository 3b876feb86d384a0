"""Keys from headers, bodies and webhooks, and scopes, in every middleware."""

import asyncio
import base64
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from datetime import UTC, datetime
from typing import Any

import pytest
import standardwebhooks
import stripe
import werkzeug.test
from adapters import ADAPTERS, Answer, Script, Service
from support import LIMIT, example

from holdfast_client import AsyncClient, BodyKey, Client, HeaderKey, Rules, Webhook, asgi, scoped_key, wsgi

pytestmark = pytest.mark.usefixtures("database")
each_adapter = pytest.mark.parametrize("adapter", ["flask", "django", "django-asgi", "fastapi"])

SECRET, OTHER = ("whsec_" + base64.b64encode(text * 8).decode() for text in (b"own", b"odd"))
ORDER, STRIPE = BodyKey("order", ["/id"]), Webhook("stripe", [SECRET])
NAMED: dict[str, Any] = {"endpoint": "POST /"}


def result(answer: Answer) -> str | None:
    """The code of a problem, or the status of the key."""
    assert answer.error is None
    is_problem = answer.header("content-type") == "application/problem+json"
    return json.loads(answer.body)["code"] if is_problem else answer.header("idempotency-status")


def signed(sender: str, event: str, secret: str = SECRET, note: str = "é") -> dict[str, Any]:
    text, now = json.dumps({"id": event, "note": note}, indent=2, ensure_ascii=False), datetime.now(UTC)
    if sender == "stripe":
        signer: Any = stripe.WebhookSignature
        headers = {"stripe-signature": signer.generate_signature_header(text, secret)}
    else:
        signature = standardwebhooks.Webhook(secret).sign(event, now, text)
        headers = {"webhook-id": event, "webhook-timestamp": str(int(now.timestamp())), "webhook-signature": signature}
    return {"headers": headers, "body": text.encode()}


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("sender", ["stripe", "standard"])
def test_an_event_runs_once(adapter: str, sender: Any, store: str, client: Client) -> None:
    service = Service(
        adapter, store, client, webhook=Webhook(sender, ["whsec_b2xk", SECRET]), rules=Rules(wait=0), **NAMED
    )
    key, delivery = scoped_key("POST /", f"{sender}:evt_1"), signed(sender, "evt_1")
    assert result(service.post(Script(), **signed(sender, "evt_1", OTHER))) == "signature-invalid"
    assert client.lookup(key) is None

    service.script = Script(gate=(gate := threading.Event()))
    with service.settings, ThreadPoolExecutor() as pool:
        both = as_completed([pool.submit(service.send, "/", **delivery) for _ in range(2)], LIMIT)
        assert result(next(both).result()) == "in-progress"
        gate.set()
        assert result(next(both).result()) == "executed"
    assert service.bodies == [delivery["body"]]

    again = service.post(Script(), **signed(sender, "evt_1", note="changed"))
    assert (result(again), again.header("idempotency-key")) == ("replayed", f"{sender}:evt_1")
    assert result(service.post(Script(), **signed(sender, "evt_1", OTHER))) == "signature-invalid"
    assert [execution and execution.key for execution in service.executions] == [key]
    other = Service(adapter, store, client, webhook=Webhook(sender, [SECRET]), endpoint="mail")
    assert result(other.post(Script(), **delivery)) == "executed"


@each_adapter
@pytest.mark.parametrize("stage", ["off", "observe"])
def test_signatures_are_verified_at_every_stage(adapter: str, stage: Any, store: str, client: Client) -> None:
    service, delivery = (
        Service(adapter, store, client, webhook=STRIPE, rules=Rules(stage=stage), **NAMED),
        signed("stripe", "e"),
    )
    assert result(service.post(Script(), **signed("stripe", "e", OTHER))) == "signature-invalid"
    assert result(service.post(Script(), **delivery)) is None
    assert service.bodies == [delivery["body"]]


def test_defaults_of_a_webhook(store: str, client: Client) -> None:
    service, large = (
        Service("wsgi", store, client, webhook=STRIPE, rules=Rules(repeatable=True), **NAMED),
        signed("stripe", "e", note="x" * 900_000),
    )
    statuses = [result(service.post(Script(status), **large)) for status in (400, 200, 200)]
    assert statuses == ["released", "executed", "replayed"]
    record = client.lookup(scoped_key("POST /", "stripe:e"))
    assert record
    assert round(((record.expires_at_unix_ms or 0) / 1000 - time.time()) / 86_400) == 31
    assert result(service.post(Script(), **signed("stripe", ""))) == "key-missing"
    assert result(service.post(Script(), **signed("stripe", "e", note="x" * 2**20))) == "signature-invalid"
    limited = Service("wsgi", store, client, webhook=STRIPE, rules=Rules(max_request_bytes=256 * 1024), **NAMED)
    assert result(limited.post(Script(), **large)) == "signature-invalid"


def test_a_method_that_is_not_protected_is_verified(store: str, client: Client) -> None:
    service = Service("wsgi", store, client, webhook=STRIPE, methods=["PUT"], **NAMED)
    assert result(service.post(Script())) == "signature-invalid"
    assert result(service.post(Script(), **signed("stripe", "e"))) is None


@each_adapter
def test_each_caller_has_its_own_keys(adapter: str, store: str, client: Client) -> None:
    callers = iter(["ada", "bob", "ada", "", None])

    def scope(_: object) -> str | None:
        return next(callers)

    service = Service(adapter, store, client, scope=scope)
    answers = [service.post(Script(chunks=(b"%d" % number,))) for number in range(5)]
    assert [(one.body, one.header("idempotency-key")) for one in answers[:3]] == [(b"0", "k"), (b"1", "k"), (b"0", "k")]
    assert [*map(result, answers[3:])] == ["tenant-missing"] * 2
    assert [one and one.key for one in service.executions] == [scoped_key("ada", "k"), scoped_key("bob", "k")]
    assert result(service.post(Script(), None)) is None
    assert result(service.post(Script(), scoped_key("ada", "k"))) == "key-invalid"


def test_the_example(store: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STRIPE_WEBHOOK_SECRET", SECRET)
    names, delivery = example("middleware.md", "shop.py", store), signed("stripe", "evt_1")
    post = names["app"].test_client().post
    with names["client"] as client:
        assert post("/hooks/%73tripe", data=delivery["body"]).json["code"] == "signature-invalid"
        post("/hooks/stripe", data=delivery["body"], headers=delivery["headers"]).close()
        post("/refunds", json={"order": {"id": 7}}, environ_base={"REMOTE_USER": "ada"}).close()
        assert client.lookup(scoped_key("shop-stripe stripe", "stripe:evt_1"))
        assert client.lookup(scoped_key("ada", "refund:7"))


def test_a_key_from_another_header(store: str, client: Client) -> None:
    service = Service("wsgi", store, client, key=HeaderKey("X-Order"), rules=Rules(stage="required", profile="oasis"))
    results = [result(service.post(Script(), headers={"x-order": line})) for line in ("7", "7", "7,8")]
    assert results == ["executed", "replayed", "key-invalid"]
    assert b"the header x-order" in service.post(Script()).body


@each_adapter
def test_a_key_from_the_body(adapter: str, store: str, client: Client) -> None:
    service = Service(adapter, store, client, key=ORDER)
    bodies = [
        b'{"id":7}',
        b"{}",
        b'{"id":7}',
        b'{"id":7,"a":1}',
        b'{"id":NaN}',
        b"[" * 99_999,
        b'{"id":7}' + b" " * 2**18,
    ]
    results = [result(service.post(Script(), body=body)) for body in bodies]
    assert results == ["executed", None, "replayed", "key-reused", *["key-invalid"] * 3]
    assert service.bodies == bodies[:2]


@each_adapter
@pytest.mark.parametrize("memory", [10, 2**20])
def test_observation_passes_the_whole_body(adapter: str, memory: int, store: str, client: Client) -> None:
    service = Service(adapter, store, client, key=ORDER, rules=Rules(stage="observe"), max_buffered_bytes=memory)
    body = bytes(range(251)) * 2_000
    assert result(service.post(Script(), body=body)) is None
    assert service.bodies == [body]


def test_observation_passes_a_body_that_is_late(store: str) -> None:
    messages, seen = asyncio.Queue[Any](), list[bytes]()
    messages.put_nowait({"type": "http.request", "body": b'{"id"', "more_body": True})

    async def app(_scope: Any, receive: Any, _send: Any) -> None:
        messages.put_nowait({"type": "http.request", "body": b":7}"})
        while (message := await receive()).get("more_body"):
            seen.append(message["body"])
        seen.append(message["body"])

    protected = asgi.IdempotencyMiddleware(
        app, AsyncClient(store), key=ORDER, rules=Rules(stage="observe"), request_limit=0.02, report_traffic=False
    )
    asyncio.run(protected({"type": "http", "method": "POST", "path": "/", "headers": []}, messages.get, messages.put))
    assert b"".join(seen) == b'{"id":7}'


def test_a_delivery_whose_body_was_consumed_is_refused(client: Client) -> None:
    delivery = signed("stripe", "e")
    environ = werkzeug.test.create_environ(method="POST", headers=delivery["headers"], data=delivery["body"])
    environ["wsgi.input"].read()
    protected = wsgi.IdempotencyMiddleware(
        lambda _environ, _start: pytest.fail("the application ran"), client, webhook=STRIPE, **NAMED
    )
    assert b"body-consumed" in b"".join(werkzeug.test.run_wsgi_app(protected, environ)[0])


@pytest.mark.parametrize(
    ("kind", "arguments", "message"),
    [
        (HeaderKey, ["x y"], "header name"),
        (BodyKey, ["", ["/id"]], "needs a name"),
        (BodyKey, ["a", "/id"], "1 to 8"),
        (BodyKey, ["a", ["/id"] * 9], "1 to 8"),
        (BodyKey, ["a", ["id"]], "JSON Pointer"),
        (BodyKey, ["a", ["/~2"]], "JSON Pointer"),
        (Webhook, ["other", ["s"]], "one of"),
        (Webhook, ["stripe", SECRET], "list of secrets"),
        (Webhook, ["stripe", [None]], "empty"),
        (Webhook, ["github", [""]], "empty"),
        (Webhook, ["standard", ["whsec_"]], "base64"),
        (Webhook, ["standard", ["whsec_a!bc"]], "base64"),
    ],
)
def test_invalid_sources(kind: Any, arguments: list[Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        kind(*arguments)


@pytest.mark.parametrize(
    "options", [{"scope": "a"}, {"key": "x-id"}, {"webhook": {}}, {"key": ORDER, "webhook": STRIPE}]
)
def test_invalid_options(options: dict[str, Any], store: str, client: Client) -> None:
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        Service("wsgi", store, client, **options)
