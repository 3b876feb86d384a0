"""Fixtures that all tests of deployment share."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.guides import shell_blocks
from support.machines import Workstation, booted, bootstrap, make_refused_system_calls_fatal
from support.network import Host, Network
from support.processes import Processes, run


@pytest.fixture(scope="session")
def holdfast() -> Path:
    """The program under test."""
    return Path(os.environ["HOLDFAST_BIN"])


@pytest.fixture(scope="session")
def soak_out() -> Path:
    """The folder for the figures of tests marked `soak`."""
    return Path(os.environ["HOLDFAST_SOAK_OUT"])


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """Starts processes that end with the test. The report of a failed test has the ends of their logs."""
    with Processes(tmp_path / "logs") as started:
        yield started


@pytest.fixture
def network() -> Iterator[Network]:
    """An isolated network that is removed after the test. Needs root and `ip`."""
    with Network() as created:
        yield created


@pytest.fixture(scope="module")
def debian(packages: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A debootstrap folder with both `packages` of the test's module in /opt."""
    root = tmp_path_factory.mktemp("debian") / "root"
    # The package recommends it, so `apt-get` would install it.
    bootstrap(root, "ca-certificates")
    for package, name in zip(packages, ["old.deb", "new.deb"], strict=True):
        shutil.copy(package, root / "opt" / name)
    yield root
    run(["rm", "-rf", "--one-file-system", root])


@pytest.fixture
def workstation(holdfast: Path, network: Network, tmp_path: Path) -> Workstation:
    run([*network.hub.prefix, "ip", "route", "add", "10.0.0.0/8", "dev", "eth0"])
    return Workstation(tmp_path, network.hub, holdfast, [])


@pytest.fixture
def add_machine(
    debian: Path, workstation: Workstation, network: Network, processes: Processes, tmp_path: Path
) -> Iterator[Callable[[str], Host]]:
    """Boots the next machine of the workstation at an address, and installs the package as the guide does."""
    with ExitStack() as stack:

        def add(address: str) -> Host:
            host = network.add_host()
            run([*host.prefix, "ip", "address", "add", f"{address}/8", "dev", "eth0"])
            root = tmp_path / f"machine-{len(workstation.machines) + 1}"
            machine = stack.enter_context(booted(debian, root, host, processes))
            workstation.machines.append(machine)
            make_refused_system_calls_fatal(machine)
            machine.run(f"cp /opt/old.deb holdfast.deb\n{shell_blocks('guides/deploy/three-machines.md')[0]}")
            return host

        yield add
        # Otherwise the nodes would linger one after the other.
        for machine in workstation.machines:
            machine.run("systemctl stop --no-block holdfast", check=False)
