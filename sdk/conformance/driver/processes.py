"""Child processes, their ports, and waiting for what they do."""

import asyncio
import atexit
import contextlib
import os
import resource
import secrets
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from .wire import HOST

SUITE = Path(__file__).resolve().parent.parent
REPOSITORY = SUITE.parent.parent
#: Time limit for a process to start or stop, long enough for a busy machine.
START_LIMIT_S = 90

# Below the ports that the kernel gives to outgoing connections, which could take the port of a killed server.
# The other test suites, which may run at the same time, have other ranges.
_PORTS = range(20_000, 24_000)
_taken_ports: set[int] = set()


def free_port() -> int:
    """Returns a port that is unused, and that no earlier call returned."""
    while True:
        port = secrets.choice(_PORTS)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            if port not in _taken_ports:
                _taken_ports.add(port)
                return port


def required_path(variable: str) -> Path:
    """Returns the path in an environment variable."""
    path = os.environ.get(variable)
    if not path or not Path(path).exists():
        raise SystemExit(f"conformance: {variable} is {path!r}: set it to an existing path, see README.md")
    return Path(path).absolute()


def required_program(name: str) -> str:
    """Returns the path of a program. Servers are in /usr/sbin, which only root has in its `PATH`."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if not path:
        raise SystemExit(f"conformance: {name} is missing: run scripts/setup system haproxy")
    return path


async def eventually(holds: Callable[[], Awaitable[object]], limit_s: float) -> bool:
    """Polls a condition that raises no event. Returns false if it does not hold in time."""
    deadline = time.monotonic() + limit_s
    pause_s = 0.02
    while not await holds():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(pause_s)
        pause_s = min(pause_s * 1.5, 0.2)
    return True


async def output_of(*command: str | Path) -> str:
    """Runs a command to its end and returns its output. Raises `RuntimeError` if it fails."""
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode != 0:
        raise RuntimeError(f"{command[0]} exited with {process.returncode}: {(output + errors).decode()[-2000:]}")
    return output.decode()


class Process:
    """A command in a process group of its own. It can be started again, and is killed when the driver exits."""

    def __init__(self, command: Sequence[str | Path], log: Path) -> None:
        self.log = log
        self._command = command
        self._child: subprocess.Popen[bytes] | None = None
        atexit.register(self.kill)

    def start(self) -> None:
        """Starts the command, and appends its output to the log."""
        # Nodes read their settings from variables with this prefix.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(
                self._command,
                cwd=REPOSITORY,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def is_running(self) -> bool:
        """Returns true until the first process of the group has exited."""
        return self._child is not None and self._child.poll() is None

    def has_process(self, pid: int) -> bool:
        """Returns true if a process exists and belongs to the group."""
        with contextlib.suppress(ProcessLookupError):
            return self._child is not None and os.getpgid(pid) == self._child.pid
        return False

    async def wait_until(self, is_ready: Callable[[], Awaitable[object]]) -> None:
        """Waits until the process is ready. Raises `RuntimeError` with the end of its log if it exits or is late."""

        async def is_decided() -> object:
            return not self.is_running() or await is_ready()

        if not await eventually(is_decided, START_LIMIT_S) or not self.is_running():
            raise RuntimeError(f"{self.log.stem} did not start:\n{self.log.read_text(errors='replace')[-2000:]}")

    async def start_until(self, text: str) -> None:
        """Starts the command, and waits until this run of it has printed a text."""
        earlier_bytes = self.log.stat().st_size if self.log.exists() else 0

        async def has_printed() -> bool:
            return text.encode() in self.log.read_bytes()[earlier_bytes:]

        self.start()
        await self.wait_until(has_printed)

    def terminate(self) -> None:
        """Sends SIGTERM to the first process, as a process manager does."""
        if self._child:
            self._child.terminate()

    def reload(self) -> None:
        """Sends SIGHUP to the first process."""
        if self._child:
            self._child.send_signal(signal.SIGHUP)

    def exhaust_files(self) -> None:
        """Lets no process of the group open another file or socket. Those that are open keep working."""
        for pid in self.pids():
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, 3))

    async def pause(self) -> None:
        """Sends SIGSTOP to the group, and waits until each thread has stopped: the others run until one takes it."""

        async def has_stopped() -> bool:
            return all(state in "TZ" for pid in self.pids() for state in _thread_states(pid))

        self._signal_group(signal.SIGSTOP)
        if not await eventually(has_stopped, START_LIMIT_S):
            raise RuntimeError(f"{self.log.stem} does not stop after SIGSTOP")

    def resume(self) -> None:
        """Sends SIGCONT to the group."""
        self._signal_group(signal.SIGCONT)

    def kill(self) -> None:
        """Ends all processes of the group with SIGKILL."""
        self._signal_group(signal.SIGKILL)
        if self._child:
            self._child.wait()
            self._child = None

    def processor_time_s(self) -> float:
        """Returns the time that the running processes of the group have used, in user mode and in the kernel."""
        # The clocks that `clock_getcpuclockid` would name. The times in /proc have steps of 10 ms.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids())

    def pids(self) -> list[int]:
        """Returns the ids of the processes in the group."""
        return [int(name) for name in os.listdir("/proc") if name.isdigit() and self.has_process(int(name))]

    def _signal_group(self, number: signal.Signals) -> None:
        if self._child:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._child.pid, number)


def _thread_states(pid: int) -> list[str]:
    states: list[str] = []
    for stat in Path(f"/proc/{pid}/task").glob("*/stat"):
        with contextlib.suppress(OSError):
            states.append(stat.read_text().rpartition(")")[2].split()[0])
    return states
