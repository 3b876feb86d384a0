"""A bank behind a gateway charges twice. The commands of the playbook lead from the complaint to the cause."""

import csv
import json
import os
import re
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from nodes import SIGNED, Node, start_node
from support.processes import Process, Processes, run
from support.waiting import wait_until
from support.web import Response, call, free_port

REPOSITORY = Path(__file__).resolve().parents[2]
PAGE = REPOSITORY / "docs/operations/duplicate-write.md"
TWO_EFFECTS = "the number of effects is 2, expected 1"
#: In every request and response, and in no file of an incident.
SECRET = "4242424242424242"
POLICY = """
[policy.charges]
endpoints = ["POST /v1/charges"]
tenants = ["shop"]
severity = "high"
stage = "required"
lease = "5s"
on_lapse = "{on_lapse}"
"""


class Bank(BaseHTTPRequestHandler):
    """Books each charge. After the first one of a key it fails as the request says."""

    booked: list[tuple[str, str, str]]
    may_answer: threading.Event

    def do_POST(self) -> None:
        charge = json.loads(self.rfile.read(int(self.headers["content-length"])))
        key = self.headers["idempotency-key"].strip('"')
        failure = None if any(key == earlier for earlier, _, _ in self.booked) else charge["failure"]
        self.booked.append((key, f"ch_{len(self.booked)}", charge["customer"]))
        if failure == "crash":
            return
        if failure == "slow":
            self.may_answer.wait(60)
        self.send_response(failure if isinstance(failure, int) else 201)
        self.send_header("Location", f"/cards/{SECRET}")
        self.send_header("Content-Length", str(len(SECRET)))
        self.end_headers()
        self.wfile.write(SECRET.encode())


@dataclass(frozen=True)
class Shop:
    """A gateway before the bank, and the folder in which an operator works."""

    node: Node
    folder: Path
    url: str

    def charge(self, key: str, customer: str, failure: str | int | None = None) -> Response:
        body = {"customer": customer, "card": SECRET, "failure": failure}
        return call("POST", self.url, body, {"Idempotency-Key": key, "User-Agent": "till/2.3.1"})

    def charge_twice(self, failure: str | int) -> None:
        """Sends one charge, and retries it as a correct client does."""
        with ThreadPoolExecutor() as pool:
            first = pool.submit(self.charge, "order-7", "cus_42", failure)
            wait_until("the first charge", lambda: any(key == "order-7" for key, _, _ in Bank.booked))
            wait_until("a successful retry", lambda: self.charge("order-7", "cus_42", failure).status == 201)
            Bank.may_answer.set()
            first.result()

    def write_policy(self, on_lapse: str) -> Path:
        (self.folder / "policies.toml").write_text(POLICY.format(on_lapse=on_lapse))
        return self.folder / "policies.toml"

    def shell(self, command: str, **variables: str) -> subprocess.CompletedProcess[str]:
        env = {
            "PATH": f"{self.node.program.parent}:{os.environ['PATH']}",
            "TMPDIR": str(self.folder),
            "HOLDFAST_ADDRESS": f"http://{self.node.address}",
            "HOLDFAST_ACTOR": "tester",
            "HOLDFAST_SDK_CACHE": os.environ.get("HOLDFAST_SDK_CACHE", str(REPOSITORY / "target/sdk")),
        }
        return run(["sh", "-c", command], env=env | variables, cwd=self.folder, check=False, seconds=600)

    def findings(self, *keys: str) -> list[str]:
        """Writes incident.md, and returns the names of its findings."""
        done = self.node.run("incident", "shop", *keys, "--file", self.folder / "incident.md", "--output", "json")
        return [found["finding"] for found in json.loads(done.stdout)["findings"]]

    def scenario_passes(self, flags: str) -> bool:
        done = self.shell(f"sdk/conformance/check incident incident.md {flags}", HOLDFAST_BIN=str(self.node.program))
        assert done.returncode == 0 or TWO_EFFECTS in done.stdout, done.stdout + done.stderr
        return done.returncode == 0


@pytest.fixture
def bank() -> Iterator[int]:
    """The port of a bank without charges."""
    Bank.booked, Bank.may_answer = [], threading.Event()
    with ThreadingHTTPServer(("127.0.0.1", 0), Bank) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield server.server_port
        Bank.may_answer.set()
        server.shutdown()


