"""Runs commands to their end, and servers until a test ends."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

Command = Sequence[str | Path]


def run(
    command: Command,
    *,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    stdin: str = "",
    check: bool = True,
    seconds: float = 120,
) -> subprocess.CompletedProcess[str]:
    """Runs a command, with `env` added to the environment. With `check`, an exit code other than 0 fails the test."""
    done = subprocess.run(
        command, env=_environment(env), cwd=cwd, input=stdin, capture_output=True, text=True, timeout=seconds
    )
    assert not check or done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done


class Process:
    """A process in a session of its own, with stdout and stderr in one file.

    Linux divides busy processors between sessions. In the session of the tests, all processes together would get
    as much as one systemd service.
    """

    def __init__(self, command: Command, log_file: Path, env: Mapping[str, str] | None, cwd: Path | None) -> None:
        self.log_file = log_file
        with log_file.open("wb") as log:
            self.child = subprocess.Popen(
                command,
                env=_environment(env),
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def running(self) -> bool:
        return self.child.poll() is None

    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    def stop(self, seconds: float = 60) -> int:
        """Sends SIGTERM and returns the exit code. Raises `TimeoutExpired` if the process outlasts `seconds`."""
        self.child.terminate()
        return self.child.wait(seconds)

    def kill(self) -> None:
        """Sends SIGKILL to the process and its children."""
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()


class Processes:
    """Starts processes. Leaving its `with` block kills them, and prints the ends of their logs."""

    def __init__(self, logs: Path) -> None:
        logs.mkdir(parents=True, exist_ok=True)
        self._logs = logs
        self._started: list[Process] = []

    def start(
        self, name: str, command: Command, env: Mapping[str, str] | None = None, cwd: Path | None = None
    ) -> Process:
        process = Process(command, self._logs / f"{len(self._started):02}-{name}.log", env, cwd)
        self._started.append(process)
        return process

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self._started):
            process.kill()
        for process in self._started:
            sys.stdout.write(f"--- {process.log_file}\n{process.log()[-3000:]}\n")


def _environment(added: Mapping[str, str] | None) -> dict[str, str]:
    # The program would take the variables of the checks for settings.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
    return inherited | dict(added or {})
