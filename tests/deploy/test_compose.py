"""deploy/compose.yaml: its commands as processes in network namespaces, and the file itself under podman.

No image is pulled. Debian's Prometheus and Python stand in for theirs, and Grafana does not run.
"""

import json
import secrets
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from support import REPOSITORY
from support.charges import FAILING, assert_charged_once, policy_of
from support.dashboards import NAMES
from support.needs import need_program
from support.network import Network
from support.podman import PODMAN, built_image
from support.processes import Process, Processes, run
from support.prometheus import Prometheus
from support.waiting import wait_until
from support.web import Response, call

DEPLOY = REPOSITORY / "deploy"
SERVICES: dict[str, Any] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
REGIONS = ["eu", "us", "ap"]


def mounts(service: Any) -> dict[str, str]:
    """The source of each path in the container."""
    return {target: source for source, target, *_ in (volume.split(":") for volume in service["volumes"])}


def charge(gateway: str, key: str, amount: int = 100) -> Response:
    return call("POST", f"{gateway}/v1/charges", {"amount": amount}, {"Idempotency-Key": key})


def paid(gateway: str, key: str) -> Response:
    """Retries a charge until it succeeds."""
    return wait_until(f"the charge {key}", lambda: found if (found := charge(gateway, key)).status == 201 else None)


def check_payments_and_metrics(gateway: str, prometheus: Prometheus) -> None:
    first = paid(gateway, "order-7")
    again = charge(gateway, "order-7")
    assert (again.body, again.headers["idempotent-replayed"]) == (first.body, "true")
    assert charge(gateway, "order-7", amount=999).status == 409
    wait_until("all targets to be up", lambda: prometheus.instant("count(up == 1) == 4"))
    retries = 'holdfast_gateway_client_requests_total{client_version=~"shop-app/.*", verdict="replayed"}'
    wait_until("a retry of the sample customers", lambda: prometheus.instant(retries))
    assert "HoldfastNodeDown" in call("GET", f"{prometheus.url}/api/v1/rules").text


def test_ports_are_on_loopback_and_mounted_files_exist() -> None:
    for service in SERVICES.values():
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", []))
        assert all((DEPLOY / source).exists() for source in mounts(service).values() if source.startswith("."))


def test_grafana_is_provisioned_with_what_the_file_has() -> None:
    grafana = SERVICES["grafana"]

    def provisioned(kind: str) -> Any:
        folder = DEPLOY / mounts(grafana)[f"/etc/grafana/provisioning/{kind}"]
        return yaml.safe_load((folder / "holdfast.yml").read_text())

    path = provisioned("dashboards")["providers"][0]["options"]["path"]
    assert sorted(file.stem for file in (DEPLOY / mounts(grafana)[path]).iterdir()) == NAMES
    assert grafana["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"] in [f"{path}/{n}.json" for n in NAMES]
    (source,) = provisioned("datasources")["datasources"]
    assert source["url"] == f"http://prometheus:{SERVICES['prometheus']['ports'][0].split(':')[-1]}"
    scraping = yaml.safe_load((DEPLOY / "compose/prometheus.yml").read_text())["global"]
    assert source["jsonData"]["timeInterval"] == scraping["scrape_interval"]


def unpack(service: Any, root: Path) -> Callable[[str], str]:
    """Creates the volumes of a service under `root`. Returns a function that moves their paths in a text there."""
    for target, source in mounts(service).items():
        place = Path(f"{root}{target}")
        place.parent.mkdir(parents=True, exist_ok=True)
        if source.startswith("."):
            place.symlink_to(DEPLOY / source)
        else:
            place.mkdir()

    def relocate(text: str) -> str:
        flag, equals, path = text.rpartition("=")
        return f"{flag}{equals}{root}{path}" if path.startswith(tuple(mounts(service))) else text

    return relocate


