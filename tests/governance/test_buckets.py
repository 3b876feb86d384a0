"""Backups in a real S3 server, and the runbook that restores one without a second charge."""

import base64
import hashlib
import json
import os
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from buckets import Gate, Provider, gate_before, serving
from nodes import SIGNED, Node, start_node, start_server
from reconciling import ENDPOINT, Shop
from support import REPOSITORY
from support.charges import charges
from support.processes import Process, Processes, run
from support.s3 import S3, start_s3
from support.waiting import wait_until
from support.web import call, free_port

UPLOAD = (b"PUT ", b"/identity.0")
PRUNING = (b"<Key>", b"holdfast-data")


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3]:
    folder = tmp_path_factory.mktemp("s3")
    with Processes(folder / "logs") as processes:
        yield start_s3(processes, folder)


@dataclass(frozen=True)
class Site:
    """A node, and its folder in the bucket."""

    s3: S3
    node: Node
    processes: Processes
    folder: Path

    @property
    def url(self) -> str:
        return f"s3://backups/{self.folder.name}"

    def run(self, *words: str | Path, check: bool = True, **env: str) -> subprocess.CompletedProcess[str]:
        return run([self.node.program, *words], env=self.s3.environment() | env, check=check)

    def command(self, keep: int = 1) -> list[str]:
        return ["ctl", "--address", self.node.address, "backup", "--to", self.url, "--keep", str(keep)]

    def back_up(self, keep: int = 1) -> str:
        return self.run(*self.command(keep)).stdout.split()[0]

    def back_up_until(self, gate: Gate) -> Process:
        process = self.processes.start("backup", [self.node.program, *self.command()], self.s3.environment(gate.port))
        wait_until("the backup at the gate", gate.reached.is_set)
        return process

    def objects(self, kind: str = "data") -> dict[str, int]:
        return self.s3.objects(f"{self.folder.name}/holdfast-{kind}")

    def needed_by(self, backup: str) -> set[str]:
        index = json.loads(self.s3.call("GET", backup.removeprefix("s3://backups/")))
        return {
            f"{self.folder.name}/holdfast-data/{file['source']}.{part}"
            for file in index["backup"]["files"]
            for part, _ in enumerate(range(0, file["bytes"], file["part_bytes"]))
        }

    def order(self, key: str, size: int = 100) -> str:
        shop, body = Shop(self.node, self.folder), base64.b64encode(os.urandom(size)).decode()
        shop.finish("complete", key, shop.reserve(key), envelope={"status": 201, "headers": [], "body_base64": body})
        return body

    def fill(self, rounds: int, orders: int) -> int:
        """Stores responses in many tables, since each backup makes the node write some. Returns the last one's size."""
        for batch in range(rounds):
            for number in range(orders):
                self.order(f"order-{batch}-{number}", 200_000)
            self.node.run("ctl", "backup", "--to", self.folder / "local", "--keep=1", "--max-speed=1GiB")
        return sum(file.stat().st_size for file in (self.folder / "local").iterdir())

    def restore(self, backup: str) -> Shop:
        self.node.process.kill()
        data = self.folder / "restored"
        self.run("restore", "--from", backup, "--data-dir", data, "--retention", "7d", *SIGNED)
        node = start_node(self.node.program, self.processes, data)
        node.run("ctl", "accept-loss", "--yes", *SIGNED)
        return Shop(node, self.folder)


@pytest.fixture
def site(s3: S3, node: Node, processes: Processes, tmp_path: Path) -> Site:
    return Site(s3, node, processes, tmp_path)


@pytest.fixture
def provider(s3: S3) -> Iterator[Provider]:
    with serving(started := Provider(s3)):
        yield started


def test_a_later_backup_sends_what_is_new_and_restores_by_itself(site: Site) -> None:
    bodies = {f"order-{number}": site.order(f"order-{number}", 200_000) for number in range(50)}
    site.back_up()
    first = site.objects()
    bodies["later"] = site.order("later")
    second = site.back_up()
    assert sum(size for name, size in site.objects().items() if name not in first) < sum(first.values()) / 5
    assert site.objects().keys() == site.needed_by(second)
    shop = site.restore(site.url)
    assert all(shop.reserve(key)["envelope"]["body_base64"] == body for key, body in bodies.items())


