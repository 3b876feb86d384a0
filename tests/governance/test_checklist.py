"""The checklist and maturity on a real node: exemptions in policy files, and the commands that the reports suggest."""

import json
import shlex
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from nodes import SIGNED, Node
from support.web import call

CHARGES = """
[policy.charges]
endpoints = ["POST /v1/charges"]
severity = "critical"
retry_window = "3d"
callers = "clients"
"""


def exemption(days: int) -> str:
    until = (datetime.now(UTC) + timedelta(days=days)).date()
    return f'[policy.charges.exempt.owner]\nreason = "a reorganisation"\nuntil = {until}\n'


def report_traffic(node: Node, retries: str = "replayed") -> None:
    counts = {"with_key": 1000, "verdicts": {"executed": 990, retries: 10}}
    endpoint = {"tenant": "shop", "endpoint": "POST /v1/charges", **counts}
    reporter = {"reporter": "r" * 16, "program": "test/1", "sequence": 1, "period_ms": 60_000, "last": True}
    node.post("/v1/traffic", {**reporter, "endpoints": [endpoint]})


def rows(node: Node) -> dict[str, Any]:
    return {row["row"]: row for row in node.report("check")["tables"]["rows"]["rows"]}


def test_the_suggested_commands_lead_to_the_highest_level(node: Node, tmp_path: Path) -> None:
    def follow(row: Any) -> None:
        program, *words = shlex.split(row["command"])
        assert program == "holdfast"
        node.run(*words)

    def level() -> str:
        return node.report("maturity")["tables"]["level"]["rows"][0]["level"]

    policies = tmp_path / "the shop's policies.toml"
    policies.write_text(CHARGES)
    node.run("ctl", "policy", "apply", policies, *SIGNED)
    assert level() == "not measured"
    report_traffic(node)
    assert level() == "L1"
    assert node.run("governance", "check", check=False).returncode == 1
    assert [name for name, row in rows(node).items() if row["outcome"] != "pass"] == ["key", "owner"]

    policies.write_text(CHARGES + 'stage = "required"\n' + exemption(30))
    follow(rows(node)["key"])
    assert rows(node)["owner"]["outcome"] == "exempt"
    node.run("governance", "check")
    call("GET", f"http://{node.address}/metrics")
    assert level() == "L3"

    for row in node.report("maturity")["tables"]["next"]["rows"]:
        follow(row)
    assert level() == "L4"


def test_a_missing_replay_is_not_blamed_on_the_size_alone(node: Node, tmp_path: Path) -> None:
    policies = tmp_path / "policies.toml"
    policies.write_text(CHARGES)
    node.run("ctl", "policy", "apply", policies, *SIGNED)
    report_traffic(node, retries="replay-unavailable")
    assert "erased" in rows(node)["replay"]["evidence"]

    policies.write_text(CHARGES + "response.outcome_only = true\n")
    node.run("ctl", "policy", "apply", policies, "--shorten", *SIGNED)
    assert "too large" not in rows(node)["replay"]["evidence"]


def test_an_exemption_of_over_a_year_is_refused_and_an_ended_one_fails(node: Node, tmp_path: Path) -> None:
    policies = tmp_path / "policies.toml"
    policies.write_text(CHARGES + exemption(368))
    for words in (["lint", policies], ["apply", policies, *SIGNED]):
        done = node.run("ctl", "policy", *words, check=False)
        assert done.returncode == 1
        assert "more than a year away" in done.stdout + done.stderr

    policies.write_text(CHARGES + exemption(-1))
    node.run("ctl", "policy", "apply", policies, *SIGNED)
    assert rows(node)["owner"]["outcome"] == "fail"
    assert "the exemption ended" in rows(node)["owner"]["evidence"]
    shown = json.loads(node.run("ctl", "policy", "show", "--policy", "charges", "--output", "json").stdout)
    assert shown["document"]["exempt"]["owner"]["reason"] == "a reorganisation"
