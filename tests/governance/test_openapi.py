"""`holdfast openapi`, with the documents of other programs, a validator, and a generated client.

`documents/` has the output of springdoc 3.2.0 for a small controller.
"""

import importlib
import json
import subprocess
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml
from openapi_spec_validator import validate

from charges_api import app
from nodes import SIGNED, Node
from restoring import start_gateway
from support.needs import need_program
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import call, free_port
from test_inventory import GITHUB_PACKAGE

HERE = Path(__file__).parent
POLICY = '[policy.all]\nendpoints = ["*"]\nseverity = "critical"\nstage = "required"\nowner = "payments"\n'
DOCUMENTS = {
    "fastapi.json": json.dumps(app.openapi()),
    "fastapi.yaml": yaml.safe_dump(app.openapi()),
    "windows.yaml": yaml.safe_dump(app.openapi()).replace("\n", "\r\n"),
    **{path.name: path.read_text() for path in (HERE / "documents").iterdir()},
}


def openapi(holdfast: Path, document: Path, *flags: str, policy: str = POLICY) -> subprocess.CompletedProcess[str]:
    policies = document.with_name("policies.toml")
    policies.write_text(policy)
    return run([holdfast, "openapi", document, "--policies", policies, *flags], check=False)


def describe(holdfast: Path, document: Path, *flags: str, policy: str = POLICY) -> int:
    done = openapi(holdfast, document, *flags, policy=policy)
    assert done.returncode in (0, 1), done.stderr
    return done.returncode


def load(document: Path) -> Any:
    text = document.read_text()
    return json.loads(text) if document.suffix == ".json" else yaml.load(text, yaml.CSafeLoader)


def without_empty_parameters(document: Any) -> Any:
    """The command cannot tell an empty list of parameters from one that it has added, and removes both."""
    for item in document["paths"].values():
        for operation in item.values():
            if "parameters" in operation and not operation["parameters"]:
                del operation["parameters"]
    return document


def check_round_trip(holdfast: Path, document: Path) -> None:
    original = load(document)
    assert describe(holdfast, document, "--check") == 1
    assert describe(holdfast, document, "--write") == 0
    described = document.read_bytes()
    assert described.count(b"\r\n") in (0, described.count(b"\n"))
    validate(load(document), base_uri=document.as_uri())
    assert describe(holdfast, document, "--check") == describe(holdfast, document, "--write") == 0
    assert describe(holdfast, document, "--check", policy=POLICY + 'retention = "9d"') == 1
    assert describe(holdfast, document, "--check", "--profile", "ietf") == 1
    assert document.read_bytes() == described
    describe(holdfast, document, "--write", policy=POLICY.replace("required", "off"))
    assert without_empty_parameters(load(document)) == without_empty_parameters(original)


