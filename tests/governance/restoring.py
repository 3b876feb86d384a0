"""Loses a node and restores it, with a gateway in front of it."""

from collections.abc import Mapping
from pathlib import Path

from nodes import SIGNED, Node, start_node
from reconciling import Shop
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import call, free_port


def back_up(shop: Shop) -> Path:
    folder = shop.folder / "backups"
    folder.mkdir()
    run([shop.node.program, "ctl", "--address", shop.node.address, "backup", "--to", folder], seconds=1_800)
    (backup,) = folder.glob("*.tar")
    return backup


def restore(
    shop: Shop, processes: Processes, backup: Path, severity: str = "critical", env: Mapping[str, str] | None = None
) -> Shop:
    """Kills the node, starts another from the backup, and admits callers."""
    shop.node.process.kill()
    program, data = shop.node.program, shop.folder / "restored"
    flags = ["--from", backup, "--data-dir", data, "--retention", "7d", *SIGNED]
    run([program, "restore", *flags], env=env, seconds=1_800)
    node = start_node(program, processes, data, "--severity", severity, env=env)
    node.run("ctl", "accept-loss", "--yes", *SIGNED)
    return Shop(node, shop.folder)


def start_gateway(node: Node, processes: Processes, folder: Path, routes: str) -> int:
    """Starts a gateway for the tenant `shop`, and returns its port."""
    port, admin = free_port(), f"127.0.0.1:{free_port()}"
    settings = folder / f"gateway-{port}.toml"
    settings.write_text(f'nodes = ["{node.address}"]\ntenant = "shop"\n{routes}')
    flags = ["--config", settings, "--listen", f"127.0.0.1:{port}", "--admin-listen", admin]
    processes.start("gateway", [node.program, "gateway", *flags], cwd=folder)
    wait_until("the gateway", lambda: call("GET", f"http://{admin}/healthz").json()["store"]["reachable"])
    return port
