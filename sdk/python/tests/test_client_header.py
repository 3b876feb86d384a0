"""A policy names the header that tells the versions of a page or an app apart."""

import json
import os
import subprocess
from collections.abc import Iterator

import httpx
import pytest
import support
from adapters import ADAPTERS, Script, Service
from support import Received, Response, eventually, new_name

from holdfast_client import Client, wsgi

POLICIES = """
[policy.named]
endpoints = ["POST /named"]
severity = "high"
client_header = "X-App-Version"

[policy.limited]
endpoints = ["POST /limited"]
severity = "high"
client_header = "x-app-version"
limits = { keys_per_second_per_client = 1 }
"""
BROWSER = {"user-agent": "Mozilla/5.0 (X11)"}


@pytest.fixture(scope="module")
def health() -> str:
    return f"127.0.0.1:{support.free_port()}"


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory, health: str) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("store")
    (folder / "policies.toml").write_text(POLICIES)
    with support.holdfast(folder, "dev", "--listen", "127.0.0.1:0", "--health-listen", health) as address:
        apply = ["policy", "apply", str(folder / "policies.toml"), "--actor=ada", "--reason=test", "--shorten"]
        subprocess.run([os.environ["HOLDFAST_BIN"], "ctl", "--address", address, *apply], check=True)
        yield address


def clients_in_metrics(health: str, tenant: str) -> set[str]:
    lines = httpx.get(f"http://{health}/metrics", trust_env=False).text.splitlines()
    own = (line for line in lines if line.startswith("holdfast_reserves_total") and tenant in line)
    return {line.split('client_version="')[1].split('"')[0] for line in own}


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_metrics_follow_the_header(adapter: str, store: str, health: str, client: Client, database: object) -> None:
    service = Service(adapter, store, client)
    for target, headers in [
        ("/named", {"x-app-version": "web/2.1 (beta)", **BROWSER}),
        ("/named", {"x-app-version": " ", "user-agent": "blank/1"}),
        ("/named", {"user-agent": "absent/1"}),
        ("/other", {"x-app-version": "web/2.2", "user-agent": "other/1"}),
    ]:
        assert service.post(Script(), new_name(), target, headers=headers).status == 201
    assert clients_in_metrics(health, client.tenant) == {"web/2.1", "blank/1", "absent/1", "other/1"}


def test_the_storm_of_one_version_does_not_limit_others(store: str, client: Client) -> None:
    def pay(version: str) -> int:
        return service.post(Script(), new_name(), "/limited", headers={"x-app-version": version, **BROWSER}).status

    service = Service("flask", store, client)
    eventually(lambda: pay("web/1") == 429)
    assert [pay(f"web/{version}") for version in (2, 3, 4)] == [201] * 3


def test_traffic_reports_follow_the_header(store: str) -> None:
    def record(received: Received) -> Response | None:
        if received.target == "/v1/traffic":
            reports.append(json.dumps(json.loads(received.body)["endpoints"]))
        return support.forward(store, received)

    reports: list[str] = []
    with support.server(record) as proxy, Client(proxy) as client:
        app = wsgi.IdempotencyMiddleware(lambda _, start: (start("204 No Content", []), [b""])[1], client)
        with httpx.Client(transport=httpx.WSGITransport(app)) as caller:
            caller.post("http://shop/named", headers={"x-app-version": "web/2.1", **BROWSER})
    assert ["web/2.1" in "".join(reports), "Mozilla" in "".join(reports)] == [True, False]
