"""Measures the processor time that an order takes in a service: unprotected, with Holdfast, and with Redis."""

import asyncio
import contextlib
import dataclasses
import secrets
import statistics
from pathlib import Path

from .. import wire
from ..ledger import Ledger
from ..processes import SUITE, Process, free_port, output_of, required_path
from ..store import Store, single_node
from ..targets import Server
from ..values import Object, require
from .fleet import Setup

_CALLERS = 64
#: The first rounds do not count: Node.js and the JVM compile meanwhile.
_WARM_UP_ROUNDS, _ROUNDS = 2, 3
_IDEMKIT = "idemkit==1.0.2"


@dataclasses.dataclass(frozen=True)
class _Route:
    process: Process
    port: int
    path: str


async def run(setup: Setup, orders: int) -> Object:
    """Returns the medians of each target. Both stores use TLS and sync every write. `orders` is the size of a round."""
    key, certificate, token = (str(setup.folder / name) for name in ("key.pem", "certificate.pem", "token"))
    await output_of(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
        *("-subj", "/CN=store", "-addext", f"subjectAltName=IP:{wire.HOST}", "-addext", "basicConstraints=CA:FALSE"),
        *("-keyout", key, "-out", certificate),
    )
    # The service sends it with each call. Checking it would be work of the node.
    Path(token).write_text(f"hfat_{secrets.token_urlsafe(32)}")
    node = single_node(setup.folder, "cost", "--tls", "allow", "--tls-cert", certificate, "--tls-key", key)
    figures: Object = {}
    with contextlib.ExitStack() as stores:
        stores.callback(node.kill)
        redis_port = _start_redis(setup.folder, key, certificate, stores)
        await Store([node]).start()
        # The gateway is no part of a service.
        for target in (target for target in setup.targets if target.name != "gateway"):
            server = Server(dataclasses.replace(target, workers=1), setup.folder, Ledger(), [node.port], {"plain": {}})
            server.configure({"ca_file": certificate, "token_file": token})
            process = server.processes[server.port]
            routes = {"unprotected": _Route(process, server.port, "/bare")}
            routes["Holdfast"] = _Route(process, server.port, "/plain/bare")
            with contextlib.ExitStack() as services:
                services.callback(server.kill)
                await server.start()
                if peer := await _start_peer(target.name, setup.folder, [str(redis_port), certificate], services):
                    routes["Redis"] = peer
                figures[target.name] = await _compare(routes, orders)
    return figures


def _start_redis(folder: Path, key: str, certificate: str, stack: contextlib.ExitStack) -> int:
    port = free_port()
    flags = ["--bind", wire.HOST, "--port", "0", "--tls-port", str(port), "--tls-auth-clients", "no"]
    flags += ["--tls-cert-file", certificate, "--tls-key-file", key, "--appendonly", "yes", "--appendfsync", "always"]
    redis = Process(["redis-server", "--dir", folder, *flags], folder / "redis.log")
    stack.callback(redis.kill)
    redis.start()
    return port


async def _start_peer(target: str, folder: Path, redis: list[str], stack: contextlib.ExitStack) -> _Route | None:
    if target == "express5":
        command = ["node", SUITE / "peers/express-redis.mjs"]
    elif target == "fastapi":
        python, packages = required_path("HOLDFAST_SDK_PYTHON"), folder / "packages"
        await output_of(python, "-m", "pip", "install", "--target", packages, _IDEMKIT)
        command = [python, SUITE / "peers/fastapi_idemkit.py", packages]
    else:
        return None
    port = free_port()
    process = Process([*command, str(port), *redis], folder / f"{target}-peer.log")
    stack.callback(process.kill)
    process.start()

    async def is_ready() -> bool:
        return (await wire.send(port, _order("/plain/bare"))).status == 201

    await process.wait_until(is_ready)
    return _Route(process, port, "/plain/bare")


async def _compare(routes: dict[str, _Route], orders: int) -> str:
    """The routes take turns, because the speed of a machine varies."""
    costs_us = {name: list[float]() for name in routes}
    each = max(orders // _CALLERS, 1)
    for _ in range(_WARM_UP_ROUNDS + _ROUNDS):
        for name, route in routes.items():
            before_s = route.process.processor_time_s()
            await asyncio.gather(*(_call(route, each) for _ in range(_CALLERS)))
            costs_us[name].append(1e6 * (route.process.processor_time_s() - before_s) / (each * _CALLERS))
    return ", ".join(f"{name} {statistics.median(costs[-_ROUNDS:]):.0f} us" for name, costs in costs_us.items())


async def _call(route: _Route, orders: int) -> None:
    while orders:
        reader, writer = await asyncio.open_connection(wire.HOST, route.port)
        with contextlib.closing(writer):
            response = wire.Response()
            # Tomcat closes a connection after 100 requests.
            while orders and response.header("connection") != "close":
                orders, response = orders - 1, wire.Response()
                writer.write(_order(route.path).encode())
                await wire.read_response(reader, response)
                require(response.status == 201, f"{route.process.log.stem} answered {response.status}")


def _order(path: str) -> wire.Request:
    return wire.Request("POST", path, headers=[*wire.JSON, ("idempotency-key", secrets.token_hex(16))], body=b"{}")
