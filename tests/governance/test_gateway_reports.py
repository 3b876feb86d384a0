"""What a real gateway reports equals what was sent through it, and the inventory names what a kill has lost."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from nodes import Node
from support.processes import Process, Processes
from support.waiting import wait_until
from support.web import call, free_port

PERIOD_MS = 1_000


class Accepts(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response(201)
        self.send_header("content-length", "0")
        self.end_headers()

    def do_GET(self) -> None:
        self.do_POST()

    def do_DELETE(self) -> None:
        self.do_POST()


@pytest.fixture
def service() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Accepts) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@dataclass(frozen=True)
class Gateway:
    process: Process
    address: str
    settings: Path

    def send(self, request: str, body: object = None, key: str = "", client: str = "shop/1.0") -> int:
        method, path = request.split()
        headers = {"User-Agent": client} | ({"Idempotency-Key": key} if key else {})
        return call(method, f"http://{self.address}{path}", body, headers).status


@dataclass(frozen=True)
class Gateways:
    node: Node
    processes: Processes
    service: str
    folder: Path

    def route(self, path: str, stage: str) -> str:
        return f'[[route]]\npath = "{path}"\nupstream = ["{self.service}"]\nstage = "{stage}"\n'

    def start(self, setting: str = f'report_period = "{PERIOD_MS}ms"') -> Gateway:
        port, admin = free_port(), f"127.0.0.1:{free_port()}"
        address, settings = f"127.0.0.1:{port}", self.folder / f"gateway-{port}.toml"
        routes = self.route("/charges", "optional") + self.route("/notes/{id}", "off")
        settings.write_text(f'nodes = ["{self.node.address}"]\ntenant = "shop"\n{setting}\n{routes}')
        flags = ["--config", settings, "--listen", address, "--admin-listen", admin]
        process = self.processes.start("gateway", [self.node.program, "gateway", *flags])
        wait_until("the gateway", lambda: call("GET", f"http://{admin}/healthz").json()["store"]["reachable"])
        return Gateway(process, address, settings)


@pytest.fixture
def gateways(node: Node, processes: Processes, service: str, tmp_path: Path) -> Gateways:
    return Gateways(node, processes, service, tmp_path)


def rows(node: Node, table: str, *columns: str) -> list[tuple[Any, ...]]:
    found = node.report("inventory")["tables"][table]["rows"]
    return sorted(tuple(row[column] for column in columns) for row in found)


def requests(node: Node) -> int:
    return sum(count or 0 for (count,) in rows(node, "endpoints", "requests"))


def test_the_counts_equal_what_was_sent(node: Node, gateways: Gateways) -> None:
    gateway = gateways.start(setting="")
    for key, cents, client, status in [
        ("a", 1, "shop/1.0", 201),
        ("a", 1, "shop/1.0", 201),
        ("a", 2, "shop/2.0", 409),
        ("", 3, "shop/2.0", 201),
        ("", 3, "shop/2.0", 201),
        ("", 4, "shop/2.0", 201),
    ]:
        assert gateway.send("POST /charges", {"cents": cents}, key, client) == status
    for request in ["DELETE /notes/1", "DELETE /notes/2", "DELETE /notes/2", "GET /notes/1"]:
        assert gateway.send(request) == 201
    assert gateway.send("POST /no-route") == 404
    assert gateway.process.stop() == 0

    assert rows(node, "endpoints", "endpoint", "tenant", "with_key", "without_key", "repeated_without_key") == [
        ("DELETE /notes/{id}", "shop", 0, 3, 1),
        ("POST /charges", "shop", 3, 3, 1),
    ]
    verdicts = [("executed", 1), ("key-reused", 1), ("no-key", 3), ("passed", 3), ("replayed", 1)]
    assert rows(node, "verdicts", "verdict", "requests") == verdicts
    assert rows(node, "clients", "endpoint", "client_version", "requests", "retries", "conflicts") == [
        ("DELETE /notes/{id}", "shop/1.0", 3, 1, 0),
        ("POST /charges", "shop/1.0", 2, 1, 0),
        ("POST /charges", "shop/2.0", 4, 1, 1),
    ]


def test_a_reload_keeps_the_counts_and_a_gateway_without_reports_sends_none(node: Node, gateways: Gateways) -> None:
    gateway, quiet = gateways.start(setting=""), gateways.start("report_traffic = false")
    assert gateway.send("POST /charges") == quiet.send("POST /charges") == 201
    gateway.settings.write_text(gateway.settings.read_text() + gateways.route("/refunds", "off"))
    wait_until("the new route", lambda: gateway.send("POST /refunds") == 201)
    assert gateway.process.stop() == quiet.process.stop() == 0
    assert rows(node, "endpoints", "endpoint", "requests") == [("POST /charges", 1), ("POST /refunds", 1)]


def send_until_killed(gateway: Gateway, answered_at: list[float]) -> None:
    try:
        while gateway.send("DELETE /notes/1") == 201:
            answered_at.append(time.monotonic())
    except OSError:
        return


def test_a_kill_loses_one_period_at_most_and_is_listed_as_a_gap(node: Node, gateways: Gateways) -> None:
    stopped = gateways.start()
    assert stopped.send("DELETE /notes/1") == 201
    assert stopped.process.stop() == 0
    assert requests(node) == 1

    for _ in range(3):
        gateway, before, answered_at = gateways.start(), requests(node), list[float]()
        with ThreadPoolExecutor() as pool:
            pool.submit(send_until_killed, gateway, answered_at)
            try:
                wait_until("a report under load", lambda before=before: requests(node) > before)
            finally:
                gateway.process.kill()
        counted = requests(node) - before
        # The gateway may have counted a request whose response did not arrive.
        assert counted <= len(answered_at) + 1
        # Requests are sent one by one, so the missing ones are the last. The margin is for a report that is on its way.
        missing = answered_at[counted:]
        assert not missing or (missing[-1] - missing[0]) * 1000 < 2 * PERIOD_MS

    # The gateway that was stopped has been silent for the longest time.
    wait_until("the gaps", lambda: len(rows(node, "gaps", "program")) >= 3)
    gaps = [(program.split("/")[0], period) for program, period in rows(node, "gaps", "program", "period_ms")]
    assert gaps == [("holdfast-gateway", PERIOD_MS)] * 3


def test_nothing_is_lost_while_the_node_is_down(
    node: Node, gateways: Gateways, processes: Processes, tmp_path: Path
) -> None:
    gateway = gateways.start()
    assert gateway.send("DELETE /notes/1") == 201
    wait_until("the first count", lambda: requests(node) == 1)
    node.process.kill()
    assert {gateway.send("DELETE /notes/1") for _ in range(10)} == {201}
    wait_until("a failed report", lambda: "cannot report traffic" in gateway.process.log())
    assert {gateway.send("DELETE /notes/1") for _ in range(10)} == {201}

    listen = ["--listen", node.address, "--health-listen", "127.0.0.1:0"]
    processes.start("node", [node.program, "dev", *listen, "--data-dir", tmp_path / "data"])
    wait_until("the node", lambda: node.run("governance", "inventory", check=False).returncode == 0)
    wait_until("all counts", lambda: requests(node) >= 21)
    assert gateway.process.stop() == 0
    assert (requests(node), rows(node, "gaps", "program")) == (21, [])
    assert gateway.process.log().count("cannot report traffic") == 1
