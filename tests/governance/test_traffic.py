"""Reports over HTTP, as the inventory shows them."""

import json
from pathlib import Path
from typing import Any

import pytest

from nodes import SIGNED, Node, start_node
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import Response, call

CHARGES = "POST /v1/charges"


def report(sequence: int, *endpoints: object, **members: object) -> dict[str, object]:
    head = {"reporter": "0123456789abcdef", "program": "shop/1", "sequence": sequence, "period_ms": 60_000}
    return {**head, "endpoints": endpoints, **members}


def charges(tenant: str = "acme", **members: object) -> dict[str, object]:
    return {"tenant": tenant, "endpoint": CHARGES, "with_key": 2, "without_key": 1, **members}


def send(node: Node, body: object, headers: dict[str, str] | None = None) -> Response:
    return call("POST", f"http://{node.address}/v1/traffic", body, headers)


def columns(inventory: Any, table: str, *names: str) -> set[tuple[object, ...]]:
    return {tuple(row[name] for name in names) for row in inventory["tables"][table]["rows"]}


def requests(node: Node) -> set[tuple[object, ...]]:
    return columns(node.report("inventory"), "endpoints", "tenant", "endpoint", "requests")


def test_reports_add_up_and_a_copy_counts_once(node: Node) -> None:
    client = {"client_version": "app/2\x1b[0m", "requests": 3, "conflicts": 1}
    row = charges(verdicts={"executed": 1, "key-reused": 1, "no-key": 1}, clients=[client], replay_ages=[0] * 9)
    for body in [report(1, row), report(1, row), report(2, row, charges("not a tenant")), report(1, row)]:
        assert node.post("/v1/traffic", body) == {}
    inventory = node.report("inventory")
    assert columns(inventory, "endpoints", "tenant", "with_key", "without_key") == {("acme", 4, 2), (None, 2, 1)}
    assert columns(inventory, "verdicts", "verdict", "requests") == {("executed", 2), ("key-reused", 2), ("no-key", 2)}
    assert columns(inventory, "clients", "client_version", "requests", "conflicts") == {("app/2?[0m", 6, 2)}


def test_a_report_that_breaks_the_protocol_counts_nothing(node: Node) -> None:
    for body, code, words in [
        (report(1, charges(), reporter="short"), "input-invalid", "send 16 to 64"),
        (report(1, *[charges()] * 201), "input-invalid", "send at most 200"),
        (report(1, charges(with_key=-1)), "body-invalid", "not negative"),
        (report(1, charges(withKey=1)), "body-invalid", "withKey"),
    ]:
        problem = send(node, body).json()
        assert (problem["code"], words in problem["detail"]) == (code, True), problem
    node.post("/v1/traffic", report(1, charges()))
    assert requests(node) == {("acme", CHARGES, 3)}


def test_a_silent_reporter_is_a_gap_until_it_returns(node: Node) -> None:
    def gaps() -> set[tuple[object, ...]]:
        return columns(node.report("inventory"), "gaps", "program", "period_ms")

    node.post("/v1/traffic", report(1, reporter="f" * 16, program="finished/1", period_ms=100, last=True))
    node.post("/v1/traffic", report(1, period_ms=100))
    assert wait_until("a gap", gaps) == {("shop/1", 100)}
    node.post("/v1/traffic", report(2))
    assert gaps() == set()


@pytest.mark.parametrize("event", ["kill", "restore"])
def test_sums_and_report_numbers_survive(
    event: str, node: Node, holdfast: Path, processes: Processes, tmp_path: Path
) -> None:
    node.post("/v1/traffic", report(1, charges()))
    node.run("ctl", "backup", "--to", tmp_path / "backups")
    node.process.kill()
    data = tmp_path / ("data" if event == "kill" else "restored")
    if event == "restore":
        [backup] = (tmp_path / "backups").glob("*.tar")
        run([holdfast, "restore", "--from", backup, "--data-dir", data, *SIGNED])
    node = start_node(holdfast, processes, data)
    assert requests(node) == {("acme", CHARGES, 3)}
    for sequence in [1, 2]:
        node.post("/v1/traffic", report(sequence, charges()))
    assert requests(node) == {("acme", CHARGES, 6)}


def test_a_service_reports_for_its_own_tenants_only(holdfast: Path, processes: Processes, tmp_path: Path) -> None:
    node = start_node(holdfast, processes, tmp_path / "data", "--auth")
    admin = ["--address", f"unix:{tmp_path}/data/admin.sock"]
    created = run([holdfast, "ctl", *admin, "token", "create", "shop", "--role", "service", "--tenant", "acme"])
    body = report(1, charges("acme"), charges("other"), charges(""))
    assert send(node, body).status == 401
    assert send(node, body, {"Authorization": f"Bearer {created.stdout.strip()}"}).status == 200
    inventory = json.loads(run([holdfast, "governance", "inventory", *admin, "--output", "json"]).stdout)
    assert columns(inventory, "endpoints", "tenant", "requests") == {("acme", 3), (None, 6)}
