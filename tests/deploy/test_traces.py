"""Traces arrive at a receiver made of OpenTelemetry's own protocol package, and a bad collector costs spans only."""

import json
import re
import signal
import socket
import statistics
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from support.collector import Span, read_spans
from support.processes import Process, Processes, run
from support.waiting import wait_until
from support.web import call, free_port

CALLER_SPAN = "00f067aa0ba902b7"
SECRET = "hush-hush"


@dataclass
class Collector:
    process: Process
    url: str

    def trace(self, trace_id: str) -> list[Span]:
        return [span for span in read_spans(self.process.log()) if span.trace == trace_id]


@pytest.fixture
def collector(processes: Processes) -> Collector:
    return start_collector(processes)


def start_collector(processes: Processes) -> Collector:
    port = free_port()
    process = processes.start(
        "collector", [sys.executable, "-m", "support.collector", str(port)], cwd=Path(__file__).parent
    )
    wait_until("the collector", lambda: "listening" in process.log())
    return Collector(process, f"http://127.0.0.1:{port}")


class EchoesTraceparent(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(201)
        self.end_headers()
        self.wfile.write(json.dumps({"traceparent": self.headers["traceparent"], "card": SECRET}).encode())


@pytest.fixture
def service() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), EchoesTraceparent) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def start_dev(holdfast: Path, processes: Processes, data: Path, *flags: str) -> tuple[Process, str]:
    address = f"127.0.0.1:{free_port()}"
    command = [holdfast, "dev", "--data-dir", data, "--listen", address, "--health-listen", "127.0.0.1:0", *flags]
    process = processes.start("dev", command)
    wait_until("the node", lambda: call("GET", f"http://{address}/healthz").status == 200)
    return process, address


