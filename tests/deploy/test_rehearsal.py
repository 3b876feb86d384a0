"""The rehearsal of a release: what happens to orders while the cluster of the guide is upgraded, fails and recovers.

`SOAK_MIB` is the size of the stored responses, and `SOAK_SECONDS` the duration of each failure. `SOAK_RELEASED` names
the program of the last release, which is built otherwise.
"""

import dataclasses
import json
import os
import shutil
import socket
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from support import REPOSITORY
from support.bank import Bank
from support.distance import separate
from support.machines import Workstation, build_packages
from support.network import Host, Network
from support.orders import SLOW_S, Customers, Shop, table, violations
from support.processes import Processes, run
from support.s3 import install_s3
from support.shops import build_shops, start_shop
from support.three_regions import ADDRESSES, ThreeRegions
from support.waiting import wait_until
from support.web import free_port

STOCK_MIB = int(os.environ.get("SOAK_MIB", "2048"))
FAILURE_S = int(os.environ.get("SOAK_SECONDS", "180"))
#: The shortest event. What a recovery sets off, such as the return of leaders and homes, falls into it.
EVENT_S = FAILURE_S / 3
ORDERS_PER_S = 16
ROUND_TRIP_S = 0.08
BANK_PORT = 9000


@pytest.fixture(scope="module")
def released() -> Path:
    """The program of the last release."""
    if program := os.environ.get("SOAK_RELEASED"):
        return Path(program)
    script = REPOSITORY / "scripts/released"
    version = run([script, "--list"]).stdout.splitlines()[-1].split()[0]
    return Path(run([script, version], seconds=3600).stdout.strip())


@pytest.fixture(scope="module")
def packages(released: Path, holdfast: Path, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    return build_packages(released, holdfast, tmp_path_factory.mktemp("packages"))


@pytest.mark.soak
def test_the_rehearsal(
    released: Path,
    workstation: Workstation,
    add_machine: Callable[[str], Host],
    processes: Processes,
    soak_out: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    out = soak_out / "rehearsal"
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir()

    def note(text: str) -> None:
        with capsys.disabled(), (out / "figures.txt").open("a") as figures:
            print(text)  # noqa: T201
            print(text, file=figures)

    commands = build_shops()
    install_s3()
    cluster = ThreeRegions(workstation, [add_machine(address) for address in ADDRESSES])
    bank = Bank(max_work_s=0.2)
    with ExitStack() as stack:
        stack.callback(cluster.save_logs, out)
        for host in [workstation.host, *cluster.hosts[::3]]:
            with host.entered():
                stack.enter_context(bank.serving(BANK_PORT))
        cluster.separate(ROUND_TRIP_S, processes)
        cluster.create(released)
        # First, so that the stock and the restarts of the upgrade remove them from memory.
        old_orders = cluster.store_old_orders(released, max(1, STOCK_MIB // 8))
        cluster.fill(released, STOCK_MIB, retention_step_s=FAILURE_S * 4 // 3)
        shops = [Shop(f"gateway {number + 1}", 8080, cluster.hosts[number]) for number in (0, 3, 6)]
        settings = cluster.client_settings() | {"driver": f"http://127.0.0.1:{BANK_PORT}"}
        for name, command in commands.items():
            shops.append(start_shop(name, command, settings, workstation.host, processes, workstation.folder))
        customers = Customers(shops)

        @contextmanager
        def event(name: str, seconds: float = EVENT_S) -> Generator[None]:
            customers.event, began = name, time.monotonic()
            yield
            took = time.monotonic() - began
            time.sleep(max(0, seconds - took))
            note(f"{time.strftime('%T')} {name}: its steps took {took:.0f} s; {cluster.size()}")

        customers.event = "the last release"
        with ExitStack() as events:
            # Also after a step has failed.
            events.callback(judge, customers, bank, note, out)
            events.enter_context(customers.ordering(ORDERS_PER_S))
            with event("the last release"):
                stocked = cluster.stocked_keys()
            with event("the upgrade"):
                cluster.upgrade()
            with event("a storm of old replays"):
                storm = old_orders.storm(workstation.host, EVENT_S)
                note(f"the storm got {dict(storm)}")
            with ExitStack() as failure, event("a disk is slow"):
                failure.enter_context(cluster.slow_disk(3))
            with event("the disk recovers"):
                cluster.wait_until_healthy()
            with ExitStack() as failure, event("a node is away", FAILURE_S):
                failure.enter_context(cluster.silent(ADDRESSES[1:2]))
                cluster.machine(2).run("systemctl kill --signal=KILL holdfast; systemctl stop holdfast")
            with event("the node returns"):
                cluster.machine(2).run("systemctl start holdfast")
                cluster.wait_until_healthy()
            with ExitStack() as failure, event("a region is silent", FAILURE_S):
                failure.enter_context(cluster.silent(ADDRESSES[:3]))
            with event("the region returns"):
                cluster.wait_until_healthy()
            with event("a backup to a bucket"):
                note(cluster.back_up(processes))
        assert storm["wrong"] == 0, "an old order is lost"
        assert storm["replay"] > 0
        assert cluster.stocked_keys() < stocked, "no key has expired"


def judge(customers: Customers, bank: Bank, note: Callable[[str], None], out: Path) -> None:
    """Fails on a wrong result. The share of fast orders depends on the machine, and is only reported."""
    orders = customers.orders()
    note(table(orders))
    rows = (dataclasses.asdict(order) | {"receipt": None} for order in orders)
    (out / "orders.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    repeated = customers.repeat_all()
    note(table(list(repeated.values())).splitlines()[1])
    assert violations(orders, repeated, bank.charges) == []
    assert [order for order in repeated.values() if order.outcome == "failed"] == []
    fast = sum(order.is_fast for order in orders) / len(orders)
    note(f"none charged twice, none lost; {fast:.2%} confirmed within {SLOW_S} s, of the 99 % that a release needs")


def test_a_connection_to_another_region_takes_a_round_trip(network: Network, processes: Processes) -> None:
    distant = network.add_host()
    separate([[network.hub], [distant]], ROUND_TRIP_S, processes)
    with distant.entered(), socket.create_server((distant.address, 0)) as server, network.hub.entered():
        began = time.monotonic()
        socket.create_connection(server.getsockname(), timeout=30).close()
        assert time.monotonic() - began >= ROUND_TRIP_S


def test_the_judgement_finds_a_second_charge_and_a_lost_order() -> None:
    bank, port = Bank(max_work_s=0), free_port()
    customers = Customers([Shop("unprotected", port)])
    with bank.serving(port):
        with customers.ordering(per_second=100):
            wait_until("some charges", lambda: len(bank.charges) >= 3)
        orders, repeated = customers.orders(), customers.repeat_all()
    key = orders[-1].key
    found = violations(orders, repeated, bank.charges)
    assert f"{key} was charged {bank.charges[key]} times" in found
    assert f"{key} was confirmed during '', and is lost: now confirmed" in found
    assert violations(orders[-1:], {key: orders[-1]}, {key: 1}) == []
