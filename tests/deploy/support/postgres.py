"""A PostgreSQL server that can go down and return."""

import os
import shutil
import signal
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from support.needs import unavailable
from support.processes import Process, Processes, run
from support.waiting import wait_until
from support.web import free_port


class Postgres:
    def __init__(self, folder: Path, processes: Processes) -> None:
        initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
        self._programs = Path(initdb or unavailable("needs PostgreSQL")).resolve().parent
        self._folder, self._processes, self._port = folder, processes, free_port()
        self._server: Process | None = None
        self._user: list[str] = []
        # It refuses to run as root.
        if os.geteuid() == 0:
            shutil.chown(folder, "postgres")
            self._user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
        self.url = f"postgresql://postgres@127.0.0.1:{self._port}/postgres"
        run([*self._user, self._programs / "initdb", "--no-sync", "--auth=trust", "--username=postgres", folder])

    def start(self) -> None:
        flags = ["-D", self._folder, "-h", "127.0.0.1", "-p", str(self._port), "-k", ""]
        self._server = self._processes.start("postgres", [*self._user, self._programs / "postgres", *flags])
        wait_until(
            "PostgreSQL", lambda: run([self._programs / "pg_isready", "-d", self.url], check=False).returncode == 0
        )

    def crash(self) -> None:
        """Ends all sessions at once, without a checkpoint. After SIGKILL, they and the shared memory would stay."""
        if self._server:
            self._server.child.send_signal(signal.SIGQUIT)
            self._server.child.wait()

    def query(self, statements: str) -> list[str]:
        """Returns a line for each row of the result."""
        flags = ["--no-psqlrc", "--no-align", "--tuples-only", "--command", statements]
        return run([self._programs / "psql", self.url, *flags]).stdout.splitlines()


@contextmanager
def running_postgres(processes: Processes) -> Generator[Postgres]:
    # The server's user cannot enter the folder of a test.
    with tempfile.TemporaryDirectory() as folder:
        server = Postgres(Path(folder), processes)
        try:
            server.start()
            yield server
        finally:
            server.crash()
