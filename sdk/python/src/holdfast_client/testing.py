"""Fixtures for pytest that start `holdfast dev`. In `conftest.py`: `pytest_plugins = ["holdfast_client.testing"]`."""

import contextlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from .client import Client

__all__ = ["dev_store", "holdfast", "holdfast_address"]

_START_LIMIT = 60.0
_SERVES = re.compile(r"serves .* on (127\.0\.0\.1:\d+)\n")


@pytest.fixture(scope="session")
def holdfast_address() -> Iterator[str]:
    """The address of a store that all tests share: `HOLDFAST_TEST_ADDRESS`, or else that of a new one."""
    running = os.environ.get("HOLDFAST_TEST_ADDRESS")
    with contextlib.nullcontext(running) if running else dev_store() as address:
        yield address


@pytest.fixture
def holdfast(holdfast_address: str) -> Iterator[Client]:
    """A client with a new tenant, so that a test sees no key of another."""
    with Client(holdfast_address, tenant=f"test-{uuid.uuid4().hex}") as client:
        yield client


@contextlib.contextmanager
def dev_store(*flags: str) -> Generator[str]:
    """Runs an empty store on a free port, with further flags of `holdfast dev`, and returns its address.

    The program is `HOLDFAST_BIN`, or else that of the wheel `holdfast-server`, or else `holdfast` on the `PATH`.
    Raises `RuntimeError` if it does not start.
    """
    name = os.environ.get("HOLDFAST_BIN") or _program_of_wheel() or "holdfast"
    program = shutil.which(name)
    if program is None:
        raise RuntimeError(f"{name} was not found: put holdfast on the PATH, or its path in HOLDFAST_BIN")
    with tempfile.TemporaryDirectory(prefix="holdfast-") as folder:
        log, ports = Path(folder, "log"), ("--listen", "127.0.0.1:0", "--health-listen", "127.0.0.1:0")
        command = [program, "dev", *ports, "--data-dir", str(Path(folder, "data")), *flags]
        with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                yield _wait_for_address(process, log)
            finally:
                process.kill()


def _program_of_wheel() -> str | None:
    """It is not on the `PATH` unless its virtual environment is activated."""
    try:
        files = importlib.metadata.files("holdfast-server") or []
    except importlib.metadata.PackageNotFoundError:
        return None
    return next((str(file.locate()) for file in files if file.name == "holdfast"), None)


def _wait_for_address(process: subprocess.Popen[bytes], log: Path) -> str:
    deadline = time.monotonic() + _START_LIMIT
    while process.poll() is None and time.monotonic() < deadline:
        if found := _SERVES.search(log.read_text(errors="replace")):
            return found[1]
        time.sleep(0.01)
    raise RuntimeError(f"holdfast dev did not start: {log.read_text(errors='replace') or 'it printed nothing'}")
