"""The image: what it contains, and that the program works in it with a read-only root and no capabilities."""

import json
import re
import secrets
import ssl
import tarfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from support import REPOSITORY
from support.needs import need_program
from support.network import Host, Network
from support.podman import PODMAN, RUN, built_image
from support.processes import Command, Processes, run
from support.waiting import wait_until
from support.web import call

LOCKED = [*RUN, "--read-only", "--read-only-tmpfs=false", "--cap-drop=all", "--security-opt=no-new-privileges"]
CA_ROOTS = "etc/ssl/certs/ca-certificates.crt"
DEV_FILE = REPOSITORY / "deploy/image/dev.Containerfile"


@pytest.fixture(scope="module")
def image(holdfast: Path) -> Iterator[str]:
    with built_image(holdfast) as name:
        yield name


@pytest.fixture
def volume(image: str) -> Iterator[str]:
    name = run([*PODMAN, "volume", "create"]).stdout.strip()
    yield name
    run([*PODMAN, "volume", "rm", "--force", name])


def on(host: Host) -> Command:
    return [*LOCKED, f"--network=ns:/run/netns/{host.namespace}"]


def test_it_has_one_program_and_public_roots(image: str, tmp_path: Path) -> None:
    container = run([*PODMAN, "create", "--network=none", image]).stdout.strip()
    run([*PODMAN, "export", "--output", tmp_path / "root.tar", container])
    with tarfile.open(tmp_path / "root.tar") as root:
        members = root.getmembers()
        roots = root.extractfile(CA_ROOTS)
        assert roots is not None
        trusted = ssl.create_default_context(cadata=roots.read().decode())
    files = [member for member in members if member.isfile()]
    assert [file.name for file in files if file.mode & 0o111 and ".so." not in file.name] == ["usr/bin/holdfast"]
    assert [file.name for file in files if file.uid != 0 or file.mode & 0o6022] == []
    assert [(member.name, member.mode & 0o777) for member in members if member.uid == 65532] == [
        ("var/lib/holdfast", 0o700)
    ]
    assert trusted.cert_store_stats()["x509_ca"] > 100


def test_a_node_keeps_its_grants_in_the_volume(image: str, volume: str, network: Network, processes: Processes) -> None:
    host = network.add_host()
    api = f"http://{host.address}:7400"
    request = {"tenant": "shop", "key": "order-1", "fingerprint": "aa", "lease_ms": 600_000}
    settings = ["--data-dir=/var/lib/holdfast", "--region=eu", "--partitions=2", "--tenants=any", "--linger-ms=0"]
    settings += [f"--listen={host.address}:7400", "--insecure"]
    outcomes: list[str] = []
    run([*on(host), f"--volume={volume}:/var/lib/holdfast", image, "init", settings[0]])
    for _ in range(2):
        name = f"holdfast-test-{secrets.token_hex(4)}"
        node = processes.start(
            "node", [*on(host), f"--name={name}", f"--volume={volume}:/var/lib/holdfast", image, "server", *settings]
        )
        with network.hub.entered():
            wait_until("the node", lambda: call("GET", f"{api}/healthz").status == 200)
            outcomes.append(call("POST", f"{api}/v1/reserve", request).json()["outcome"])

        pid = json.loads(run([*PODMAN, "inspect", name]).stdout)[0]["State"]["Pid"]
        status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        assert status["Uid"].split() == status["Gid"].split() == ["65532"] * 4
        assert int(status["CapBnd"], 16) == 0
        mounts = [line.split() for line in Path(f"/proc/{pid}/mounts").read_text().splitlines()]
        assert [options.split(",")[0] for _, place, _, options, *_ in mounts if place == "/"] == ["ro"]
        # As process 1 it gets only the signals that it handles.
        assert node.stop() == 0
    assert outcomes == ["granted", "in_progress"]