@pytest.mark.parametrize("is_bucket", [True, False], ids=["bucket", "folder"])
def test_a_backup_is_reported_in_json(site: Site, is_bucket: bool) -> None:
    place = site.url if is_bucket else site.folder / "local"
    command = ["ctl", "--address", site.node.address, "backup", "--to", place, "--keep=1", "--output=json"]
    first, second = (json.loads(site.run(*command).stdout) for _ in range(2))
    assert (first["removed_backups"], second["removed_backups"]) == (0, 1)
    assert second["bytes"] >= second["sent_bytes"] > 0
    site.run("restore", "--check", second["backup"])


@pytest.mark.parametrize("request_texts", [UPLOAD, PRUNING], ids=["upload", "pruning"])
def test_a_killed_backup_harms_no_other(site: Site, request_texts: tuple[bytes, ...]) -> None:
    site.order("first")
    first = site.back_up()
    with gate_before(site.s3, *request_texts) as gate:
        site.back_up_until(gate).kill()
    assert (first in site.run("restore", "--check", site.url).stdout) == (request_texts == UPLOAD)
    (mark,) = site.objects("running")
    assert mark in site.run(*site.command()).stderr
    site.s3.call("DELETE", mark)
    assert site.needed_by(site.back_up()) == site.objects().keys()
    assert site.restore(site.url).reserve("first")["outcome"] == "replay"


@pytest.mark.parametrize(("outage_seconds", "orders"), [(0, 15), pytest.param(65, 400, marks=pytest.mark.soak)])
def test_an_outage_and_a_kill_send_little_twice(
    s3: S3, provider: Provider, holdfast: Path, processes: Processes, tmp_path: Path, outage_seconds: int, orders: int
) -> None:
    """The quick outage outlasts the retries of the provider's client. In the long one, the node ends the transfer."""
    # A kill loses the four tables that are on their way, so the node needs many more than four.
    site = Site(s3, start_server(holdfast, processes, tmp_path / "data", partitions=16), processes, tmp_path)
    size = site.fill(3, orders)
    command, env = [site.node.program, *site.command()], site.s3.environment(provider.port)

    def refuse_from(share: float) -> None:
        def refusal(request: BaseHTTPRequestHandler) -> tuple[int, str] | None:
            if refused or (request.command == "PUT" and sum(provider.stored) > size * share):
                refused.append(time.monotonic())
            return (503, "SlowDown") if refused else None

        refused: list[float] = []
        outages.append(refused)
        provider.refusal = refusal

    outages: list[list[float]] = []
    refuse_from(0.2)
    killed = site.processes.start("backup", command, env)
    wait_until("a warning or an error", killed.log)
    assert "retrying for up to" in killed.log()
    wait_until("the end of the outage", lambda: time.monotonic() - outages[0][0] >= outage_seconds, seconds=120)
    refuse_from(0.5)
    wait_until("half of the upload", lambda: outages[1], seconds=120)
    killed.kill()
    provider.refusal = lambda _: None
    wait_until("the end of the transfer", lambda: not (site.folder / "data/snapshots/out/backup").exists())
    finished = run(command, env=env)
    report = f"{killed.log()}{finished.stdout}{finished.stderr}sent {sum(provider.stored)} for {size} bytes\n"
    (Path(os.environ.get("HOLDFAST_SOAK_OUT", site.folder)) / "outage.txt").write_text(report)
    assert sum(provider.stored) < size * 1.3, report
    site.run("restore", "--check", site.url)


def test_a_transfer_that_the_node_breaks_off_is_continued(site: Site, provider: Provider) -> None:
    size = site.fill(2, 15)
    with serving(gate := Gate(int(site.node.address.split(":")[1]), ())):
        gate.opened.set()
        gate.breaks_after = size * 3 // 4
        command = replace(site, node=replace(site.node, address=f"127.0.0.1:{gate.port}")).command()
        finished = run([site.node.program, *command], env=site.s3.environment(provider.port))
    assert "the tables that are missing" in finished.stderr
    assert sum(provider.stored) < size * 1.2
    site.run("restore", "--check", site.url)


