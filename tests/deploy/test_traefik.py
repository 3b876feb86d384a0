"""Traefik between the gateway and a service whose connection breaks after a payout."""

import json
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from support.needs import need_program
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import call, free_port

pytestmark = pytest.mark.soak

OWN_HEADER = "key = { header = 'x-payout' }"


@pytest.fixture(scope="module")
def traefik() -> Path:
    prefix = Path(sys.prefix).parent / "traefik"
    if not (prefix / "bin/traefik").exists():
        create = [need_program("micromamba"), "create", "--yes", "--quiet", "--prefix", prefix]
        run([*create, "--override-channels", "--channel=conda-forge", "traefik=3"], seconds=900)
    return prefix / "bin/traefik"


@pytest.fixture
def service() -> Iterator[tuple[int, list[str]]]:
    """The port of the service, and its payouts."""
    payouts: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            self.send_response(204)
            self.end_headers()

        def do_POST(self) -> None:
            payouts.append(self.path)
            self.close_connection = True

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server.server_port, payouts
        server.shutdown()


@pytest.mark.parametrize(
    ("route", "header"),
    [
        (OWN_HEADER, "x-payout"),
        (f"{OWN_HEADER}\nhttp2 = true", "x-payout"),
        ("webhook = { receiver = 'bank', header = 'x-payout' }", "x-payout"),
        ("", "idempotency-key"),
        ("http2 = true", "idempotency-key"),
    ],
    ids=["added-key", "added-key-http2", "webhook", "own-key", "own-key-http2"],
)
def test_payouts_of_a_request_without_a_body(
    holdfast: Path,
    traefik: Path,
    service: tuple[int, list[str]],
    processes: Processes,
    tmp_path: Path,
    route: str,
    header: str,
) -> None:
    (port, payouts), proxy, gateway = service, f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    routing = {
        "routers": {"all": {"rule": "PathPrefix(`/`)", "service": "payouts"}},
        "services": {"payouts": {"loadBalancer": {"servers": [{"url": f"http://127.0.0.1:{port}"}]}}},
    }
    (tmp_path / "routes.yaml").write_text(json.dumps({"http": routing}))
    offline = ["--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"]
    settings = [f"--entryPoints.web.address={proxy}", f"--providers.file.filename={tmp_path / 'routes.yaml'}"]
    processes.start("traefik", [traefik, *offline, *settings])
    (tmp_path / "gateway.toml").write_text(f"[[route]]\npath = '/payouts'\nupstream = ['http://{proxy}']\n{route}")
    own = ["--config=gateway.toml", "--data-dir=data", f"--listen={gateway}", "--admin-listen=127.0.0.1:0"]
    run([holdfast, "init", "--data-dir", tmp_path / "data"])
    processes.start("gateway", [holdfast, "gateway", "--embedded", *own], cwd=tmp_path)

    wait_until("a connection in the pool", lambda: call("GET", f"http://{gateway}/payouts").status == 204)
    assert call("POST", f"http://{gateway}/payouts", headers={header: "7"}).status == 502
    assert len(payouts) == 1