def test_it_resolves_names_and_trusts_its_roots(
    image: str, holdfast: Path, network: Network, processes: Processes, tmp_path: Path
) -> None:
    host, client = network.add_host(), network.add_host()
    key = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
    run([*key, "-subj", "/CN=CA", "-keyout", "ca.key", "-out", "ca.pem"], cwd=tmp_path)
    signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    signed += ["-addext", "subjectAltName=DNS:store.test"]
    run([*key, "-subj", "/CN=node", "-keyout", "node.key", "-out", "node.pem", *signed], cwd=tmp_path)
    (tmp_path / "ca.pem").chmod(0o644)
    settings = ["--data-dir=data", "--region=eu", "--partitions=1", "--tls-cert=node.pem", "--tls-key=node.key"]
    settings += [f"--listen={host.address}:7400", "--insecure"]
    run([holdfast, "init", settings[0]], cwd=tmp_path)
    processes.start("node", [*host.prefix, holdfast, "server", *settings], cwd=tmp_path)
    dnsmasq = [need_program("dnsmasq"), "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"]
    dns = processes.start("dns", [*host.prefix, *dnsmasq, "--local=/test/", f"--host-record=store.test,{host.address}"])
    wait_until("the name server", lambda: "started" in dns.log())
    with host.entered():
        wait_until("the node", lambda: call("GET", "http://127.0.0.1:7402/readyz").status == 200)

    members = [image, "ctl", "--address=https://store.test:7400", "members"]
    by_dns = [*on(client), f"--dns={host.address}", "--dns-search=."]
    own_roots = f"--volume={tmp_path}/ca.pem:/{CA_ROOTS}:ro"
    assert "voter" in run([*by_dns, own_roots, *members]).stdout
    assert "trusted CA" in run([*by_dns, *members], check=False).stderr
    by_hosts = [*on(client), "--dns=none", f"--add-host=store.test:{host.address}"]
    assert "voter" in run([*by_hosts, own_roots, *members]).stdout


@pytest.fixture
def dev_image(image: str, tmp_path: Path) -> Iterator[str]:
    """The last stage of the image for tests. Nothing is pulled or compiled: `image` stands in for the rest."""
    name = f"{image}-dev"
    # An empty stage would be `image` itself, which podman then removes as an intermediate image.
    text = re.sub(r"(?s)(AS build\n).*?\n\n", r"\1LABEL stage=build\n", DEV_FILE.read_text())
    (tmp_path / "Containerfile").write_text(text)
    bases = [f"--build-arg={argument}={image}" for argument in ("BUILDER", "BASE")]
    run([*PODMAN, "build", "--pull=never", "--layers=false", "--format=docker", *bases, "--tag", name, tmp_path])
    yield name
    run([*PODMAN, "rmi", "--force", name], check=False)


def test_the_image_for_tests_serves_other_hosts(dev_image: str, network: Network, processes: Processes) -> None:
    host, name = network.add_host(), f"holdfast-test-{secrets.token_hex(4)}"
    container = [*RUN, f"--network=ns:/run/netns/{host.namespace}", f"--name={name}", "--health-interval=disable"]
    node = processes.start("dev", [*container, dev_image, "--severity=critical"])
    wait_until("the health check", lambda: run([*PODMAN, "healthcheck", "run", name], check=False).returncode == 0)
    request = {"tenant": "test-1", "key": "order-1", "fingerprint": "aa"}
    with network.hub.entered():
        assert call("POST", f"http://{host.address}:7400/v1/reserve", request).json()["outcome"] == "granted"
    assert node.stop() == 0


def test_the_image_for_tests_has_the_compiler_of_the_sources() -> None:
    version = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["rust-version"]
    assert f"/rust:{version}-" in DEV_FILE.read_text()


@pytest.mark.parametrize(("program", "message"), [("/missing", "is not a program"), ("/bin/true", "is not holdfast")])
def test_another_program_is_refused(program: str, message: str) -> None:
    need_program("podman")
    refused = run([REPOSITORY / "scripts/image", program], check=False)
    assert refused.returncode == 1
    assert message in refused.stderr