@pytest.mark.parametrize("fault", ["archived", "overwritten"])
def test_a_complete_backup_can_be_read(site: Site, provider: Provider, fault: str) -> None:
    site.order("first", 100_000)
    site.back_up()
    size, table = max((size, name) for name, size in site.objects().items() if name.endswith(".sst.0"))
    if fault == "archived":
        provider.refusal = lambda request: (403, "InvalidObjectState") if request.path.endswith(table) else None
    else:
        site.s3.call("PUT", table, bytes(size))
    env = site.s3.environment(provider.port)
    second = run([site.node.program, *site.command()], env=env)
    run([site.node.program, "restore", "--check", site.url], env=env)
    assert "earlier backups cannot be restored" in second.stderr


@pytest.mark.parametrize(
    ("method", "status", "text"),
    [
        ("PUT", 400, "<Error><Code>RequestTimeout</Code><Message>Idle connection</Message></Error>"),
        (
            "POST",
            200,
            "<DeleteResult><Error><Key>k</Key><Code>InternalError</Code><Message>Again</Message></Error></DeleteResult>",
        ),
    ],
)
def test_a_passing_failure_without_a_5xx_is_retried(
    site: Site, provider: Provider, method: str, status: int, text: str
) -> None:
    site.order("first")
    first = site.back_up().removeprefix("s3://backups/")
    failures = [(status, text)]

    def refusal(request: BaseHTTPRequestHandler) -> tuple[int, str] | None:
        answer = failures.pop() if failures and request.command == method else None
        # S3 names the object that it has not deleted, here that of the first backup.
        return answer and (answer[0], answer[1].replace("<Key>k<", f"<Key>{first}<"))

    provider.refusal = refusal
    second = run([site.node.program, *site.command()], env=site.s3.environment(provider.port))
    assert (failures, "retrying for up to" in second.stderr) == ([], True), second.stderr
    assert first not in site.objects("")


def test_object_lock_works_with_the_variable_that_the_error_names(site: Site, provider: Provider) -> None:
    text = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters"
    provider.refusal = lambda request: (
        (400, text) if request.command == "PUT" and "x-amz-checksum-sha256" not in request.headers else None
    )
    command, env = [site.node.program, *site.command()], site.s3.environment(provider.port)
    assert "AWS_CHECKSUM_ALGORITHM=sha256" in run(command, env=env, check=False).stderr
    run(command, env=env | {"AWS_CHECKSUM_ALGORITHM": "sha256"})
    site.run("restore", "--check", site.url)


def test_an_empty_cluster_with_the_same_id_prunes_only_its_own_backups(
    s3: S3, holdfast: Path, processes: Processes, tmp_path: Path
) -> None:
    def create(name: str) -> Site:
        return Site(s3, start_server(holdfast, processes, tmp_path / name), processes, tmp_path)

    def back_up(site: Site, to: str | Path) -> subprocess.CompletedProcess[str]:
        return site.run("ctl", "--address", site.node.address, "backup", "--keep=1", "--to", to)

    lost = create("lost")
    lost.order("first")
    kept = {to: back_up(lost, to).stdout.split()[0] for to in [lost.url, tmp_path / "local"]}
    lost.node.process.kill()
    empty = create("empty")
    # Its log becomes the longer one.
    for number in range(20):
        empty.order(f"order-{number}")
    for to, backup in kept.items():
        assert "removed: 0" in back_up(empty, to).stdout
        for _ in range(2):
            empty.node.run("ctl", "rotate-cluster-key", "--end-running", *SIGNED)
        second = back_up(empty, to)
        assert "removed: 1" in second.stdout
        assert backup in second.stderr
        empty.run("restore", "--check", backup)
    unnamed = empty.run("restore", "--check", lost.url, check=False)
    assert unnamed.returncode == 1
    assert kept[lost.url] in unnamed.stderr


