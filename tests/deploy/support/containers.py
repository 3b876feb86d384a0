"""Turns the container of a pod into a command: for a plain process, or for podman and the image."""

import shlex
from dataclasses import dataclass
from pathlib import Path

from support.network import Host
from support.podman import PODMAN, RUN

PROGRAM = "/usr/bin/holdfast"


@dataclass(frozen=True)
class Mount:
    source: Path
    target: str
    read_only: bool


@dataclass(frozen=True)
class Container:
    """What a kubelet hands to its runtime."""

    name: str
    host: Host
    args: list[str]
    env: dict[str, str]
    mounts: list[Mount]
    user: int
    group: int
    fs_group: int | None
    read_only_root: bool
    drops_capabilities: bool
    no_new_privileges: bool


@dataclass(frozen=True)
class ProcessRuntime:
    """Runs the program in a root of its own, which has this machine's libraries and no shell."""

    program: Path
    scratch: Path

    def start(self, container: Container) -> list[str]:
        root = self.scratch / container.name
        shared = ["/lib", "/lib64", "/usr/lib", "/usr/bin/setpriv", "/dev/null", "/dev/urandom"]
        mounts = [Mount(Path(path), path, True) for path in shared if Path(path).exists()]
        mounts += [Mount(self.program, PROGRAM, True), *container.mounts]
        (root / "proc").mkdir(parents=True, exist_ok=True)
        steps = [["mount", "--bind", "-o", "ro" if container.read_only_root else "rw", str(root), str(root)]]
        for mount in mounts:
            target = root / mount.target.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir(exist_ok=True) if mount.source.is_dir() else target.touch()
            steps.append(["mount", "--bind", "-o", "ro" if mount.read_only else "rw", str(mount.source), str(target)])
        steps.append(["mount", "-t", "proc", "proc", str(root / "proc")])
        steps.append(["exec", *_confined(container, str(root), [PROGRAM, *container.args])])
        script = " && ".join(map(shlex.join, steps))
        return [*container.host.prefix, "unshare", "--mount", "sh", "-c", script]

    def execute(self, container: Container, pid: int, command: list[str]) -> list[str]:
        return [*container.host.prefix, *_confined(container, f"/proc/{pid}/root", command)]


@dataclass(frozen=True)
class PodmanRuntime:
    """Runs the image, with its own entrypoint."""

    image: str

    def start(self, container: Container) -> list[str]:
        flags = [f"--name={container.name}", "--replace", f"--user={container.user}:{container.group}"]
        # Kubernetes adds no entry to /etc/passwd, and no writable /tmp.
        flags += [f"--network=ns:/run/netns/{container.host.namespace}", "--no-hosts", "--dns=none", "--passwd=false"]
        flags += [f"--group-add={container.fs_group}"] * (container.fs_group is not None)
        flags += ["--read-only", "--read-only-tmpfs=false"] * container.read_only_root
        flags += ["--cap-drop=all"] * container.drops_capabilities
        flags += ["--security-opt=no-new-privileges"] * container.no_new_privileges
        flags += [f"--env={name}={value}" for name, value in container.env.items()]
        flags += [f"--volume={m.source}:{m.target}:{'ro' if m.read_only else 'rw'}" for m in container.mounts]
        return [*RUN, *flags, self.image, *container.args]

    def execute(self, container: Container, pid: int, command: list[str]) -> list[str]:
        return [*PODMAN, "exec", container.name, *command]


def _confined(container: Container, root: str, command: list[str]) -> list[str]:
    flags = [f"--reuid={container.user}", f"--regid={container.group}"]
    flags.append("--clear-groups" if container.fs_group is None else f"--groups={container.fs_group}")
    flags += ["--bounding-set=-all"] * container.drops_capabilities + ["--no-new-privs"] * container.no_new_privileges
    variables = [f"{name}={value}" for name, value in container.env.items()]
    return ["env", "-i", "PATH=/usr/bin:/usr/sbin", *variables, "chroot", root, "/usr/bin/setpriv", *flags, *command]