def start_regions(holdfast: Path, processes: Processes, folder: Path, collector: Collector) -> list[str]:
    """Starts three regions of one node each, which trace only what their callers ask for. Returns their addresses."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    text = 'cluster_id = "traces"\npartitions = 1\ntenants = "any"\n'
    for number, (region, address) in enumerate(zip(["eu", "us", "ap"], addresses, strict=True), 1):
        text += f'[[node]]\nid = {number}\nregion = "{region}"\napi = "{address}"\npeer = "127.0.0.1:{free_port()}"\n'
    (folder / "regions.toml").write_text(text)
    run([holdfast, "init", "--data-dir", folder / "1"])
    for number in "123":
        command = [holdfast, "server", "--region-file", folder / "regions.toml", "--node-id", number]
        command += ["--data-dir", folder / number, "--health-listen", "127.0.0.1:0"]
        processes.start("node", command, {"HOLDFAST_OTLP_ENDPOINT": collector.url, "HOLDFAST_OTLP_RATIO": "0"})
    wait_until("a grant of another region", lambda: reserve(addresses[0], key_of("us")) == "granted")
    return addresses


def key_of(home: str) -> str:
    now = f"{time.time_ns() // 1_000_000:012x}"
    return f"hf1.{home}.1.{now[:8]}-{now[8:]}-7000-8000-{uuid.uuid4().hex[:12]}"


def reserve(address: str, key: str, traceparent: str | None = None) -> str | None:
    headers = {"traceparent": traceparent} if traceparent else {}
    body = {"tenant": "shop", "key": key, "fingerprint": "aa"}
    return call("POST", f"http://{address}/v1/reserve", body, headers).json().get("outcome")


def spans_total(address: str, outcome: str) -> int:
    found = re.search(
        rf'holdfast_spans_total{{outcome="{outcome}"}} (\d+)', call("GET", f"http://{address}/metrics").text
    )
    assert found
    return int(found[1])


def outline(spans: list[Span], parent: str = CALLER_SPAN, depth: int = 0) -> list[str]:
    """The spans below `parent` as an indented tree, in the order in which they began."""
    lines: list[str] = []
    for span in sorted((span for span in spans if span.parent == parent), key=lambda span: span.start):
        place = span.resource.get("holdfast.region", span.resource["service.name"])
        lines.append(f"{'  ' * depth}{span.name} in {place}: {span.attributes['holdfast.outcome']}")
        lines += outline(spans, span.id, depth + 1)
    return lines


def test_one_trace_leads_from_the_client_to_other_regions(
    holdfast: Path, processes: Processes, collector: Collector, service: str, tmp_path: Path
) -> None:
    eu, _, _ = start_regions(holdfast, processes, tmp_path, collector)
    listen, admin = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    command = [holdfast, "gateway", "--upstream", service, "--nodes", eu, "--listen", listen, "--admin-listen", admin]
    processes.start("gateway", [*command, "--otlp-endpoint", collector.url, "--otlp-ratio", "0"])
    wait_until("the gateway", lambda: call("GET", f"http://{admin}/healthz").json()["store"]["reachable"])

    trace_id, key = uuid.uuid4().hex, key_of("us")
    headers = {"idempotency-key": key, "traceparent": f"00-{trace_id}-{CALLER_SPAN}-01"}
    response = call("POST", f"http://{listen}/v1/charges", {"card": SECRET}, headers)
    assert response.status == 201, response.text

    def steps(method: str, outcome: str) -> list[str]:
        return [
            f"  {method} in eu: {outcome}",
            "    forward in eu: answered",
            "      serve in us: answered",
            "        commit in us: done",
            "          sync in us: done",
            "        replicate in us: done",
        ]

    expected = ["request in holdfast-gateway: executed", *steps("reserve", "granted"), *steps("complete", "answer")]
    wait_until("all spans", lambda: len(collector.trace(trace_id)) >= len(expected))
    spans = collector.trace(trace_id)
    assert outline(spans) == expected
    named = {span.name: span for span in spans}
    assert response.json()["traceparent"] == f"00-{trace_id}-{named['request'].id}-01"
    for name in ["request", "reserve"]:
        assert named[name].attributes["holdfast.endpoint"] == "POST /v1/charges"
        assert named[name].attributes["holdfast.tenant"]
    assert all(0 < span.end - span.start < 60e9 for span in spans)
    assert key[-12:] not in collector.process.log()
    assert SECRET not in collector.process.log()
    assert {span.trace for span in read_spans(collector.process.log())} == {trace_id}, "the ratio is 0"
    wait_until("the gateway's count", lambda: spans_total(admin, "exported") == 1)


def test_the_caller_decides_and_a_shutdown_sends_the_last_spans(
    holdfast: Path, processes: Processes, collector: Collector, tmp_path: Path
) -> None:
    flags = ["--otlp-endpoint", collector.url, "--otlp-ratio", "1"]
    node, address = start_dev(holdfast, processes, tmp_path / "data", *flags)
    assert reserve(address, "not-sampled", f"00-{uuid.uuid4().hex}-{CALLER_SPAN}-00") == "granted"
    assert reserve(address, "undecided") == "granted"
    assert node.stop() == 0
    spans = read_spans(collector.process.log())
    assert outline(spans, parent="") == [
        "reserve in local: granted",
        "  commit in local: done",
        "    sync in local: done",
    ]
    assert len(spans) == 3


@pytest.mark.parametrize("is_listening", [False, True], ids=["dead", "silent"])
def test_a_bad_collector_costs_spans_only(
    holdfast: Path, processes: Processes, tmp_path: Path, is_listening: bool
) -> None:
    with socket.socket() as collector:
        collector.bind(("127.0.0.1", 0))
        if is_listening:
            collector.listen()
        url = f"http://127.0.0.1:{collector.getsockname()[1]}"
        node, address = start_dev(holdfast, processes, tmp_path / "data", "--otlp-endpoint", url, "--otlp-ratio", "1")
        assert [reserve(address, f"key-{number}") for number in range(10)] == ["granted"] * 10
        wait_until("the count of dropped spans", lambda: spans_total(address, "dropped") == 30)
        assert spans_total(address, "exported") == 0
        assert node.log().count("the collector does not take spans") == 1
        assert node.stop() == 0


def test_an_invalid_setting_is_refused(holdfast: Path) -> None:
    for flags in [["--otlp-endpoint", "http://collector:4318/v1/traces"], ["--otlp-ratio", "2"]]:
        done = run([holdfast, "server", "--check", "--data-dir", "data", "--region", "eu", *flags], check=False)
        assert done.returncode == 2
        assert flags[1] in done.stderr


@pytest.mark.soak
def test_p99_stays_when_the_collector_stops(
    holdfast: Path, processes: Processes, tmp_path: Path, soak_out: Path
) -> None:
    """Every call is traced. The cases run at the same time, so that a stall of the machine affects all of them."""
    running, stopped = start_collector(processes), start_collector(processes)
    flags = {
        "off": [],
        "running": ["--otlp-endpoint", running.url, "--otlp-ratio", "1"],
        "stopped": ["--otlp-endpoint", stopped.url, "--otlp-ratio", "1"],
    }
    addresses = {case: start_dev(holdfast, processes, tmp_path / case, *flags[case])[1] for case in flags}
    stopped.process.child.send_signal(signal.SIGSTOP)

    def measure(address: str) -> float:
        command = [holdfast, "bench", "--address", address, "--rate", "300", "--duration", "6s", "--output", "json"]
        return json.loads(run(command).stdout)["operations"]["reserve"]["p99_us"]

    with ThreadPoolExecutor() as pool:
        p99_us = [dict(zip(addresses, pool.map(measure, addresses.values()), strict=True)) for _ in range(9)]
    stopped.process.child.send_signal(signal.SIGCONT)
    (soak_out / "traces-p99.json").write_text(json.dumps(p99_us, indent=2))
    assert spans_total(addresses["stopped"], "dropped") > 0
    assert statistics.median(one["stopped"] / one["running"] for one in p99_us) <= 1.25, p99_us
