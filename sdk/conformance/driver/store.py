"""The store of a run: one node, or a region of three."""

import asyncio
import base64
import functools
import json
import os
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote

from .processes import START_LIMIT_S, SUITE, Process, eventually, free_port, output_of, required_path
from .values import Object
from .wire import HOST, JSON, Request, send

REGION = "test"
#: The tenant of requests that name none.
TENANT = "conformance"


def _program() -> Path:
    """Returns the program of the nodes. It can differ from the gateway's, to mix releases."""
    return required_path("HOLDFAST_NODE_BIN" if "HOLDFAST_NODE_BIN" in os.environ else "HOLDFAST_BIN")


@functools.cache
def has_checks() -> bool:
    """Returns whether the program of the nodes can ask a check. That of 0.10.0 cannot."""
    return "--checks-file" in subprocess.check_output([_program(), "server", "--help"], text=True)


class Node:
    """A `holdfast server` with its data in `folder`."""

    def __init__(self, folder: Path, name: str, port: int, flags: list[str]) -> None:
        self.port = port
        self._health_port = free_port()
        self._data = folder / f"{name}.data"
        own = ["--data-dir", str(self._data), "--health-listen", f"{HOST}:{self._health_port}"]
        if "--join" not in flags:
            # It fails if the node has data, and in a release before 0.10.0, which needs no such command.
            subprocess.run([_program(), "init", "--data-dir", self._data], capture_output=True, check=False)
        self.process = Process([_program(), "server", *own, *flags], folder / f"{name}.log")

    async def start(self) -> None:
        """Starts the node, and waits until it is ready."""

        async def is_ready() -> bool:
            return (await send(self._health_port, Request("GET", "/readyz"))).status == 200

        self.process.start()
        await self.process.wait_until(is_ready)

    async def checkpoints(self) -> int:
        """Returns the number of checkpoints that the node has confirmed."""
        lines = (await send(self._health_port, Request("GET", "/metrics"))).body.decode().splitlines()
        counts = (line for line in lines if line.startswith("holdfast_calls_total"))
        return sum(int(line.split()[-1]) for line in counts if '"checkpoint"' in line and '"done"' in line)

    async def leader(self, nodes: list[Node]) -> Node | None:
        """Returns the node of its region that it names as the leader of the first partition."""
        number = int((await send(self.port, Request("GET", "/v1/topology"))).json()["leaders"][0] or 0)
        return nodes[number - 1] if number else None

    def kill(self) -> None:
        """Ends the node with SIGKILL."""
        self.process.kill()

    async def restore(self) -> None:
        """Restores the only node of a cluster from its own data, and opens it. Free keys are then `grant-unknown`."""
        self.kill()
        flags = ["--actor", "driver", "--reason", "conformance"]
        await output_of(_program(), "restore", "--data-dir", self._data, *flags)
        await self.start()
        # A program before 0.10.0 lacks the command, and starts open.
        if "accept-loss" in await output_of(_program(), "ctl", "--help"):
            await output_of(_program(), "ctl", "accept-loss", "--yes", f"--address=http://{HOST}:{self.port}", *flags)


def single_node(folder: Path, name: str, *flags: str) -> Node:
    """Returns a node that is a cluster of its own."""
    port = free_port()
    cluster = ["--region", REGION, "--partitions", "2", "--tenants", "any", "--listen", f"{HOST}:{port}"]
    return Node(folder, name, port, [*cluster, *flags])


def three_nodes(
    folder: Path, partitions: int = 4, *, is_hidden: bool = False, peer_ports: Sequence[tuple[int, int]] = ()
) -> list[Node]:
    """Returns the nodes of a region. Hidden ones advertise addresses at which nothing listens.

    `peer_ports` has for each node the port that the others call, and the one at which it listens for them.
    """
    nodes: list[Node] = []
    file = folder / "region.toml"
    text = f'cluster_id = "conformance"\nregion = "{REGION}"\npartitions = {partitions}\ntenants = "any"\n'
    for number, (called, listening) in enumerate(peer_ports or [(free_port(),) * 2 for _ in range(3)], 1):
        port = free_port()
        advertised = free_port() if is_hidden else port
        text += f'[[node]]\nid = {number}\napi = "{HOST}:{advertised}"\npeer = "{HOST}:{called}"\n'
        flags = ["--region-file", str(file), "--node-id", str(number)]
        flags += ["--listen", f"{HOST}:{port}", "--peer-listen", f"{HOST}:{listening}"]
        nodes.append(Node(folder, f"node-{number}", port, flags))
    file.write_text(text)
    return nodes


