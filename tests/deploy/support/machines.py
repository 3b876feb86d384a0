"""Debian machines: copies of a debootstrap folder, in which systemd-nspawn runs commands or boots systemd."""

import secrets
import shlex
import subprocess
import time
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from support import REPOSITORY
from support.needs import need_program, need_root
from support.network import Host
from support.processes import Command, Processes, run
from support.waiting import wait_until

_NSPAWN = ["systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "--resolv-conf=off", "--link-journal=no"]
_CLEAN_SHELL = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND=noninteractive", "bash"]


@dataclass(frozen=True)
class Machine:
    root: Path
    prefix: Command

    def run(self, script: str, check: bool = True, seconds: float = 600) -> subprocess.CompletedProcess[str]:
        """Runs a script as root in /srv. The first command that fails ends it."""
        shell = [*_CLEAN_SHELL, "-euo", "pipefail", "-c", f"cd /srv\n{script}"]
        return run([*self.prefix, *shell], check=check, seconds=seconds)

    def write(self, path: str, text: str) -> None:
        """Writes a file that all users can read. `path` is relative to the root."""
        run(["install", "-D", "--mode=644", "/dev/stdin", self.root / path], stdin=text + "\n")

    def show(self, unit: str, name: str) -> str:
        """Returns a property of a unit."""
        return self.run(f"systemctl show --value --property={name} {unit}").stdout.strip()


@dataclass(frozen=True)
class Workstation:
    """An operator's shell with the program, in which `ssh` and `scp` reach the machines by their folders' names."""

    folder: Path
    host: Host
    holdfast: Path
    machines: list[Machine]

    def run(self, script: str, seconds: float = 600) -> subprocess.CompletedProcess[str]:
        """Runs a script in the folder. The first command that fails ends it."""
        functions = [
            f'holdfast() {{ {shlex.quote(str(self.holdfast))} "$@"; }}',
            # ssh joins its arguments with spaces, and the remote shell splits them again.
            'ssh() { "on-$1" "${*:2}"; }',
            # scp, like cp, gives a new file the permissions of its source, less the umask.
            'scp() { local to=${!#}; "to-${to%:}" "${@:1:$#-1}"; }',
        ]
        for machine in self.machines:
            shell = shlex.join(map(str, [*machine.prefix, *_CLEAN_SHELL]))
            functions.append(f'on-{machine.root.name}() {{ {shell} -c "cd /srv; $1"; }}')
            functions.append(f'to-{machine.root.name}() {{ cp "$@" {shlex.quote(str(machine.root / "srv"))}; }}')
        command = [*self.host.prefix, *_CLEAN_SHELL, "-euo", "pipefail", "-c", "\n".join([*functions, script])]
        return run(command, cwd=self.folder, seconds=seconds)


def build_packages(old: Path, new: Path, folder: Path) -> tuple[Path, Path]:
    """Returns a package of each program. The second one upgrades the first, also if the programs are the same."""
    need_program("dpkg-shlibdeps")

    def build(program: Path, at: int) -> Path:
        command = [REPOSITORY / "scripts/deb", program, folder]
        return Path(run(command, env={"SOURCE_DATE_EPOCH": str(at)}, seconds=900).stdout.strip())

    now = int(time.time())
    return build(old, now - 60), build(new, now)


def make_refused_system_calls_fatal(machine: Machine) -> None:
    """The units answer them with EPERM, which the program could ignore unnoticed."""
    for unit in ["holdfast", "holdfast-gateway", "holdfast-backup", "holdfast-governance"]:
        machine.write(f"etc/systemd/system/{unit}.service.d/fatal.conf", "[Service]\nSystemCallErrorNumber=kill")


def bootstrap(root: Path, *more_packages: str) -> None:
    """Installs the release of this machine, so that its libraries fit the program."""
    need_root()
    need_program("systemd-nspawn")
    release = run(["sh", "-c", ". /etc/os-release; echo $VERSION_CODENAME"]).stdout.strip()
    packages = ",".join(["--include=systemd,dbus,procps,curl", *more_packages])
    run([need_program("debootstrap"), "--variant=minbase", packages, release, root], seconds=1800)
    # The machines have no network: apt must not try to fetch recommended packages.
    run(["find", root / "var/lib/apt/lists", root / "var/cache/apt", "-type", "f", "-delete"])


@contextmanager
def unbooted(template: Path, root: Path) -> Generator[Machine]:
    """A machine in which systemd does not run, like an image that is being built."""
    with _copy(template, root), _control_group() as confined:
        yield Machine(root, [*confined, *_NSPAWN, "--private-network", "--pipe", "--as-pid2", f"--directory={root}"])


@contextmanager
def booted(template: Path, root: Path, host: Host, processes: Processes) -> Generator[Machine]:
    """A machine in which systemd runs. At the end it prints its journal, and is shut down."""
    with _copy(template, root), _control_group() as confined:
        network = f"--network-namespace-path=/run/netns/{host.namespace}"
        nspawn = processes.start(root.name, [*confined, *_NSPAWN, network, "--boot", f"--directory={root}"])
        try:
            machine = wait_until(f"{root.name} to boot", lambda: _running_machine(root, nspawn.child.pid))
            try:
                yield machine
            finally:
                print(machine.run("journalctl --lines=60 --unit='holdfast*'", check=False).stdout)  # noqa: T201
        finally:
            nspawn.stop(seconds=180)


def _running_machine(root: Path, nspawn: int) -> Machine | None:
    for child in run(["pgrep", "--parent", str(nspawn), "--exact", "systemd"], check=False).stdout.split():
        machine = Machine(root, ["nsenter", "--target", child, "--mount", "--uts", "--ipc", "--net", "--pid"])
        if machine.run("systemctl is-system-running", check=False).stdout.strip() in ("running", "degraded"):
            return machine
    return None


@contextmanager
def _copy(template: Path, root: Path) -> Generator[None]:
    run(["cp", "--archive", template, root])
    try:
        yield
    finally:
        run(["rm", "-rf", "--one-file-system", root])


@contextmanager
def _control_group() -> Generator[Command]:
    """Yields what precedes a command to run it in a new control group: each systemd needs a tree of its own."""
    top = Path("/sys/fs/cgroup")
    name = f"holdfast-test-{secrets.token_hex(4)}"
    groups = [tree / name for tree in (top, top / "systemd", top / "unified") if (tree / "cgroup.procs").exists()]
    for group in groups:
        group.mkdir()
    try:
        yield ["sh", "-ec", "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups) + 'exec "$@"', "sh"]
    finally:
        run(["find", *groups, "-depth", "-type", "d", "-delete"], check=False)
