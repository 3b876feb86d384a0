"""A node for development, and the commands that call it."""

import json
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.processes import Process, Processes, run
from support.waiting import wait_until
from support.web import call, free_port

SIGNED = ["--actor", "tester", "--reason", "a test"]


@dataclass(frozen=True)
class Node:
    program: Path
    address: str
    process: Process

    def run(self, *words: str | Path, check: bool = True, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs `holdfast WORDS` against this node."""
        return run([self.program, *words], env={"HOLDFAST_ADDRESS": f"http://{self.address}"}, check=check, stdin=stdin)

    def report(self, *words: str | Path) -> Any:
        """Returns the JSON document of `holdfast governance WORDS`, also if a check in it fails."""
        done = self.run("governance", *words, "--output", "json", check=False)
        assert done.returncode in (0, 1), done.stderr
        return json.loads(done.stdout)

    def post(self, path: str, body: object) -> Any:
        """Calls the HTTP API, and returns the body of its successful response."""
        response = call("POST", f"http://{self.address}{path}", body)
        assert response.status == 200, response.text
        return response.json()


def start_node(
    program: Path, processes: Processes, data: Path, *flags: str | Path, env: Mapping[str, str] | None = None
) -> Node:
    """Starts `holdfast dev`, and waits until it is ready."""
    address, health = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    listen = ["--listen", address, "--health-listen", health, "--data-dir", data]
    process = processes.start("node", [program, "dev", *listen, *flags], env)
    wait_until("a ready node", lambda: call("GET", f"http://{health}/readyz").status == 200)
    return Node(program, address, process)


def start_server(program: Path, processes: Processes, data: Path, *flags: str, partitions: int = 1) -> Node:
    """Starts the only node of a cluster with the id `pay`, and waits until it is ready."""
    api, peer, health = (f"127.0.0.1:{free_port()}" for _ in range(3))
    file = data.with_suffix(".toml")
    cluster = f'cluster_id = "pay"\nregion = "eu"\npartitions = {partitions}\ntenants = "any"\n'
    file.write_text(f'{cluster}[[node]]\nid = 1\napi = "{api}"\npeer = "{peer}"\n')
    place = ["--region-file", file, "--node-id", "1", "--data-dir", data, "--health-listen", health]
    if not data.exists():
        run([program, "init", "--data-dir", data])
    process = processes.start(data.name, [program, "server", *place, *flags])
    wait_until("a ready node", lambda: call("GET", f"http://{health}/readyz").status == 200)
    return Node(program, api, process)
