"""Due reviews, and the evidence that a node has without traffic: signatures, drills, scrapes, conflicts."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from nodes import SIGNED, Node, start_node
from support.needs import need_program
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import call, free_port

DAY = 86_400


def reviews(node: Node) -> dict[str, Any]:
    return {row["review"]: row for row in node.report("due")["tables"]["reviews"]["rows"]}


def results(node: Node) -> list[str]:
    """The results of policy, trend and failover."""
    return [row["result"] for row in reviews(node).values()]


def requirement(node: Node, name: str) -> Any:
    """A row of the maturity report."""
    (row,) = (row for row in node.report("maturity")["tables"]["requirements"]["rows"] if row["requirement"] == name)
    return row


def days_left(node: Node) -> dict[str, int]:
    page = call("GET", f"http://{node.address}/metrics").text
    samples: list[tuple[str, str]] = re.findall(r'^holdfast_review_due_seconds\{review="(\w+)"} (\S+)$', page, re.M)
    return {review: round(int(seconds) / DAY) for review, seconds in samples}


def test_a_new_cluster_has_nothing_due_and_no_level(node: Node) -> None:
    assert "No review is overdue." in node.run("governance", "due").stdout
    assert [(row["result"], row["due_at"]) for row in reviews(node).values()] == [("not measured", None)] * 3
    assert requirement(node, "metrics")["outcome"] == "not measured"
    assert days_left(node) == {}
    assert requirement(node, "metrics")["outcome"] == "pass"
    assert node.report("maturity")["tables"]["level"]["rows"][0]["level"] == "not measured"


def test_a_signature_is_audited_and_counts_unless_it_says_failed(node: Node) -> None:
    node.run("governance", "done", "policy", *SIGNED)
    signed = node.run("governance", "done", "failover", "--failed", "--output", "json", *SIGNED)
    node.run("governance", "done", "incident", *SIGNED)
    assert json.loads(signed.stdout) == {"review": "failover", "failed": True}
    audit = node.run("ctl", "audit", "--action", "sign-review").stdout
    assert re.findall(r"tester: sign-review (.+): a test", audit) == ["policy", "failover, failed", "incident"]
    assert results(node) == ["pass", "not measured", "not measured"]
    assert reviews(node)["policy"]["actor"] == "tester"
    assert days_left(node) == {"policy": 31, "trend": 92, "failover": 180}


def test_a_review_is_overdue_after_its_period(holdfast: Path, processes: Processes, tmp_path: Path) -> None:
    library = run([need_program("faketime"), "-m", "-f", "+0", "printenv", "LD_PRELOAD"]).stdout.strip()
    earlier = {"LD_PRELOAD": library, "FAKETIME": "-40d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    node = start_node(holdfast, processes, tmp_path / "data", env=earlier)
    for review in ["policy", "trend"]:
        node.run("governance", "done", review, *SIGNED)
    node.process.stop()

    node = start_node(holdfast, processes, tmp_path / "data")
    due = node.run("governance", "due", check=False)
    assert (due.returncode, "Overdue: policy." in due.stdout) == (1, True), due
    assert results(node) == ["fail", "pass", "not measured"]
    assert days_left(node) == {"policy": -9, "trend": 52, "failover": 140}

    node.run("ctl", "clock", "accept")
    node.run("governance", "done", "policy", *SIGNED)
    node.run("governance", "due")
    assert days_left(node) == {"policy": 31, "trend": 52, "failover": 140}


def test_a_drill_counts_for_maturity_but_is_no_failover_and_adds_no_endpoint(node: Node) -> None:
    node.run("drill", *SIGNED)
    assert results(node)[2] == "not measured"
    assert requirement(node, "drill")["outcome"] == "pass"
    node.post("/v1/reserve", {"tenant": "acme", "key": "k", "endpoint": "POST /drill", "fingerprint": "aa" * 16})
    rows = node.report("inventory")["tables"]["endpoints"]["rows"]
    assert [(row["tenant"], row["endpoint"], row["stored_keys"]) for row in rows] == [("acme", "POST /drill", 1)]


def test_a_viewer_reads_and_an_operator_signs(holdfast: Path, processes: Processes, tmp_path: Path) -> None:
    node = start_node(holdfast, processes, tmp_path / "data", "--auth")
    socket = ["--address", f"unix:{tmp_path / 'data/admin.sock'}"]

    def refusals(*credentials: str | Path) -> list[str]:
        commands = [["due"], ["done", "policy", *SIGNED]]
        errors = [node.run("governance", *words, *credentials, check=False).stderr for words in commands]
        return [re.sub(r"(?s).* answers ([\w-]+):.*", r"\1", error) for error in errors]

    assert refusals() == ["unauthenticated"] * 2
    assert refusals(*socket) == ["", ""]
    for role, tenants, expected in [
        ("service", ["--tenant", "acme"], ["forbidden"] * 2),
        ("viewer", [], ["", "forbidden"]),
        ("operator", [], ["", ""]),
    ]:
        created = node.run("ctl", "token", "create", f"a-{role}", "--role", role, *tenants, *socket, *SIGNED)
        (tmp_path / role).write_text(created.stdout)
        assert refusals("--token-file", tmp_path / role) == expected
    assert "a-operator for tester" in node.run("governance", "due", *socket).stdout


def test_a_wrong_command_says_what_to_write(node: Node) -> None:
    for words, advice in [
        (["done", "budget", *SIGNED], "policy, trend, failover, incident"),
        (["done", "policy"], "--reason"),
        (["done", "policy", "--reason", " "], "not only white space"),
        (["inventory", "--days", "401"], "1 to 400"),
        (["report", "--quarter", "2026-4"], "like 2026Q4"),
        (["due", "--output", "xml"], "text, markdown, json, csv"),
        (["due", "--table", "review"], "reviews"),
    ]:
        done = node.run("governance", *words, check=False)
        assert (done.returncode, done.stdout, advice in done.stderr) == (2, "", True), done


@pytest.fixture
def regions(holdfast: Path, processes: Processes, tmp_path: Path) -> list[Node]:
    """The nodes of the regions eu, us and ap, each acting for its home."""
    addresses = {region: f"127.0.0.1:{free_port()}" for region in ["eu", "us", "ap"]}
    file = tmp_path / "regions.toml"
    file.write_text(
        'cluster_id = "cadence"\npartitions = 1\ntenants = "any"\n'
        + "".join(
            f'[[node]]\nid = {number}\nregion = "{region}"\napi = "{address}"\npeer = "127.0.0.1:{free_port()}"\n'
            for number, (region, address) in enumerate(addresses.items(), 1)
        )
    )
    nodes: list[Node] = []
    run([holdfast, "init", "--data-dir", tmp_path / next(iter(addresses))])
    for number, (region, address) in enumerate(addresses.items(), 1):
        flags = ["--node-id", str(number), "--data-dir", tmp_path / region]
        health = ["--health-listen", f"127.0.0.1:{free_port()}"]
        process = processes.start(region, [holdfast, "server", "--region-file", file, *flags, *health])
        nodes.append(Node(holdfast, address, process))
    wait_until("all regions", lambda: all(node.run("ctl", "status", check=False).returncode == 0 for node in nodes))
    return nodes


@pytest.mark.soak
def test_a_drill_counts_in_every_region_if_its_failover_passed(regions: list[Node]) -> None:
    eu = regions[0]
    assert eu.run("drill", "--failover", "mars", "--to", "us", *SIGNED, check=False).returncode == 2
    assert results(eu)[2] == "not measured"

    eu.run("drill", "--failover", "eu", "--to", "us", *SIGNED)
    audit = eu.run("ctl", "audit", "--action", "drill").stdout
    assert re.findall(r"tenant drill, (.+): a test", audit) == ["not-judged: failover", "passed, with failover"]
    for node in regions:
        assert results(node)[2] == "pass"
        assert days_left(node)["failover"] == 180


@pytest.mark.soak
def test_an_open_conflict_is_evidence_on_its_endpoint(regions: list[Node], tmp_path: Path) -> None:
    policy = tmp_path / "likes.toml"
    policy.write_text('[policy.likes]\nendpoints = ["POST /likes"]\nseverity = "low"\n')
    regions[0].run("ctl", "policy", "apply", policy, "--shorten", *SIGNED)
    for node in regions:
        node.run("ctl", "policy", "list")

    def like(node: Node, key: str) -> bool:
        name = {"tenant": "acme", "key": key}
        grant = node.post("/v1/reserve", name | {"endpoint": "POST /likes", "fingerprint": "aa"})
        if grant["outcome"] == "granted":
            node.post("/v1/complete", name | {"token": grant["token"], "envelope": {"status": 201}})
        return grant["outcome"] == "granted"

    assert like(regions[0], "once")
    assert "no conflict" in requirement(regions[0], "open_conflicts")["evidence"]
    # Each region grants the keys of a `local` endpoint on its own.
    with ThreadPoolExecutor() as pool:
        wait_until("two grants of a key", lambda: sum(pool.map(like, regions, [str(uuid4())] * 3)) > 1)
    wait_until("the conflict", lambda: regions[0].run("ctl", "conflicts", check=False).returncode == 1)
    evidence = requirement(regions[0], "open_conflicts")["evidence"]
    assert "POST /likes" in evidence
    assert "is open since" in evidence