@pytest.mark.parametrize("rotations", [0, 2])
@pytest.mark.parametrize("is_restored", [True, False])
def test_the_data_of_an_old_backup_tells_a_restored_cluster_from_an_empty_one(
    s3: S3, holdfast: Path, processes: Processes, tmp_path: Path, is_restored: bool, rotations: int
) -> None:
    site = Site(s3, start_server(holdfast, processes, tmp_path / "lost"), processes, tmp_path)

    def back_up_without_origin(of: Site, name: str) -> str:
        """As 0.5.0 does, after compactions have left no table in common."""
        url = of.back_up(keep=9)
        path = url.removeprefix("s3://backups/")
        index = json.loads(site.s3.call("GET", path))
        index["backup"]["manifest"].pop("origin", None)
        for file in index["backup"]["files"]:
            file["table_id"] = file["table_id"] and name
        index["sha256"] = hashlib.sha256(json.dumps(index["backup"]).encode()).hexdigest()
        site.s3.call("PUT", path, json.dumps(index).encode())
        return url

    site.order("first")
    older = site.node.run("ctl", "backup", "--to", site.folder / "local", "--keep=1").stdout.split()[0]
    for number in range(40):
        site.order(f"order-{number}")
    longer = back_up_without_origin(site, "before")
    site.node.process.kill()
    if is_restored:
        site.run("restore", "--from", older, "--data-dir", tmp_path / "next", *SIGNED)
    node = start_server(holdfast, processes, tmp_path / "next")
    node.run("ctl", "accept-loss", "--yes", *SIGNED)
    for _ in range(rotations):
        node.run("ctl", "rotate-cluster-key", "--end-running", *SIGNED)
    newest = back_up_without_origin(replace(site, node=node), "after")
    node.process.kill()

    checked = site.run("restore", "--check", site.url)
    assert newest in checked.stdout
    assert longer in checked.stderr
    command = ["restore", "--data-dir", site.folder / "again", *SIGNED, "--from"]
    unnamed = site.run(*command, site.url, check=is_restored)
    if not is_restored:
        assert unnamed.returncode == 1
        assert longer in unnamed.stderr
        site.run(*command, longer)


def test_a_restored_cluster_prunes_the_backup_that_it_came_from(site: Site) -> None:
    site.order("first")
    restored = replace(site, node=site.restore(site.back_up()).node)
    assert (site.folder / "restored/last-backup").read_text() == ""
    second = restored.run(*restored.command())
    assert ("removed: 1" in second.stdout, second.stderr) == (True, "")


def test_two_backups_at_once_are_both_whole(site: Site) -> None:
    site.order("first")
    site.back_up()
    with gate_before(site.s3, *UPLOAD) as gate:
        slow = site.back_up_until(gate)
        wait_until("the end of the transfer", lambda: not (site.folder / "data/snapshots/out/backup").exists())
        quick = site.run(*site.command())
        assert "another one runs" in quick.stderr
        site.run("restore", "--check", quick.stdout.split()[0])
        gate.opened.set()
        assert slow.child.wait(120) == 0
    assert site.restore(slow.log().split()[0]).reserve("first")["outcome"] == "replay"


def test_a_damaged_or_missing_object_is_named_and_sent_again(site: Site) -> None:
    site.order("first", 100_000)
    site.back_up()
    size, table = max((size, name) for name, size in site.objects().items() if name.endswith(".sst.0"))
    for method, body, message in [("PUT", bytes(size), " has other bytes"), ("DELETE", None, ".0 is missing")]:
        site.s3.call(method, table, body)
        checked = site.run("restore", "--check", site.url, check=False)
        assert checked.returncode == 1
        assert Path(table).stem + message in checked.stderr
    site.run("restore", "--check", site.back_up())


def test_refused_credentials_make_no_backup_and_leave_its_age(site: Site) -> None:
    def has_backup() -> bool:
        return "holdfast_backup_age_seconds +Inf" not in call("GET", f"http://{site.node.address}/metrics").text

    refused = site.run(*site.command(), check=False, AWS_SECRET_ACCESS_KEY="wrong")
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "credentials" in refused.stderr
    assert not has_backup()
    site.back_up()
    assert has_backup()


def test_a_system_without_ca_certificates_is_named_as_the_cause(site: Site) -> None:
    (site.folder / "empty").mkdir()
    failed = site.run(*site.command(), check=False, SSL_CERT_FILE=os.devnull, SSL_CERT_DIR=str(site.folder / "empty"))
    assert failed.returncode != 0
    assert "No CA certificates" in failed.stderr


