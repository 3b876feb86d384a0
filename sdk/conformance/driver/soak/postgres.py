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

    def __init__(self, command: list[str | Path], psql: Path, log: Path) -> None:
        self._port = free_port()
        self._psql = psql
        super().__init__([*command, "-h", HOST, "-p", str(self._port), "-k", ""], log)
        self.url = self.url_of("postgres")

    def url_of(self, role: str) -> str:
        """Returns the URL with which a role connects."""
        return f"postgresql://{HOST}:{self._port}/postgres?user={role}&sslmode=disable"

    async def serve(self) -> None:
        """Starts the server, also after `kill`, and waits until it accepts connections."""
        await self.start_until("ready to accept")

    async def query(self, statements: str) -> list[str]:
        """Returns a line for each row of the result."""
        flags = ["--no-psqlrc", "--no-align", "--tuples-only", "--command", statements]
        return (await output_of(self._psql, self.url, *flags)).splitlines()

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
        server = Postgres([*user, programs / "postgres", "-D", folder], programs / "psql", log)
        try:
            await server.serve()
            tables = (REPOSITORY / "docs/guides/receipts.md").read_text().partition("```sql")[2].partition("```")[0]
            await server.query(tables)
            yield server
        finally:
            server.kill()
