"""One target with its own store, and the faults that scenarios cause in them."""

import asyncio
import base64
import secrets
from pathlib import Path

from .bug import NO_BUG, Bug
from .clients import Clients
from .ledger import CHECK_PATH, Ledger
from .link import Link
from .overload import Overload
from .store import Node, Store, has_checks, single_node
from .targets import MOUNTS, Server, Target
from .values import Object
from .wire import HOST


class Bench:
    """The processes that the scenarios of one target run against."""

    def __init__(
        self,
        target: Target,
        folder: Path,
        refusing: Node,
        clients: Clients,
        plants_bugs: bool,
        mounts: dict[str, Object] = MOUNTS,
    ) -> None:
        """`refusing` is a node that requires an access token, which no server has."""
        #: The planted bug of each tenant.
        self.bugs: dict[str, Bug] = {}
        self.clients = clients
        self.ledger = Ledger()
        self.link = Link((lambda tenant: self.bugs.get(tenant, NO_BUG)) if plants_bugs else None)
        self._refusing = refusing
        flags, policies = _check_at(self.ledger.port, folder) if has_checks() else ([], [])
        # Clients call the address that a node advertises.
        self.store = Store([single_node(folder, "store", "--advertise", f"{HOST}:{self.link.port}", *flags)], *policies)
        self._overload = Overload(self.store.nodes[0].port)
        self.server = Server(target, folder, self.ledger, [self.link.port], mounts)

    async def start(self, *more_policies: Path) -> None:
        """Starts the store, then the server."""
        await self.ledger.start()
        await self._overload.start()
        await self.store.start(*more_policies)
        await self.cause("store-up")
        await self.server.start()

    def kill(self) -> None:
        """Ends all processes."""
        self.server.kill()
        self.store.kill()
        self._overload.close()
        self.link.cut()

    async def cause(self, fault: str) -> None:
        """Causes a fault, or ends one."""
        match fault:
            case "store-up":
                await self.link.connect(self.store.nodes[0].port)
            case "store-down":
                self.link.cut()
            case "store-delayed":
                self.link.delay()
            case "store-refuses":
                await self.link.connect(self._refusing.port)
            case "store-overloaded" | "store-saturated":
                self._overload.refuses_reads = fault == "store-saturated"
                await self.link.connect(self._overload.port)
            case "pause":
                await asyncio.gather(*(process.pause() for process in self.server.processes.values()))
            case "resume":
                for process in self.server.processes.values():
                    process.resume()
            case "stop":
                for process in self.server.processes.values():
                    process.terminate()
            case "crash":
                self.server.kill()
                await self.server.start()
            case "kill":
                self.server.kill()
            case _:
                raise ValueError(f"unknown fault {fault!r}: README.md lists them")


class FaultBarrier:
    """Causes a fault when all running cases have reached it, because it affects all of them."""

    def __init__(self, bench: Bench, cases: int) -> None:
        self._bench = bench
        self._running = cases
        self._waiting: list[tuple[str, asyncio.Event]] = []

    async def reach(self, fault: str) -> None:
        """Returns when the fault has been caused."""
        caused = asyncio.Event()
        self._waiting.append((fault, caused))
        await self._cause_if_all_wait()
        await caused.wait()

    async def leave(self) -> None:
        """Stops waiting for a case that has ended."""
        self._running -= 1
        await self._cause_if_all_wait()

    async def _cause_if_all_wait(self) -> None:
        if self._waiting and len(self._waiting) == self._running:
            waiting, self._waiting = self._waiting, []
            await self._bench.cause(waiting[0][0])
            for _, caused in waiting:
                caused.set()


def _check_at(port: int, folder: Path) -> tuple[list[str], list[Path]]:
    """Returns the flags of a node that may ask the ledger, and the file with the policy `checked`."""
    url, secret = f"http://{HOST}:{port}{CHECK_PATH}", base64.b64encode(secrets.token_bytes()).decode()
    checks, policy = folder / "checks.toml", folder / "checked.toml"
    checks.write_text(f'[[check]]\nurl = "{url}"\ntenants = ["*"]\nsecret = "whsec_{secret}"\n')
    fields = f'endpoints = ["POST /{{mount}}/checked"]\nseverity = "high"\nlease = "2s"\ncheck = "{url}"\n'
    policy.write_text(f"[policy.checked]\n{fields}")
    return ["--checks-file", str(checks)], [policy]
