"""Every alert links a runbook that exists. tests/it/metrics.rs runs promtool on the rules."""

import re
from typing import Any

import pytest
import yaml

from support import REPOSITORY

RUNBOOKS = REPOSITORY / "docs/operations"
PREFIX = "https://holdfast.example/docs/operations/"
GROUPS = yaml.safe_load((REPOSITORY / "deploy/prometheus/alerts.yml").read_text())["groups"]


def link_problem(annotations: dict[str, str]) -> str | None:
    url = annotations.get("runbook_url", "")
    if not url.startswith(PREFIX):
        return f"no runbook_url that starts with {PREFIX}"
    page, _, anchor = url.removeprefix(PREFIX).partition("#")
    if not (RUNBOOKS / page).is_file():
        return f"no page {page}"
    if f"]({page})" not in (RUNBOOKS / "README.md").read_text():
        return f"no entry for {page} in the list of runbooks"
    headings: list[str] = re.findall(r"^#+ (.+)$", (RUNBOOKS / page).read_text(), re.MULTILINE)
    if anchor and anchor not in [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]:
        return f"no section {anchor} in {page}"
    return None


@pytest.mark.parametrize("rule", [rule for group in GROUPS for rule in group["rules"]], ids=lambda rule: rule["alert"])
def test_alert_links_its_runbook(rule: Any) -> None:
    assert link_problem(rule["annotations"]) is None


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("", "no runbook_url"),
        (f"{PREFIX}ful-disk.md", "no page"),
        (f"{PREFIX}README.md", "no entry"),
        (f"{PREFIX}full-disk.md#remedy", "no section"),
    ],
)
def test_planted_link_is_found(url: str, problem: str) -> None:
    assert problem in (link_problem({"runbook_url": url}) or "")