async def leader_first(nodes: list[Node]) -> list[Node]:
    """Returns the nodes of a region, beginning with the leader of its first partition."""
    leader = await nodes[0].leader(nodes)
    return sorted(nodes, key=lambda node: node is not leader)


class Store:
    """Nodes with the suite's policies. The driver calls the first one directly."""

    def __init__(self, nodes: list[Node], *lasting_policies: Path) -> None:
        self.nodes = nodes
        self._policies = ("policies.toml", *lasting_policies)
        self._applying = asyncio.Lock()

    async def start(self, *more_files: Path) -> None:
        """Starts the nodes, and waits until all of them have the policies, with those of `more_files`."""

        async def has_policies() -> bool:
            request = Request("GET", f"/v1/contract?tenant={TENANT}&endpoint={quote('POST /plain/required')}")
            return all([b'"required"' in (await send(node.port, request)).body for node in self.nodes])

        await asyncio.gather(*(node.start() for node in self.nodes))
        await self.apply(*more_files)
        if not await eventually(has_policies, START_LIMIT_S):
            raise RuntimeError("the nodes do not serve the contracts of policies.toml")

    def kill(self) -> None:
        """Ends all nodes."""
        for node in self.nodes:
            node.kill()

    async def apply(self, *more_files: str | Path) -> None:
        """Applies policies.toml, together with these files. Relative paths begin at the suite."""
        files = [SUITE / name for name in (*self._policies, *more_files)]
        flags = ["--address", f"http://{HOST}:{self.nodes[0].port}", "--actor", "driver", "--reason", "conformance"]
        async with self._applying:
            await output_of(_program(), "ctl", "policy", "apply", "--shorten", *flags, *files)

    async def redeliver(self, tenant: str, endpoint: str, port: int, secret: str) -> Object:
        """Sends the kept events of an endpoint to a server. Returns the `status` and the `text` of the command."""
        with tempfile.NamedTemporaryFile("w") as secret_file:
            print(secret, file=secret_file, flush=True)
            command = [_program(), "ctl", f"--address=http://{HOST}:{self.nodes[0].port}", "key", "redeliver", tenant]
            flags = ["--endpoint", endpoint, "--to", f"http://{HOST}:{port}", "--secret-file", secret_file.name]
            run = await asyncio.to_thread(subprocess.run, [*command, *flags], capture_output=True, text=True)
        return {"status": run.returncode, "text": run.stdout + run.stderr}

    async def call(self, name: str, body: Object) -> Object:
        """Calls the HTTP API. Raises `RuntimeError` unless the answer is 200."""
        request = Request("POST", f"/v1/{name}", headers=list(JSON), body=json.dumps(body).encode())
        response = await send(self.nodes[0].port, request)
        if response.status != 200:
            raise RuntimeError(f"the store answered {name} with {response.status}: {response.body!r}")
        return response.json()

    async def keys(self, tenant: str, state: str) -> list[Object]:
        """Returns the summaries of all keys in a state. Raises `RuntimeError` unless each answer is 200."""
        keys: list[Object] = []
        after = ""
        while True:
            target = f"/v1/keys/{tenant}?state={state}&limit=1000{after}"
            response = await send(self.nodes[0].port, Request("GET", target))
            if response.status != 200:
                raise RuntimeError(f"the store answered {target} with {response.status}: {response.body!r}")
            page: Object = response.json()
            keys += page["keys"]
            if not page.get("next"):
                return keys
            after = f"&after={quote(page['next'], safe='')}"

    async def record(self, tenant: str, key: str) -> Object:
        """Returns the record of a key; empty if the call fails.

        Its checkpoint and its delivery have their data as `text`, and the delivery's `headers` are an object.
        """
        response = await send(self.nodes[0].port, Request("GET", f"/v1/keys/{tenant}/{quote(key, safe='')}"))
        if response.status == 404:
            return {"state": "absent"}
        record: Object = response.json() if response.status == 200 and response.complete else {}
        if checkpoint := record.get("checkpoint"):
            checkpoint["text"] = base64.b64decode(checkpoint["data_base64"]).decode()
        if delivery := record.get("delivery"):
            delivery["text"] = base64.b64decode(delivery["body_base64"]).decode(errors="replace")
            delivery["headers"] = dict(delivery["headers"])
        return record
