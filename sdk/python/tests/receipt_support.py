"""A PostgreSQL server, and the processes of `orders/` that use it, for the tests of receipts."""

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import support
from support import LIMIT, PACKAGE, eventually

from holdfast_client import Client
from holdfast_client.receipts import SCHEMA

LANGUAGES = ("python", "typescript")
# A first attempt makes six statements, with a point before and after each.
BEFORE_BEGIN, BEFORE_LOCK, AFTER_WORK, AFTER_RECEIPT, AFTER_COMMIT = 1, 5, 8, 10, 12
POLICIES = """
[policy.held]
endpoints = ["hold", "plain", "POST /orders"]
severity = "critical"
stage = "optional"

[policy.regranted]
endpoints = ["regrant", "POST /regranted"]
severity = "high"
on_lapse = "regrant"

[policy.brief]
endpoints = ["brief"]
severity = "low"
retention = "1s"
lease = "1s"
"""


@contextlib.contextmanager
def postgres() -> Generator[str]:
    """Runs a server on a socket. Returns the URL of a user who is no superuser."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    assert initdb, "install PostgreSQL: scripts/setup system"
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as folder:
        if user:
            shutil.chown(folder, user)
        create = [initdb, "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", "--no-locale", "data"]
        subprocess.run(create, cwd=folder, user=user, check=True, stdout=subprocess.DEVNULL)
        serve = [str(Path(initdb).with_name("postgres")), "-D", "data", "-k", folder, "-h", ""]
        log = Path(folder, "log")
        with support.background(serve, log, cwd=folder, user=user) as server:
            try:
                eventually(lambda: "ready to accept" in log.read_text() or server.poll() is not None)
                assert server.poll() is None, log.read_text()
                with psycopg.connect(host=folder, user="postgres") as db:
                    db.execute("CREATE USER shop; CREATE SCHEMA AUTHORIZATION shop")
                    db.execute("CREATE USER guide; CREATE SCHEMA AUTHORIZATION guide")
                yield f"postgresql:///postgres?host={folder}&user=shop"
            finally:
                server.send_signal(signal.SIGQUIT)
                server.wait()


@dataclass(frozen=True)
class Servers:
    store: str
    database: str
    sdk: Path = PACKAGE.parent


@contextlib.contextmanager
def servers(folder: Path) -> Generator[Servers]:
    subprocess.run([PACKAGE.parent / "typescript/check", "setup"], check=True)
    with support.dev(folder) as store, postgres() as database:
        (folder / "policies.toml").write_text(POLICIES)
        ctl = [os.environ["HOLDFAST_BIN"], "ctl", "--address", store, "policy", "apply"]
        subprocess.run([*ctl, "policies.toml", "--actor=test", "--reason=test", "--shorten"], cwd=folder, check=True)
        with psycopg.connect(database) as db:
            db.execute(SCHEMA)
            db.execute("CREATE TABLE orders (id serial, tenant text, key text, item text)")
            db.execute("CREATE TABLE stock (tenant text PRIMARY KEY, sold int)")
        yield Servers(store, database)


def planted(servers: Servers, folder: Path, right: str, wrong: str) -> Servers:
    """Copies both packages, with a text of their statements replaced."""
    for tree, name in (
        ("python/src", "holdfast_client/_receipt_table.py"),
        ("typescript/dist/cjs", "receipt-table.js"),
    ):
        shutil.copytree(servers.sdk / tree, folder / tree)
        text = (folder / tree / name).read_text()
        assert right in text
        (folder / tree / name).write_text(text.replace(right, wrong))
    shutil.copy(servers.sdk / "typescript/package.json", folder / "typescript")
    (folder / "typescript/node_modules").symlink_to(servers.sdk / "typescript/node_modules")
    return Servers(servers.store, servers.database, folder)


class Service:
    """One process. It starts with its first command, and again after a kill."""

    def __init__(self, servers: Servers, tenant: str, language: str) -> None:
        arguments, folder = [servers.store, servers.database, tenant], PACKAGE / "tests/orders"
        self.language = language
        self._command = (
            [sys.executable, folder / "service.py", *arguments]
            if language == "python"
            else ["node", folder / "service.mjs", *arguments, servers.sdk / "typescript"]
        )
        self._environment = {**os.environ, "PYTHONPATH": str(servers.sdk / "python/src"), "PYTHONDONTWRITEBYTECODE": ""}
        self._process: Any = None

    def send(self, do: str, **command: object) -> None:
        if not self._process:
            pipe = subprocess.PIPE
            self._process = subprocess.Popen(self._command, 0, stdin=pipe, stdout=pipe, env=self._environment)
            self.receive()
        command = {"do": do, "item": "book", "endpoint": "hold", "lease": 600, **command}
        self._process.stdin.write(f"{json.dumps(command)}\n".encode())

    def has_result(self, timeout: float = 0) -> bool:
        return bool(select.select([self._process.stdout], [], [], timeout)[0])

    def receive(self) -> dict[str, Any]:
        assert self.has_result(LIMIT), "the service is blocked"
        result = json.loads(self._process.stdout.readline())
        if "stopped" in result:
            os.waitpid(self._process.pid, os.WUNTRACED)
        return result

    def call(self, do: str, **command: object) -> dict[str, Any]:
        self.send(do, **command)
        return self.receive()

    def stop(self) -> None:
        self._process.send_signal(signal.SIGSTOP)
        os.waitpid(self._process.pid, os.WUNTRACED)

    def resume(self) -> Service:
        self._process.send_signal(signal.SIGCONT)
        return self

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.communicate()
            self._process = None


class Shop:
    """A tenant. All of its orders lock one row of `stock`."""

    def __init__(self, servers: Servers) -> None:
        self.tenant = support.new_name()
        self.client = Client(servers.store, tenant=self.tenant)
        self.db = psycopg.connect(servers.database, autocommit=True)
        self.db.execute("INSERT INTO stock VALUES (%s, 0)", [self.tenant])
        self._servers = servers
        self._services: list[Service] = []

    def service(self, language: str) -> Service:
        self._services.append(Service(self._servers, self.tenant, language))
        return self._services[-1]

    def orders(self, key: str) -> list[dict[str, int]]:
        """Returns the response that belongs to each row of a key."""
        rows = self.db.execute("SELECT id FROM orders WHERE (tenant, key) = (%s, %s) ORDER BY id", [self.tenant, key])
        return [{"order": number} for (number,) in rows]

    def lapse(self, key: str, token: str) -> None:
        """Ends a lease. Its holder still counts on it, like a machine whose clock stood still."""
        body = json.dumps({"tenant": self.tenant, "key": key, "token": token, "lease_ms": 50}).encode()
        extend = support.Received("POST", "/v1/extend", {"content-type": "application/json"}, body)
        support.forward(self._servers.store, extend)
        eventually(lambda: support.state_of(self.client, key) != "held")

    def pause(self, service: Service, point: int, **command: Any) -> str:
        """Leaves an attempt paused, with its lease expired. Returns its key."""
        key = command.setdefault("key", support.new_name())
        self.lapse(key, service.call("http", stop_at=point, **command)["token"])
        return key

    def close(self) -> None:
        for service in self._services:
            service.kill()
        self.db.close()
        self.client.close()