@pytest.mark.parametrize("name", DOCUMENTS)
def test_the_result_is_valid_and_drift_is_found(holdfast: Path, tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes(DOCUMENTS[name].encode())
    check_round_trip(holdfast, tmp_path / name)


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A small document with a base path."""
    operation = {"responses": {"200": {"description": "Done."}, "409": {"description": "Sold out."}}}
    paths = {"/charges": {"post": operation, "put": operation}}
    document = {"openapi": "3.0.3", "servers": [{"url": "https://api.example.com/v1"}], "paths": paths}
    (tmp_path / "shop.json").write_text(json.dumps(document))
    return tmp_path / "shop.json"


@pytest.mark.parametrize(
    ("endpoint", "more", "advice"),
    [
        ("POST /charges", "", "--base-path /"),
        ("POST /api/v2/charges", "", "--base-path /api/v2"),
        ("PUT /v1/charges", "", "--methods POST,PATCH,PUT"),
        ("POST /v1/charges", 'tenants = ["acme"]', "--tenant acme"),
    ],
)
def test_a_policy_without_an_operation_is_named_with_the_flag_that_helps(
    holdfast: Path, shop: Path, endpoint: str, more: str, advice: str
) -> None:
    policy = f'[policy.charges]\nendpoints = ["{endpoint}"]\nseverity = "high"\n{more}\n'
    policy += '[policy.jobs]\nendpoints = ["refund"]\nseverity = "high"\n'
    missed = openapi(holdfast, shop, "--check", policy=policy)
    assert missed.returncode == 0
    assert "policy charges" in missed.stderr
    assert advice in missed.stderr
    advised = openapi(holdfast, shop, *advice.split(), policy=policy).stderr
    assert "protected operations: 1" in advised
    assert ("policy charges" in advised, "no operation: jobs" in advised) == (False, True)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ('severity = "critical"', ["the first response", "is not executed again"]),
        ('severity = "critical"\nresponse.outcome_only = true', ["replay-unavailable", "is not executed again"]),
        ('severity = "high"', ["is not executed again"]),
        ('severity = "high"\non_lapse = "regrant"', ["breaks off"]),
        ('severity = "medium"', ["breaks off", "unavailable"]),
        ('severity = "low"', ["breaks off", "unavailable", "another region"]),
    ],
)
def test_the_key_promises_what_its_policy_does(holdfast: Path, shop: Path, fields: str, expected: list[str]) -> None:
    describe(holdfast, shop, "--write", policy=f'[policy.all]\nendpoints = ["*"]\n{fields}\n')
    promise = load(shop)["paths"]["/charges"]["post"]["parameters"][0]["description"]
    assert all(words in promise for words in expected)
    for words in ["is not executed again", "breaks off", " unavailable", "another region"]:
        assert (words in promise) == (words.strip() in expected), promise


def test_a_held_key_is_explained_where_the_service_describes_its_status(holdfast: Path, shop: Path) -> None:
    members = json.loads(openapi(holdfast, shop).stdout)["components"]["schemas"]["HoldfastProblem"]["properties"]
    assert all("`outcome-unknown`" in members[name]["description"] for name in ["code", "retryable"])


def test_a_second_key_is_pointed_out(holdfast: Path, shop: Path) -> None:
    document = load(shop)
    document["paths"]["/charges"]["parameters"] = [{"name": "X-Idempotency-Key", "in": "header", "required": True}]
    shop.write_text(json.dumps(document))
    done = openapi(holdfast, shop)
    assert (done.returncode, "X-Idempotency-Key" in done.stderr) == (0, True)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_file_keeps_its_byte_order_mark(holdfast: Path, shop: Path, encoding: str) -> None:
    expected = openapi(holdfast, shop).stdout
    shop.write_text("\ufeff" + shop.read_text(), encoding)
    describe(holdfast, shop, "--write")
    assert shop.read_bytes() == ("\ufeff" + expected).encode(encoding)


@pytest.mark.soak
def test_the_document_of_github_stays_valid(holdfast: Path, tmp_path: Path, soak_out: Path) -> None:
    pack = [need_program("npm"), "pack", "--silent", "--ignore-scripts", GITHUB_PACKAGE]
    with tarfile.open(tmp_path / run(pack, cwd=tmp_path).stdout.strip()) as package:
        member = package.extractfile("package/generated/api.github.com.json")
        assert member is not None
        (tmp_path / "github.json").write_bytes(member.read())
    (tmp_path / "github.yaml").write_text(yaml.dump(load(tmp_path / "github.json"), Dumper=yaml.CSafeDumper))
    figures: dict[str, object] = {}
    for document in [tmp_path / "github.json", tmp_path / "github.yaml"]:
        check_round_trip(holdfast, document)
        began = time.monotonic()
        describe(holdfast, document, "--write")
        figures[document.name] = {"bytes": document.stat().st_size, "seconds": time.monotonic() - began}
    (soak_out / "openapi.json").write_text(json.dumps(figures, indent=2))


def test_a_generated_client_pays_once_and_parses_each_refusal(
    node: Node, processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    document, port = tmp_path / "api.json", free_port()
    document.write_text(DOCUMENTS["fastapi.json"])
    describe(node.program, document, "--write", "--profile", "ietf")
    generator = [sys.executable, "-m", "openapi_python_client", "generate", "--fail-on-warning", "--meta", "none"]
    run([*generator, "--path", document, "--output-path", tmp_path / "shop"])
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    shop, models, charge = map(importlib.import_module, ["shop", "shop.models", "shop.api.default.charge"])

    processes.start("shop", [sys.executable, "-m", "uvicorn", "charges_api:app", "--port", str(port)], cwd=HERE)
    wait_until("the service", lambda: call("GET", f"http://127.0.0.1:{port}/docs").status == 200)
    node.run("ctl", "policy", "apply", "-", *SIGNED, stdin=POLICY)
    route = f'[[route]]\npath = "/v1/charges"\nupstream = ["http://127.0.0.1:{port}"]\nprofile = "ietf"\n'
    gateway = f"http://127.0.0.1:{start_gateway(node, processes, tmp_path, route)}"

    def pay(key: str, cents: object, **options: object) -> Any:
        client = shop.Client(gateway, raise_on_unexpected_status=True, **options)
        return charge.sync_detailed(client=client, body=models.Order(cents), idempotency_key=key)

    with pytest.raises(httpx.TimeoutException):
        pay("order-1", 100, timeout=1)
    wait_until("the charge", lambda: call("GET", f"http://127.0.0.1:{port}/release").json() == [100])
    paid = pay("order-1", 100)
    assert (paid.parsed.number, paid.headers["idempotent-replayed"]) == (1, "true")
    assert pay("order-1", 999).parsed.code == "key-reused"
    assert pay("order-2", "many").parsed.detail[0].loc == ["body", "cents"]
    assert call("GET", f"http://127.0.0.1:{port}/release").json() == [100]

    vectors = json.loads((HERE / "../../sdk/conformance/vectors/problems.json").read_text())["cases"]
    problems = [json.loads(case["body"]) for case in vectors if case["rules"].get("profile") == "ietf"]
    # These are for other methods and paths.
    problems = [problem for problem in problems if problem["status"] not in (404, 405, 501)]
    assert len(problems) > 15
    for problem in problems:
        refusing = httpx.MockTransport(lambda _, problem=problem: httpx.Response(problem["status"], json=problem))
        assert pay("order-3", 1, httpx_args={"transport": refusing}).parsed.code == problem["code"]