def test_commands_run_without_containers(
    holdfast: Path, network: Network, processes: Processes, tmp_path: Path
) -> None:
    hosts = {name: network.add_host() for name in SERVICES if name != "grafana"}
    (tmp_path / "hosts").write_text("".join(f"{host.address} {name}\n" for name, host in hosts.items()))
    # `ip netns exec` gives each command mounts of its own.
    with_names = ["sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', tmp_path / "hosts"]
    started: dict[str, Process] = {}
    for name, host in hosts.items():
        service = SERVICES[name]
        relocate = unpack(service, tmp_path / name)
        command = [relocate(word) for word in service["command"]]
        if name == "prometheus":
            command.insert(0, need_program("prometheus"))
        elif command[0] == "python3":
            command[0] = sys.executable
        else:
            command.insert(0, str(holdfast))
        environment = {key: relocate(value) for key, value in service.get("environment", {}).items()}
        started[name] = processes.start(name, [*host.prefix, *with_names, *command], environment)

    run([holdfast, "init"], env={"HOLDFAST_DATA_DIR": str(tmp_path / "eu/var/lib/holdfast")})
    for name in REGIONS:
        check = [*hosts[name].prefix, holdfast, *SERVICES[name]["healthcheck"]["test"][2:]]
        wait_until(f"{name} to be healthy", lambda check=check: run(check, check=False).returncode == 0)
    apply = [*hosts["eu"].prefix, holdfast, "ctl", "policy", "apply", "-", "--actor=ada", "--reason=test"]
    run([*apply, "--shorten"], stdin=policy_of("laptop.md"))
    with network.hub.entered():
        prometheus = Prometheus(f"http://{hosts['prometheus'].address}:9090")
        gateway = f"http://{hosts['gateway'].address}:8080"
        check_payments_and_metrics(gateway, prometheus)
        assert_charged_once(
            [lambda: call("POST", gateway + FAILING, {}, {"Idempotency-Key": "8"})], started["payments"]
        )


def stand_ins(folder: Path, image: str) -> Path:
    """Builds an empty image, and returns a compose file that runs the programs of this machine in it."""
    (folder / "root/prometheus").mkdir(parents=True)
    for name in ("lib", "lib64"):
        (folder / "root" / name).symlink_to(f"usr/{name}")
    (folder / "Containerfile").write_text("FROM scratch\nCOPY --chown=65534:65534 root/ /\nUSER 65534:65534\n")
    run([*PODMAN, "build", "--layers=false", "--tag", image, folder])
    common = {"image": image, "volumes": ["/usr:/usr:ro", f"{need_program('prometheus')}:/opt/prometheus:ro"]}
    services = {
        "payments": common,
        "customers": common,
        "prometheus": common | {"entrypoint": ["/opt/prometheus"]},
        "grafana": common | {"command": ["python3", "-m", "http.server", "--directory=/etc/grafana", "3000"]},
    }
    (folder / "stand-ins.yaml").write_text(json.dumps({"services": services}))
    return folder / "stand-ins.yaml"


@pytest.mark.soak
def test_file_starts_under_podman_and_survives_a_lost_region(holdfast: Path, network: Network, tmp_path: Path) -> None:
    project = f"holdfast-test-{secrets.token_hex(4)}"
    stand_in = f"localhost/{project}"
    # The default limits of podman are above the hard limits of some machines.
    limits = '[containers]\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]\n[engine]\nruntime = "runc"\n'
    (tmp_path / "containers.conf").write_text(limits)
    # The bridge, its firewall rules and the published ports are in a namespace, not on this machine.
    inside = [need_program("nsenter"), f"--net=/run/netns/{network.hub.namespace}"]
    need_program("iptables")

    with built_image(holdfast) as image, network.hub.entered():
        files = ["--file", DEPLOY / "compose.yaml", "--file", stand_ins(tmp_path / "stand-in", stand_in)]
        environment = {"CONTAINERS_CONF": str(tmp_path / "containers.conf"), "HOLDFAST_IMAGE": image}

        def compose(*arguments: str, check: bool = True) -> int:
            command = [*inside, sys.executable, "-m", "podman_compose", "--project-name", project, *files, *arguments]
            done = run(command, env=environment, check=check, seconds=600)
            sys.stdout.write(done.stdout[-6000:] + done.stderr[-6000:])
            return done.returncode

        def ctl(region: str, *arguments: str) -> bool:
            return compose("exec", "-T", region, "holdfast", "ctl", *arguments, check=False) == 0

        gateway = "http://127.0.0.1:8080"
        try:
            compose("up", "--detach")
            compose("exec", "-T", "eu", "holdfast", "init")
            check_payments_and_metrics(gateway, Prometheus("http://127.0.0.1:9090"))
            assert call("GET", "http://127.0.0.1:3000/dashboards/holdfast/region.json").status == 200
            assert all(call("GET", f"http://127.0.0.1:{port}/healthz").status == 200 for port in (7510, 7520, 7530))
            run([*PODMAN, "healthcheck", "run", f"{project}_eu_1"])
            first = paid(gateway, "order-7").body

            # The steps of docs/guides/deploy/laptop.md.
            assert all(ctl("us", "home", "consistency", home, "global", "--reason", "a test") for home in REGIONS)
            compose("kill", "eu")
            assert paid(gateway, "order-7").body == first
            for number in range(12):
                paid(gateway, f"order-without-eu-{number}")
            compose("start", "eu")
            wait_until("eu to return", lambda: ctl("eu", "status") and ctl("eu", "homes"))

            compose("down")
            compose("up", "--detach")
            assert paid(gateway, "order-7").body == first
        finally:
            compose("logs", "--tail=10", check=False)
            compose("down", "--volumes", check=False)
            run([*PODMAN, "rmi", stand_in], check=False)