@pytest.fixture
def shop(node: Node, tmp_path: Path) -> Shop:
    (tmp_path / "sdk").symlink_to(REPOSITORY / "sdk")
    return Shop(node, tmp_path, f"http://127.0.0.1:{free_port()}/v1/charges")


def start_gateway(shop: Shop, bank: int, processes: Processes, policy: Path, route: str = "") -> Process:
    shop.node.run("ctl", "policy", "apply", policy, "--shorten", *SIGNED)
    config = shop.folder / "gateway.toml"
    config.write_text(f"""
        listen = "{shop.url.split("/")[2]}"
        admin_listen = "127.0.0.1:0"
        nodes = ["{shop.node.address}"]
        tenant = "shop"
        [[route]]
        path = "/v1/charges"
        upstream = ["http://127.0.0.1:{bank}"]
        grace = "500ms"
        wait = "100ms"
        {route}
    """)
    gateway = processes.start("gateway", [shop.node.program, "gateway", "--config", config])
    wait_until("a gateway that has the policy", lambda: call("POST", shop.url, b"").status == 400)
    return gateway


@pytest.mark.parametrize("failure", [500, "crash"])
def test_the_playbook_leads_from_a_complaint_to_the_cause(
    shop: Shop, bank: int, processes: Processes, failure: str | int
) -> None:
    cause = "lapsed"
    gateway = start_gateway(shop, bank, processes, shop.write_policy("regrant"))
    shop.charge("order-6", "cus_41")
    shop.charge_twice(failure)
    shop.charge("order-8", "cus_43")
    # It reports its traffic when it stops.
    assert gateway.stop() == 0
    with (shop.folder / "effects.csv").open("w", newline="") as export:
        csv.writer(export).writerows([("key", "effect", "customer"), *Bank.booked])

    blocks: list[str] = re.findall(r"^```sh\n(.*?)\n```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    commands = (block for block in blocks if not re.match(r"(TENANT|ENDPOINT|KEY)=", block))
    known = {"TENANT": "shop", "CUSTOMER": "cus_42", "FROM": "1d"}

    def follow(exit_code: int) -> str:
        done = shop.shell(next(commands), **known)
        assert done.returncode == exit_code, f"{done.args}\n{done.stdout}{done.stderr}"
        return done.stdout

    inventory = follow(0)
    (known["ENDPOINT"],) = set(re.findall(r"POST /\S+", inventory))
    assert "till/2.3.1" in inventory
    (known["KEY"],) = {line.split(",")[0] for line in follow(0).splitlines()}
    assert known["KEY"] in shop.shell('holdfast ctl key list "$TENANT" --endpoint "$ENDPOINT"', **known).stdout

    assert "scenarios in it: 1" in follow(0)
    incident = (shop.folder / "incident.md").read_text()
    for part in (f"| order-7 | {cause} |", "| on_lapse | regrant |", "| till/2.3.1 |", "| set-policies |"):
        assert part in incident.replace("\\", ""), incident
    assert SECRET not in incident
    assert "cus_42" not in incident

    follow(1)
    (planned,) = [line for line in (shop.folder / "plan.csv").read_text().splitlines() if "order-" in line]
    assert "compensate" in planned
    assert "order-7" in planned

    assert TWO_EFFECTS in follow(1)
    # The remedy that the page has for the finding.
    (remedy,) = re.findall(rf'^\| `{cause}` \|.*\|.*`on_lapse = "(\w+)"`.*\|$', PAGE.read_text(), re.MULTILINE)
    shop.write_policy(remedy)
    assert "1 of 1" in follow(0)
    follow(0)
    follow(0)
    assert next(commands, None) is None

    # The file still has the policy of that time.
    shop.node.run("incident", "shop", "order-7", "--file", shop.folder / "later.md")
    assert "| on_lapse | regrant |" in (shop.folder / "later.md").read_text().replace("\\", "")


def test_a_route_that_releases_without_a_flag(shop: Shop, bank: int, processes: Processes) -> None:
    start_gateway(shop, bank, processes, shop.write_policy("regrant"), 'on_failure = "release"')
    shop.charge_twice(500)
    assert shop.findings("order-7") == ["released"]
    assert not shop.scenario_passes("gateway --on-failure release")
    shop.write_policy("hold")
    assert shop.scenario_passes("gateway --on-failure release --policies policies.toml")


@pytest.mark.soak
def test_a_slow_attempt_and_a_middleware_that_does_not_extend(shop: Shop, bank: int, processes: Processes) -> None:
    start_gateway(shop, bank, processes, shop.write_policy("regrant"), 'work_limit = "100ms"')
    shop.charge_twice("slow")
    assert shop.findings("order-7") == ["overtaken", "not-extended", "late"]
    assert not shop.scenario_passes("gateway --policies policies.toml")
    assert not shop.scenario_passes("starlette --only incident-2 --bug lease-extended")
    assert shop.scenario_passes("starlette --only incident-2")
    shop.write_policy("hold")
    assert shop.scenario_passes("gateway --policies policies.toml")


def test_no_scenario_is_invented(shop: Shop, bank: int, processes: Processes) -> None:
    start_gateway(shop, bank, processes, shop.write_policy("hold"))
    for key, customer in (("first", "cus_42"), ("retry", "cus_42"), ("other", "cus_43")):
        shop.charge(key, customer)
    findings = shop.findings("first", "retry", "other", "first", "<b>|*x*")
    assert findings == ["same-request", "same-request", "nothing", "no-record"]
    incident = (shop.folder / "incident.md").read_text()
    assert "<b>|*x*" not in incident
    assert "None: no history shows a cause" in incident
    refused = shop.shell("sdk/conformance/check incident incident.md gateway")
    assert (refused.returncode, "has no scenario" in refused.stderr) == (1, True)


def test_the_file_has_the_last_drill_and_both_policies_but_no_other_key(shop: Shop) -> None:
    shop.node.run("drill", *SIGNED)
    shop.node.run("ctl", "policy", "apply", shop.write_policy("regrant"), "--shorten", *SIGNED)
    for key in ("order-7", "unrelated"):
        reserve = {"tenant": "shop", "key": key, "endpoint": "POST /v1/charges", "fingerprint": "aa", "lease_ms": 1000}
        shop.node.post("/v1/reserve", reserve)
    shop.node.run("ctl", "policy", "apply", shop.write_policy("hold"), "--shorten", *SIGNED)
    for key in ("order-7", "unrelated"):
        resolve = ["ctl", "key", "resolve", "shop", key, "--not-executed", *SIGNED]
        wait_until("a resolved key", lambda resolve=resolve: shop.node.run(*resolve, check=False).returncode == 0)
    shop.node.post(
        "/v1/reserve", {"tenant": "shop", "key": "order-7", "endpoint": "POST /v1/charges", "fingerprint": "aa"}
    )
    assert shop.findings("order-7") == ["resolved", "unfinished"]
    incident = (shop.folder / "incident.md").read_text()
    assert re.search(r"The last drill before the first event: \S+, tenant drill, passed", incident), incident
    assert re.findall(r"lapse \| (\w+) \|", incident) == ["regrant", "hold"]
    assert "unrelated" not in incident


def test_what_a_role_may_not_read_is_unknown(holdfast: Path, processes: Processes, tmp_path: Path) -> None:
    node = start_node(holdfast, processes, tmp_path / "data", "--auth")
    create = ["ctl", "--address", f"unix:{tmp_path}/data/admin.sock", "token", "create", "support", "--role", "viewer"]
    token, file = tmp_path / "token", tmp_path / "incident.md"
    token.write_text(node.run(*create, *SIGNED).stdout)
    done = node.run("incident", "shop", "order-7", "--token-file", token, "--file", file, check=False)
    assert (done.returncode, "could not read records:" in done.stderr) == (1, True), done.stderr
    incident = file.read_text()
    assert "answers forbidden" in incident
    assert "| create-credential |" in incident
    assert "has no record" not in incident
    assert token.read_text().strip() not in incident.replace("\\", "")


def test_bad_input_is_refused_and_nothing_is_written(node: Node, tmp_path: Path) -> None:
    folder = tmp_path / "files"
    folder.mkdir()
    (folder / "old.md").write_text("notes")
    cases: list[tuple[list[str | Path], str]] = [
        (["a", "--file", folder / "old.md"], "exists"),
        (["a", "--file", folder / "missing/new.md"], "cannot write"),
        ([*map(str, range(21)), "--file", folder / "new.md"], "at most 20"),
        (["a b", "--file", folder / "new.md"], "invalid value"),
    ]
    for words, message in cases:
        refused = node.run("incident", "shop", *words, check=False)
        assert (refused.returncode, message in refused.stderr) == (2, True), refused.stderr
    node.process.kill()
    assert node.run("incident", "shop", "a", "--file", folder / "new.md", check=False).returncode == 3
    assert [(file.name, file.read_text()) for file in folder.iterdir()] == [("old.md", "notes")]
