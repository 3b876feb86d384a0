"""The procedures of docs/guides/keys.md and webhooks.md, on a service that has earlier keys."""

import contextlib
import hmac
import json
import os
import re
import subprocess
import textwrap
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from support import GUIDES, LIMIT, Received, Response, holdfast, new_name, server

ROUTE = '[[route]]\npath = "/{*rest}"\nupstream = ["http://127.0.0.1:9000"]\n'
OWN_ROUTE = ROUTE.replace("/{*rest}", "/webhook")
SCOPE = 'scope_header = "x-user-id"\n'
WEBHOOK = 'webhook = { sender = "github", secret_file = "github.secret" }\n'
REPEATABLE = "repeatable = true\n"
GITHUB = 'endpoint = "POST /webhook"\n' + WEBHOOK
RENAMED = 'endpoint = "billing"\n' + WEBHOOK


def block(page: str, heading: str, language: str) -> str:
    section = (GUIDES.parent / page).read_text().partition(f"# {heading}\n")[2]
    return textwrap.dedent(re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)[0])


class Service:
    """Counts the runs of each operation. Those in `failing` get a 500 after their effect."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path, store: str) -> None:
        self.runs = Counter[str]()
        self.flagged: list[str] = []
        self.keys: set[str | None] = set()
        self.failing: set[str] = set()
        self._stack, self._folder, self._store, self._tenant = stack, folder, store, new_name()
        # Outside a webhook a signature is a credential, so a retry needs the same one.
        self._signed_at = int(time.time())
        self._caller = stack.enter_context(httpx.Client(trust_env=False, timeout=LIMIT))
        self.address = stack.enter_context(server(self._handle))

    def gateway(self, routes: str, tenant: str | None = None) -> str:
        head = f'listen = "127.0.0.1:0"\nadmin_listen = "127.0.0.1:0"\nnodes = ["{self._store}"]\n'
        return self.start(f'{head}tenant = "{tenant or self._tenant}"\n{routes}')

    def start(self, settings: str) -> str:
        folder = self._folder / new_name()
        folder.mkdir()
        (folder / "secret").write_text("secret")
        settings = settings.replace("127.0.0.1:9000", self.address).replace("127.0.0.1:7400", self._store)
        (folder / "gateway.toml").write_text(re.sub(r"\w+\.secret", str(folder / "secret"), settings))
        return self._stack.enter_context(holdfast(folder, "gateway", "--config", str(folder / "gateway.toml")))

    def send(self, gateway: str, operation: str, path: str = "/webhook") -> str:
        """Sends a request that suits every key source. Returns its `Idempotency-Status`, or the code of its refusal."""
        body, now = json.dumps({"id": operation}), self._signed_at
        github, stripe = (hmac.digest(b"secret", text.encode(), "sha256").hex() for text in (body, f"{now}.{body}"))
        headers = {
            "host": "shop.test",
            "idempotency-key": operation,
            "x-user-id": "7",
            "x-github-delivery": operation,
            "x-hub-signature-256": f"sha256={github}",
            "stripe-signature": f"t={now},v1={stripe}",
        }
        response = self._caller.post(f"http://{gateway}{path}", headers=headers, content=body)
        return response.json().get("code") or response.headers.get("idempotency-status", "")

    def _handle(self, received: Received) -> Response:
        operation = json.loads(received.body)["id"]
        self.runs[operation] += 1
        self.keys.add(received.headers.get("idempotency-key"))
        if "holdfast-possible-duplicate" in received.headers:
            self.flagged.append(operation)
        return 500 if operation in self.failing else 200, {}, b"{}"


@pytest.fixture
def service(store: str, tmp_path: Path) -> Iterator[Service]:
    with contextlib.ExitStack() as stack:
        yield Service(stack, tmp_path, store)


def shell(script: str, store: str, folder: Path) -> str:
    command = ["sh", "-ec", 'holdfast() { "$HOLDFAST_BIN" "$@"; }\n' + script]
    environment = {**os.environ, "HOLDFAST_ADDRESS": store, "no_proxy": "*"}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=LIMIT)


@pytest.mark.parametrize(
    ("before", "after", "tenant"),
    [
        (GITHUB, RENAMED, None),
        ("", SCOPE, None),
        ("", 'key = { name = "a", members = ["/id"] }\n', None),
        ("", "", "b"),
    ],
    ids=["webhook", "scope", "key", "tenant"],
)
def test_only_a_direct_switch_repeats_an_effect(service: Service, before: str, after: str, tenant: str | None) -> None:
    old, new = service.gateway(OWN_ROUTE + REPEATABLE + before), service.gateway(OWN_ROUTE + after, tenant)
    both = service.gateway(
        block("keys.md", "Use both keys", "toml").replace(RENAMED, after).replace("127.0.0.1:8080", old), tenant
    )
    service.failing = {"failed"}
    service.send(old, "failed")
    service.failing = set()
    journeys = {"direct": [old, new], "earlier": [old, both, new], "later": [both, old, new], "failed": [both, new]}
    for operation, gateways in journeys.items():
        assert {service.send(gateway, operation) for gateway in gateways} <= {"executed", "replayed"}
    assert service.runs == {"direct": 2, "earlier": 1, "later": 1, "failed": 2}
    assert service.flagged == ["failed"]


@pytest.mark.parametrize("finishes", [True, False])
def test_upstream_key_can_change_once_no_key_is_unfinished(
    service: Service, store: str, tmp_path: Path, finishes: bool
) -> None:
    tenant = new_name()
    old, new = (
        service.gateway(f'{ROUTE}{SCOPE}{REPEATABLE}upstream_key = "{key}"', tenant) for key in ("stored", "sent")
    )
    service.failing = {"order-7"}
    service.send(old, "order-7")
    service.failing = set()
    if finishes:
        service.send(old, "order-7")
    lists = "\n".join(f"holdfast ctl key list {tenant} --state {state}" for state in ("in_progress", "unfinished"))
    assert ("order-7" in shell(lists, store, tmp_path)) != finishes
    service.send(new, "order-7")
    assert len(service.keys) == (1 if finishes else 2)


@pytest.mark.parametrize(
    ("catch_all", "own", "retry"),
    [
        ("endpoint_by_path = true\n", "", "replayed"),
        (GITHUB, GITHUB, "replayed"),
        (SCOPE, SCOPE, "key-reused"),
        (SCOPE, "", "executed"),
        ('stage = "observe"\n', "", "executed"),
    ],
)
def test_a_route_is_added_beside_a_catch_all_route(service: Service, catch_all: str, own: str, retry: str) -> None:
    service.send(service.gateway(ROUTE + catch_all), "earlier")
    assert service.send(service.gateway(ROUTE + catch_all + OWN_ROUTE + own), "earlier") == retry
    assert service.runs["earlier"] == (2 if retry == "executed" else 1)


def test_mishandled_events_run_once_more(service: Service, store: str, tmp_path: Path) -> None:
    live = service.gateway(block("webhooks.md", "Webhooks", "toml") + REPEATABLE, "shop")
    service.failing = {"failed"}
    for event in ("good", "lost1", "lost2", "failed"):
        service.send(live, event, "/hooks/stripe")
    service.runs.clear()
    (tmp_path / "events").mkdir()
    exported = ("failed", "lost1", "lost2", "pending")
    for event in exported:
        (tmp_path / f"events/{event}.json").write_text(json.dumps({"id": event}))
    private = service.start(block("webhooks.md", "Run events again", "toml").replace(":8099", ":0") + REPEATABLE)
    loop = block("webhooks.md", "Run events again", "sh").replace("127.0.0.1:8099", private)

    service.failing = {"lost2"}
    assert shell(loop, store, tmp_path) == "failed skipped\nlost1 200\nlost2 500\npending skipped\n"
    service.failing = set()
    assert shell(loop, store, tmp_path) == "failed skipped\nlost1 200\nlost2 200\npending skipped\n"
    for event in ("good", *exported):
        service.send(live, event, "/hooks/stripe")
    assert service.runs == {"lost1": 1, "lost2": 2, "failed": 1, "pending": 1}
    assert service.flagged == ["lost2", "failed"]