def test_a_restore_repeats_the_erasures_of_later_backups_and_lists(site: Site) -> None:
    bodies = {key: site.order(key) for key in ["kept", "in-backup", "in-list"]}
    first = site.back_up()
    site.node.run("ctl", "data", "erase", "shop", "--key", "in-backup", *SIGNED)
    site.back_up(keep=2)
    site.node.run("ctl", "data", "erase", "shop", "--key", "in-list", *SIGNED)
    listed = site.node.run("ctl", "data", "erasures").stdout
    site.s3.call("PUT", f"{site.folder.name}/erasures-1.json", listed.encode("utf-16"))
    shop = site.restore(first)
    assert [key for key, body in bodies.items() if body in str(shop.reserve(key))] == ["kept"]


def test_the_runbook_charges_each_payment_once(site: Site) -> None:
    port = free_port()
    bank = site.processes.start("bank", ["python3", REPOSITORY / "deploy/compose/payments.py", "127.0.0.1", str(port)])
    wait_until("the bank", lambda: call("GET", f"http://127.0.0.1:{port}"))
    policy = f'[policy.charges]\nendpoints = ["{ENDPOINT}"]\nseverity = "critical"\nstage = "required"\nowner = "ada"\n'
    site.node.run("ctl", "policy", "apply", "-", *SIGNED, stdin=policy)

    def start_gateway(node: Node) -> str:
        address, admin = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        settings = site.folder / f"gateway-{address}.toml"
        route = f'[[route]]\npath = "/v1/charges"\nupstream = ["http://127.0.0.1:{port}"]\n'
        settings.write_text(f'nodes = ["{node.address}"]\ntenant = "shop"\n{route}')
        flags = ["--config", settings, "--listen", address, "--admin-listen", admin]
        site.processes.start("gateway", [node.program, "gateway", *flags])
        wait_until("the gateway", lambda: call("GET", f"http://{admin}/healthz").json()["store"]["reachable"])
        return f"http://{address}/v1/charges"

    def pay(key: str) -> dict[str, str]:
        return call("POST", gateway, {"cents": 100}, {"Idempotency-Key": key}).json()

    gateway = start_gateway(site.node)
    paid = {"before": pay("before")}
    site.back_up()
    paid["after"] = pay("after")

    shop = site.restore(site.url)
    assert "flagged as possible duplicates" in shop.node.run("ctl", "status").stdout
    shop.write_effects((key, response["payment"]) for key, response in paid.items())
    assert shop.reconcile() == {("after", "unknown_key", "complete")}
    shop.apply()
    gateway = start_gateway(shop.node)
    assert pay("before") == paid["before"]
    assert pay("after")["code"] == "replay-unavailable"
    assert "payment" in pay("new")
    assert charges("/v1/charges", bank) == 3


@pytest.mark.soak
def test_what_a_backup_sends_after_a_hundredth_of_the_keys_has_turned_over(site: Site, soak_out: Path) -> None:
    keys = int(os.environ.get("SOAK_KEYS", "400000"))
    policy = '[policy.old]\nendpoints = ["*"]\ntenants = ["old"]\nseverity = "high"\nretention = "10m"\n'
    site.node.run("ctl", "policy", "apply", "-", "--shorten", *SIGNED, stdin=policy)

    def add(tenant: str, count: int) -> None:
        flags = ["--session", "--body-bytes=8192", "--replay-share=0", "--warmup=1ms", "--attempts=4"]
        target = ["--address", site.node.address, "--tenant", tenant, "--cycles", str(count)]
        run([site.node.program, "bench", *flags, *target], seconds=600)

    def back_up() -> str:
        command = [site.node.program, *site.command(), "--max-speed=1GiB"]
        process = site.processes.start("backup", command, site.s3.environment())
        _, status, usage = os.wait4(process.child.pid, 0)
        assert status == 0, process.log()
        return f"{process.log()}peak memory: {usage.ru_maxrss // 1024} MiB\n"

    old = Shop(site.node, site.folder, "old")
    add(old.tenant, keys // 100)
    add("shop", keys)
    unexpired = len(old.states())
    assert unexpired >= keys // 100, "the oldest keys have expired during the fill: lower SOAK_KEYS"
    whole = back_up()
    wait_until("the expiry of the oldest keys", lambda: not old.states(), seconds=600)
    add("shop", keys // 100)
    (soak_out / "bucket.txt").write_text(f"{whole}after {unexpired} of {keys} keys have turned over:\n{back_up()}")
