"""The delivery of a webhook that has not completed its key stays with the store, in every middleware."""

import base64
import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import pytest
from adapters import ADAPTERS, Answer, Script, Service
from support import LIMIT, Received, Response, ctl, dev, eventually, recording, resolve_all, server
from test_key_sources import SECRET, result, signed

from holdfast_client import Client, Rules, UnverifiedWebhook, Webhook, scoped_key

pytestmark = pytest.mark.usefixtures("database")
each_adapter = pytest.mark.parametrize("adapter", ADAPTERS)

SIGNED: dict[str, Any] = {"webhook": Webhook("stripe", [SECRET]), "endpoint": "hooks", "rules": Rules(wait=0, lease=1)}
FAILS = Script(fails_in="handler")


def kept(store: str, client: Client, key: str) -> Any:
    path = f"{client.tenant}/{quote(scoped_key('hooks', key), safe='')}"
    return httpx.get(f"http://{store}/v1/keys/{path}", trust_env=False).raise_for_status().json().get("delivery")


@each_adapter
@pytest.mark.parametrize("script", [FAILS, Script(400), Script(503, (("retry-after", "1"),))])
def test_a_failed_delivery_is_kept_without_credentials(
    adapter: str, script: Script, store: str, client: Client
) -> None:
    delivery = signed("stripe", "evt_1")
    needed = delivery["headers"] | {"x-shopify-hmac-sha256": "mac", "x-topic": "orders"}
    private = {"authorization": "Bearer a", "cookie": "a=b", "x-api-key": "a", "x-signatures-token": "a", "te": "gzip"}
    Service(adapter, store, client, **SIGNED).post(script, None, "/hooks?a=%20b", delivery["body"], needed | private)
    found = kept(store, client, "stripe:evt_1")
    assert (found["method"], found["path"]) == ("POST", "/hooks?a=%20b")
    assert base64.b64decode(found["body_base64"]) == delivery["body"]
    headers = dict(found["headers"])
    assert headers.pop("host") in ("shop", "localhost")
    assert headers == needed | {"content-type": "text/plain"}


@each_adapter
def test_a_delivery_that_meets_a_running_attempt_is_kept_until_that_ends(
    adapter: str, store: str, client: Client
) -> None:
    service, delivery = Service(adapter, store, client, **SIGNED), signed("stripe", "evt_1")
    service.script = Script(gate=(gate := threading.Event()))
    with service.settings, ThreadPoolExecutor() as pool:
        first = pool.submit(service.send, "/", **delivery)
        eventually(lambda: service.executions)
        refusal, found = result(service.send("/", **delivery)), kept(store, client, "stripe:evt_1")
        gate.set()
        assert (refusal, result(first.result(LIMIT))) == ("in-progress", "executed")
    assert (base64.b64decode(found["body_base64"]), kept(store, client, "stripe:evt_1")) == (delivery["body"], None)


@pytest.mark.parametrize("adapter", ["flask", "fastapi"])
def test_an_unverified_delivery_keeps_its_id_and_needs_its_whole_body(adapter: str, store: str, client: Client) -> None:
    webhook, rules = UnverifiedWebhook("shop", header="x-event-key"), Rules(max_request_bytes=10)
    service = Service(adapter, store, client, webhook=webhook, endpoint="hooks", rules=rules)
    service.post(FAILS, None, body=b"short", headers={"x-event-key": "1"})
    service.post(FAILS, None, body=b"a little too long", headers={"x-event-key": "2"})
    assert ["x-event-key", "1"] in kept(store, client, "shop:1")["headers"]
    assert kept(store, client, "shop:2") is None


@pytest.mark.parametrize("adapter", ["flask", "fastapi"])
def test_only_failed_webhooks_make_the_call_and_its_failure_changes_nothing(
    adapter: str, store: str, client: Client
) -> None:
    unverified = UnverifiedWebhook("shop", header="idempotency-key")
    with recording(store, "/v1/keep") as (proxy, calls), Client(proxy, tenant=client.tenant) as own:
        service = Service(adapter, proxy, own, **SIGNED)
        assert [result(service.post(Script(), **signed("stripe", "a"))) for _ in range(2)] == ["executed", "replayed"]
        Service(adapter, proxy, own).post(FAILS)
        Service(adapter, proxy, own, webhook=unverified).post(Script())
        assert "/v1/keep" not in [call.target for call in calls]
        facts = [json.loads(call.body) for call in calls if call.target == "/v1/reserve"]
        assert [service.post(Script(400), **signed("stripe", "b")).status for _ in range(2)] == [400, 409]
        assert [call.target for call in calls].count("/v1/keep") == 2
    assert [each.get("kind") for each in facts] == ["signed_webhook", "signed_webhook", None, "unverified_webhook"]
    worker = facts[0]["worker"]
    assert re.fullmatch("[0-9a-f]{16}", worker)
    assert [each.get("worker") for each in facts] == [worker, worker, None, None]


def test_an_event_that_was_held_for_an_hour_is_acknowledged_and_delivered_again(tmp_path: Path) -> None:
    def deliver(service: Service, script: Script) -> Answer:
        delivery = signed("stripe", "evt_1")
        return service.post(script, None, body=delivery["body"], headers=delivery["headers"] | {"host": "shop"})

    with dev(tmp_path) as store, Client(store) as client:
        service = Service("flask", store, client, **SIGNED)
        assert deliver(service, FAILS).status == 500
        eventually(lambda: list(client.list_keys(state="outcome_unknown")))
        assert result(deliver(service, Script())) == "outcome-unknown"
    with dev(tmp_path, ahead="+2h") as store, Client(store) as client:
        ctl(store, "clock", "accept", "--reason", "test")
        for adapter in ADAPTERS:
            service = Service(adapter, store, client, **SIGNED)
            answer = deliver(service, Script())
            assert (answer.status, result(answer), answer.body) == (200, "kept", b"")
            assert (service.verdicts, service.executions) == (["outcome-unknown"], [])
        resolve_all(client)
        service = Service("flask", store, client, **SIGNED)

        def receive(received: Received) -> Response:
            answer = service.send(received.target, dict(received.headers), received.body)
            return answer.status, dict(answer.headers), answer.body

        (secret := tmp_path / "secret").touch(0o600)
        secret.write_text(SECRET)
        with server(receive) as address:
            target = ("--endpoint", "hooks", "--to", f"http://{address}", "--secret-file", str(secret))
            ctl(store, "key", "redeliver", client.tenant, *target)
        assert (service.bodies, service.verdicts) == ([signed("stripe", "evt_1")["body"]], ["executed"])
