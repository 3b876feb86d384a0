"""A service with the middleware of each SDK: the servers of the conformance suite."""

import json
import os
from collections.abc import Mapping
from pathlib import Path

from support import REPOSITORY
from support.network import Host
from support.orders import Shop
from support.processes import Command, Processes, run
from support.waiting import wait_until
from support.web import call, free_port


def build_shops() -> dict[str, Command]:
    """Returns for each language the command that takes a configuration."""

    def set_up(sdk: str) -> str:
        cache = {name: value for name, value in os.environ.items() if name == "HOLDFAST_SDK_CACHE"}
        printed = run([REPOSITORY / "sdk" / sdk / "check", "setup"], env=cache, seconds=1800).stdout
        return printed.strip().rpartition("\n")[2]

    set_up("typescript")
    return {
        "Rust": [Path(os.environ["HOLDFAST_EXAMPLES"], "conformance")],
        "TypeScript": ["node", REPOSITORY / "sdk/typescript/conformance/server.mjs", "express5"],
        "Python": [set_up("python"), REPOSITORY / "sdk/python/conformance/serve.py", "fastapi"],
        "Go": [set_up("go")],
        "Java": [set_up("java")],
    }


def start_shop(
    name: str, command: Command, settings: Mapping[str, object], host: Host, processes: Processes, folder: Path
) -> Shop:
    """Starts a server whose middleware protects `/v1/…` with its defaults."""
    port = free_port()
    config = folder / f"{name}.json"
    config.write_text(json.dumps({**settings, "port": port, "mounts": {"v1": {}}}))
    processes.start(name, [*host.prefix, *command, config])
    with host.entered():
        wait_until(f"the shop in {name}", lambda: call("GET", f"http://127.0.0.1:{port}/ready").status == 200)
    return Shop(name, port, host)
