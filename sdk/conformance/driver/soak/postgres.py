"""A PostgreSQL server with the tables of the guide to receipts."""

import contextlib
import os
import shutil
import signal
import tempfile
from collections.abc import AsyncGenerator
from pathlib import Path

from ..processes import REPOSITORY, Process, free_port, output_of
from ..wire import HOST


class Postgres(Process):
    """Each session is a child process, in a group of its own."""

    def __init__(self, command: list[str | Path], log: Path) -> None:
        port = free_port()
        super().__init__([*command, "-h", HOST, "-p", str(port), "-k", ""], log)
        self.url = f"postgresql://{HOST}:{port}/postgres?user=postgres&sslmode=disable"

    def pids(self) -> list[int]:
        """Returns the ids of the server and its children."""
        [server] = super().pids()
        return [server, *map(int, Path(f"/proc/{server}/task/{server}/children").read_text().split())]

    def kill(self) -> None:
        """Stops it at once. After SIGKILL, its children and its shared memory would stay."""
        self._signal_group(signal.SIGQUIT)
        if self._child:
            self._child.wait()
            self._child = None


@contextlib.asynccontextmanager
async def running(log: Path) -> AsyncGenerator[Postgres]:
    """Runs a server with its default settings, and removes its data afterwards."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if not initdb:
        raise SystemExit("conformance: PostgreSQL is missing: run scripts/setup system")
    programs = Path(initdb).resolve().parent
    with tempfile.TemporaryDirectory() as folder:
        user: list[str | Path] = []
        # It refuses to run as root.
        if os.geteuid() == 0:
            shutil.chown(folder, "postgres")
            user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
        flags = ["--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", "--no-locale"]
        await output_of(*user, initdb, *flags, folder)
        server = Postgres([*user, programs / "postgres", "-D", folder], log)

        async def is_ready() -> bool:
            return "ready to accept" in log.read_text()

        try:
            server.start()
            await server.wait_until(is_ready)
            tables = (REPOSITORY / "docs/guides/receipts.md").read_text().partition("```sql")[2].partition("```")[0]
            await output_of(programs / "psql", server.url, "--command", tables)
            yield server
        finally:
            server.kill()
