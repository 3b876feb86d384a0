"""The servers under test, and how they are started."""

import asyncio
import json
from dataclasses import dataclass
from pathlib import Path

from . import gateway, wire
from .ledger import Ledger
from .processes import SUITE, Process, free_port, required_path
from .store import TENANT
from .values import Object

MOUNTS: dict[str, Object] = json.loads((SUITE / "mounts.json").read_text())


@dataclass(frozen=True)
class Target:
    """An implementation of the middleware in a real server."""

    name: str
    language: str
    #: Number of processes that serve requests.
    workers: int = 1
    has_sagas: bool = True
    #: Number of requests that a process serves at a time, if each needs a thread.
    threads: int | None = None
    #: Whether it has the routes with which jobs and receipts are measured.
    has_cost_routes: bool = False

    def command(self, config: Path) -> list[str | Path]:
        """Returns the command that starts the server with this configuration."""
        if self.name == "gateway":
            return [required_path("HOLDFAST_BIN"), "gateway", "--config", config]
        if self.language == "Rust":
            return [required_path("HOLDFAST_EXAMPLES") / "conformance", config]
        if self.language == "TypeScript":
            return ["node", "sdk/typescript/conformance/server.mjs", self.name, config]
        if self.language in ("Go", "Java"):
            return [required_path(f"HOLDFAST_SDK_{self.language.upper()}"), config]
        return [required_path("HOLDFAST_SDK_PYTHON"), "sdk/python/conformance/serve.py", self.name, config]


TARGETS = {
    target.name: target
    for target in [
        Target("tower", "Rust"),
        Target("gateway", "Rust", has_sagas=False),
        *(Target(name, "TypeScript", has_cost_routes=True) for name in ("express4", "express5")),
        *(Target(name, "TypeScript") for name in ("fastify", "hono")),
        *(Target(name, "Python", has_cost_routes=True) for name in ("fastapi", "starlette")),
        *(Target(name, "Python", workers=4, threads=32) for name in ("flask", "django")),
        Target("nethttp", "Go", has_sagas=False, has_cost_routes=True),
        Target("spring", "Java", has_sagas=False, threads=200, has_cost_routes=True),
    ]
}


class Server:
    """A running target. A gateway has further processes for mounts whose options are settings of a whole gateway."""

    def __init__(
        self,
        target: Target,
        folder: Path,
        ledger: Ledger,
        node_ports: list[int],
        mounts: dict[str, Object],
        recover_every_ms: int | None = None,
    ) -> None:
        self.target = target
        self.port = free_port()
        self.processes: dict[int, Process] = {}
        self._ports = dict.fromkeys(mounts, self.port)
        self._upstream: asyncio.Task[asyncio.Server] | None = None
        nodes = [f"{wire.HOST}:{port}" for port in node_ports]
        if target.name == "gateway":
            configs = self._gateways(ledger, nodes, mounts, folder)
        else:
            config: Object = {"port": self.port, "nodes": nodes, "driver": f"http://{wire.HOST}:{ledger.port}"}
            config |= {"tenant": TENANT, "workers": target.workers, "recover_every_ms": recover_every_ms}
            configs = {self.port: json.dumps({**config, "mounts": mounts})}
        for port, text in configs.items():
            file = folder / f"{target.name}-{port}.config"
            file.write_text(text)
            self.processes[port] = Process(target.command(file), file.with_suffix(".log"))

    def configure(self, members: Object) -> None:
        """Adds members to the configuration of a server that is no gateway, before its start."""
        file = self.processes[self.port].log.with_suffix(".config")
        file.write_text(json.dumps(json.loads(file.read_text()) | members))

    def use_tls(self, ca_file: str, token_file: str) -> None:
        """Lets the server call the store with TLS and an access token, from its next start."""
        if self.target.name == "gateway":
            file = self.processes[self.port].log.with_suffix(".config")
            file.write_text(gateway.credentials(ca_file, token_file) + file.read_text())
        else:
            self.configure({"ca_file": ca_file, "token_file": token_file})

    def port_of(self, path: str) -> int:
        """Returns the port that serves a path."""
        return self._ports.get(path.split("/")[1], self.port)

    def has_process(self, pid: int) -> bool:
        """Returns true if a running process belongs to the server."""
        return any(process.has_process(pid) for process in self.processes.values())

    def has_logged(self, text: str) -> bool:
        """Returns true if its output has a text."""
        logs = (process.log.read_bytes() for process in self.processes.values())
        return any(text.encode() in log for log in logs)

    async def start(self) -> None:
        """Starts the server, also after `kill`, and waits until it is ready."""
        for process in self.processes.values():
            process.start()
        for port, process in self.processes.items():
            await process.wait_until(lambda port=port: self._is_ready(port))

    def kill(self) -> None:
        """Ends all its processes with SIGKILL."""
        for process in self.processes.values():
            process.kill()

    async def _is_ready(self, port: int) -> bool:
        if (await wire.send(port, wire.Request("GET", "/ready"))).status != 200:
            return False
        if self.target.name != "gateway" or port != self.port:
            return True
        # A gateway serves before it has the policies.
        return (await wire.send(port, wire.Request("POST", "/plain/required"))).status == 400

    def _gateways(self, ledger: Ledger, nodes: list[str], mounts: dict[str, Object], folder: Path) -> dict[int, str]:
        upstream_port = free_port()
        self._upstream = asyncio.create_task(wire.serve(gateway.Upstream(ledger, mounts).handle, upstream_port))
        groups: dict[int, dict[str, Object]] = {}
        for name, options in mounts.items():
            if options.keys() & gateway.PROCESS_OPTIONS.keys():
                self._ports[name] = free_port()
            groups.setdefault(self._ports[name], {})[name] = options
        return {port: gateway.settings(port, nodes, upstream_port, group, folder) for port, group in groups.items()}
