"""The Debian package on Debian machines, and the guides for three machines and three regions, command by command."""

import json
import re
import shutil
import tomllib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from support import REPOSITORY
from support.charges import FAILING, assert_charged_once, start_service
from support.guides import LOGIN, READY, shell_blocks
from support.machines import Machine, Workstation, booted, build_packages, make_refused_system_calls_fatal, unbooted
from support.needs import need_program
from support.network import Host, Network
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import Response, call

pytestmark = pytest.mark.soak

UNITS = "holdfast.service holdfast-gateway.{service,socket} holdfast-{backup,governance}.{service,timer}"
SINGLE_NODE = 'region = "eu"\ndata_dir = "/var/lib/holdfast"\npartitions = 2\nlinger_ms = 0'
INIT = "holdfast init --data-dir /var/lib/holdfast"
ORDERS_DURING_A_RESTART = """
    order() { curl -fsS -X POST -H "idempotency-key: $1" "127.0.0.1:8080/v1/charges$2"; }
    count=0
    order slow '?slow' & slow=$!
    systemctl restart holdfast-gateway & restart=$!
    while kill -0 $restart; do order "restart-$((++count))" ''; done
    wait $slow; wait $restart"""


@pytest.fixture(scope="module")
def packages(holdfast: Path, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """A package, and one that was built later."""
    return build_packages(holdfast, holdfast, tmp_path_factory.mktemp("packages"))


@pytest.fixture
def machine(debian: Path, network: Network, processes: Processes, tmp_path: Path) -> Iterator[Machine]:
    with booted(debian, tmp_path / "machine", network.add_host(), processes) as started:
        yield started


def test_lintian_has_no_warning(packages: tuple[Path, Path]) -> None:
    run([need_program("lintian"), "--fail-on=error,warning", packages[1]], seconds=900)


def test_settings_and_data_outlast_an_upgrade_and_a_purge(debian: Path, tmp_path: Path) -> None:
    with unbooted(debian, tmp_path / "machine") as machine:
        assert "nothing runs until it is configured" in machine.run("dpkg -i /opt/old.deb").stdout
        assert machine.run(f"systemd-analyze verify --man=no {UNITS} 2>&1").stdout == ""
        assert machine.run("find /etc/systemd -name 'holdfast*'").stdout == ""
        assert machine.run("stat -c '%U %a' /var/{lib,backups}/holdfast").stdout == "holdfast 700\n" * 2
        machine.run("dpkg --purge holdfast")
        assert machine.run("find /etc /usr /var -xdev -name 'holdfast*'").stdout == ""

        machine.run("dpkg -i /opt/old.deb; mkdir /etc/holdfast; systemctl enable holdfast holdfast-backup.timer")
        files = "/etc/holdfast/node.toml /var/lib/holdfast/data /var/backups/holdfast/backup"
        machine.run(f"echo mine | tee {files}")
        assert "nothing was restarted" in machine.run("dpkg -i /opt/new.deb").stdout
        machine.run(
            "systemctl is-enabled holdfast; dpkg -r holdfast; dpkg -i /opt/new.deb; systemctl is-enabled holdfast"
        )

        assert "/var/lib/holdfast was not removed" in machine.run("dpkg --purge holdfast").stdout
        assert machine.run(f"cat {files}; stat -c %U /var/lib/holdfast").stdout == "mine\n" * 3 + "holdfast\n"
        assert machine.run("find /etc/systemd /usr -name 'holdfast*'").stdout == ""


def test_a_node_restarts_after_a_crash_but_not_after_an_exit_code(machine: Machine) -> None:
    machine.run("dpkg -i /opt/old.deb")
    for unit in ["holdfast", "holdfast-gateway"]:
        assert "Assertion failed" in machine.run(f"systemctl start {unit}", check=False).stderr

    def fails_once(settings: str, code: str) -> None:
        machine.write("etc/holdfast/node.toml", settings)
        machine.run("systemctl start holdfast")
        wait_until("the failure", lambda: machine.show("holdfast", "ActiveState") == "failed")
        assert (machine.show("holdfast", "ExecMainStatus"), machine.show("holdfast", "NRestarts")) == (code, "0")

    fails_once("misspelt = 1", "2")
    # The user may write there, but the unit may not.
    machine.run("holdfast init --data-dir /var/backups/holdfast")
    fails_once('region = "eu"\ndata_dir = "/var/backups/holdfast"', "1")

    machine.write("etc/holdfast/node.toml", SINGLE_NODE)
    machine.run(f"{INIT}; systemctl start holdfast; {READY}")
    machine.run("systemctl kill --signal=KILL holdfast")
    wait_until("the restart", lambda: machine.show("holdfast", "NRestarts") == "1")
    machine.run(READY)


def test_the_timer_makes_backups_that_can_be_restored(machine: Machine) -> None:
    machine.run("dpkg -i /opt/old.deb")
    make_refused_system_calls_fatal(machine)
    machine.write("etc/holdfast/node.toml", SINGLE_NODE)
    machine.write("etc/hosts", "127.0.0.1 store.test")
    machine.write("etc/holdfast/backup.env", "HOLDFAST_ADDRESS=http://store.test:7400\nKEEP=2")
    often = "[Timer]\nOnCalendar=*:*:0/3\nRandomizedDelaySec=0\nAccuracySec=1ms"
    machine.write("etc/systemd/system/holdfast-backup.timer.d/often.conf", often)
    machine.run(f"{INIT}; systemctl daemon-reload; systemctl start holdfast; {READY}")
    machine.run("holdfast ctl tenant create shop --reason test; holdfast ctl snapshot")

    machine.run("systemctl start holdfast-backup.timer")
    backups = machine.root / "var/backups/holdfast"
    first = wait_until("a backup", lambda: min(backups.glob("holdfast-*.tar"), default=None))
    wait_until("the first backup to be removed", lambda: not first.exists())
    machine.run("systemctl stop holdfast-backup.timer; systemctl start holdfast-backup")
    kept = sorted(backups.iterdir())
    assert len(kept) == 2
    assert metric(machine, "holdfast_backup_age_seconds") < 120

    machine.run("systemctl stop holdfast; find /var/lib/holdfast -mindepth 1 -delete")
    assert machine.run("systemctl start holdfast-backup", check=False).returncode != 0
    assert sorted(backups.iterdir()) == kept
    restore = f"holdfast restore --from /var/backups/holdfast/{kept[1].name} --data-dir /var/lib/holdfast --reason test"
    machine.run(f"runuser -u holdfast -- {restore}; systemctl start holdfast; {READY}")
    assert "shop" in machine.run("holdfast ctl tenant list").stdout
    assert "accept-loss" in machine.run("holdfast ctl status", check=False).stdout
    assert "callers are served" in machine.run("holdfast ctl accept-loss --yes --reason test").stdout


def test_the_timer_shows_the_due_reviews(machine: Machine) -> None:
    machine.run("dpkg -i /opt/old.deb")
    make_refused_system_calls_fatal(machine)
    machine.write("etc/holdfast/node.toml", SINGLE_NODE)
    machine.write("etc/holdfast/governance.env", "HOLDFAST_ADDRESS=http://127.0.0.1:7400")
    often = "[Timer]\nOnCalendar=*:*:0/3\nRandomizedDelaySec=0\nAccuracySec=1ms"
    machine.write("etc/systemd/system/holdfast-governance.timer.d/often.conf", often)
    machine.run(f"{INIT}; systemctl daemon-reload; systemctl start holdfast; {READY}")

    machine.run("systemctl start holdfast-governance.timer")
    wait_until("a check", lambda: "No review is overdue" in machine.run("journalctl -u holdfast-governance").stdout)
    machine.run("systemctl stop holdfast-governance.timer; systemctl start holdfast-governance")


def test_a_refused_system_call_would_be_noticed(machine: Machine) -> None:
    machine.run("dpkg -i /opt/old.deb")
    make_refused_system_calls_fatal(machine)
    machine.write("etc/holdfast/node.toml", SINGLE_NODE)
    machine.write("etc/systemd/system/holdfast.service.d/planted.conf", "[Service]\nSystemCallFilter=~fdatasync")
    machine.run(f"{INIT}; systemctl daemon-reload; systemctl start holdfast")
    wait_until("the node to be killed", lambda: "status=31/SYS" in machine.run("journalctl --unit=holdfast").stdout)


def test_a_gateway_that_was_installed_by_hand_is_left_alone(machine: Machine) -> None:
    shutil.copy(REPOSITORY / "deploy/gateway/holdfast-gateway.service", machine.root / "etc/systemd/system")
    machine.run("""
        dpkg -x /opt/old.deb .; cp usr/bin/holdfast /usr/local/bin; mkdir /etc/holdfast
        cp usr/share/holdfast/gateway.toml /etc/holdfast; systemctl enable --now holdfast-gateway""")
    machine.run(READY.replace("7402/readyz", "9464/metrics"))
    pid = machine.show("holdfast-gateway", "MainPID")
    assert "holdfast-gateway.service stays in use" in machine.run("dpkg -i /opt/new.deb").stdout
    machine.run("dpkg --purge holdfast; systemctl is-enabled holdfast-gateway; systemctl reload holdfast-gateway")
    assert machine.show("holdfast-gateway", "MainPID") == pid


def test_the_guide_for_three_regions(
    workstation: Workstation, add_machine: Callable[[str], Host], processes: Processes
) -> None:
    *cluster, policy, gateways, drill = shell_blocks("guides/deploy/three-regions.md")
    script = "".join(cluster)
    before, region_file, after = re.split(r"<<'END'$|^END$", script, flags=re.MULTILINE)
    parts = {part.strip() for part in re.split(r"[\n;|&]", before + after)}
    commands = {part for part in parts if not re.fullmatch(r"for n in [\d ]+|do|done|", part)}
    assert len(commands - {f"ssh machine-1 {INIT}"}) <= 10, commands

    hosts = [add_machine(node["api"].removesuffix(":7400")) for node in tomllib.loads(region_file)["node"]]
    assert "7 of 7 steps passed" in workstation.run(script).stdout
    services = [start_service(processes, host) for host in hosts[::3]]
    workstation.run(LOGIN + policy + gateways)
    assert_charged_once([partial(failing_charge, host) for host in hosts[::3]], *services)
    assert workstation.run(drill).stdout.count("a retry is held") == 3

    status = json.loads(workstation.run(LOGIN + "holdfast ctl data status --output json").stdout)
    assert status["root_key_id"]
    assert [node["root_key_id"] for node in status["nodes"]] == [status["root_key_id"]] * 9
    for node in tomllib.loads(region_file)["node"]:
        for port in ["api", "peer"]:
            assert "requires TLS" in workstation.run(f"curl -s http://{node[port]}").stdout
        without_token = f"curl -s --cacert payments/ca.pem https://{node['api']}/v1/keys/drill/a"
        assert "unauthenticated" in workstation.run(without_token).stdout
    assert workstation.run("find payments -perm /077; find machine-*/{etc,srv} -name ca.key").stdout == ""


def test_the_guide_for_three_machines(
    workstation: Workstation, add_machine: Callable[[str], Host], processes: Processes
) -> None:
    blocks = shell_blocks("guides/deploy/three-machines.md")
    _package, create, start, login, tokens, policy, gateway, backups, drill, upgrade = blocks
    hosts = [add_machine(f"10.0.0.{n}") for n in [1, 2, 3]]
    machines = workstation.machines
    first = machines[0]
    workstation.run(create + "scp -r payments/node-2 machine-1:")
    assert "the folder of node 2 at 10.0.0.2" in first.run("holdfast setup install node-2", check=False).stderr

    printed = workstation.run(start + login + tokens + policy + "scp shop.token machine-1:").stdout
    assert printed.count(" voter ") == 3
    assert '"outcome":"granted"' in printed
    service = start_service(processes, hosts[0])
    first.run(gateway)
    response = charge(hosts[0])
    assert_charged_once([partial(failing_charge, hosts[0])], service)
    assert "a retry is held" in first.run(drill).stdout
    first.run(ORDERS_DURING_A_RESTART)
    first.run("systemctl reload holdfast-gateway")
    audit = "holdfast ctl --address unix:/var/lib/holdfast/admin.sock audit --action backup"
    assert "admin.sock: backup" in first.run(f"systemctl start holdfast-backup; {audit}").stdout
    for n, machine in enumerate(machines, 1):
        machine.run(f"n={n}\n{backups}")
        assert f"backup-{n}: backup all data of node {n}" in machine.run(audit).stdout
        assert metric(machine, "process_start_time_seconds") > 0
    for unit in ["holdfast", "holdfast-gateway"]:
        status = first.run(f"cat /proc/{first.show(unit, 'MainPID')}/status").stdout
        assert {"Seccomp:\t2", "NoNewPrivs:\t1", f"CapBnd:\t{0:016}"} <= set(status.splitlines())

    pids = [first.show(unit, "MainPID") for unit in ["holdfast", "holdfast-gateway"]]
    first.run("dpkg -i /opt/new.deb")
    assert [first.show(unit, "MainPID") for unit in ["holdfast", "holdfast-gateway"]] == pids
    for machine in machines:
        assert machine.show("holdfast", "NRestarts") == machine.show("holdfast-gateway", "NRestarts") == "0"
        machine.run(f"cp /opt/new.deb holdfast.deb\n{upgrade}")
        assert charge(hosts[0]) == response

    workstation.run(shell_blocks("operations/certificates.md")[0])
    for machine in machines:
        wait_until("the new certificate", partial(has_logged, machine, "reloaded the TLS files"))
    add_machine("10.0.0.4")
    workstation.run(shell_blocks("operations/members.md")[0])
    machines[3].run(READY)
    assert workstation.run(LOGIN + "holdfast ctl members promote 4").stdout.count(" voter ") == 4

    first.run("apt-get remove -y holdfast")
    assert first.run("pgrep --exact holdfast", check=False).stdout == ""
    assert "/var/lib/holdfast was not removed" in first.run("apt-get purge -y holdfast").stdout
    first.run(f"dpkg -i /opt/new.deb; systemctl start holdfast holdfast-gateway; {READY}")
    assert charge(hosts[0]) == response
    for machine in machines:
        assert "Failed with result" not in machine.run("journalctl --unit='holdfast*'").stdout


def has_logged(machine: Machine, text: str) -> bool:
    return text in machine.run("journalctl --unit=holdfast").stdout


def charge(host: Host) -> bytes:
    """Returns the response of the service to one request, always with the same key, through the gateway."""

    def attempt() -> bytes | None:
        response = call("POST", "http://127.0.0.1:8080/v1/charges", headers={"Idempotency-Key": "order-7"})
        return response.body if response.status == 201 else None

    with host.entered():
        return wait_until("a response through the gateway", attempt)


def failing_charge(host: Host) -> Response:
    with host.entered():
        return call("POST", f"http://127.0.0.1:8080{FAILING}", {"amount": 5}, {"Idempotency-Key": "order-8"})


def metric(machine: Machine, name: str) -> float:
    return float(machine.run(f"curl -fs http://127.0.0.1:7402/metrics | sed -n 's/^{name} //p'").stdout)
