"""Measures the processor time of an order in a service and its store: unprotected, with Holdfast, and with Redis."""

import contextlib
import dataclasses
import os
import secrets
import statistics
import time
from pathlib import Path

from .. import wire
from ..ledger import Ledger
from ..processes import SUITE, Process, free_port, output_of, required_path
from ..store import Store, single_node
from ..targets import MOUNTS, Server, Target
from ..values import Object, require
from . import postgres
from .fleet import Setup
from .orders import SIZES, Size, send_all

_ROUNDS = 3
#: How long the first rounds of each size do not count, in seconds: Node.js and the JVM compile meanwhile. A new
#: process gets twice that time before.
_WARM_UP_S = {"TypeScript": 3, "Java": 15}
_IDEMKIT = "idemkit==1.0.2"


@dataclasses.dataclass(frozen=True)
class _Route:
    """A way to serve an order: the service, and the stores that it uses."""

    service: Process
    port: int
    path: str
    stores: tuple[Process, ...] = ()
    #: Whether each order is then sent again, which is measured by itself.
    is_replayed: bool = False
    #: The status with which the handler responds, and the `Idempotency-Status` that the caller then gets.
    status: int = 201
    outcome: str | None = "executed"
    #: Whether the store pauses these orders after the first failures.
    is_paused: bool = False


async def run(setup: Setup, orders: int) -> Object:
    """Returns the medians for each target and size, as the time of the service + that of each of its stores.

    The node and Redis use TLS, and all stores sync every write. `orders` is the size of a round of tiny orders.
    """
    key, certificate, token = (str(setup.folder / name) for name in ("key.pem", "certificate.pem", "token"))
    await output_of(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
        *("-subj", "/CN=store", "-addext", f"subjectAltName=IP:{wire.HOST}", "-addext", "basicConstraints=CA:FALSE"),
        *("-keyout", key, "-out", certificate),
    )
    # The service sends it with each call. Checking it would be work of the node.
    Path(token).write_text(f"hfat_{secrets.token_urlsafe(32)}")
    # The suite's JVM has only the quick compiler. Services have the other one too, and only that uses the processor's
    # instructions for TLS and base64.
    os.environ["_JAVA_OPTIONS"] = "-XX:TieredStopAtLevel=4"
    node = single_node(setup.folder, "cost", "--tls", "allow", "--tls-cert", certificate, "--tls-key", key)
    figures: Object = {}
    async with contextlib.AsyncExitStack() as stores:
        stores.callback(os.environ.pop, "_JAVA_OPTIONS")
        stores.callback(node.kill)
        await Store([node]).start()
        database = await stores.enter_async_context(postgres.running(setup.folder / "postgres.log"))
        for target in setup.targets:
            mounts = {name: MOUNTS[name] for name in ("plain", "hook", "hook-failing")}
            server = Server(dataclasses.replace(target, workers=1), setup.folder, Ledger(), [node.port], mounts)
            server.use_tls(certificate, token)
            routes = _routes_of(server, node.process, database)
            with contextlib.ExitStack() as services:
                services.callback(server.kill)
                await server.start()
                if peer := await _start_peer(target.name, setup.folder, key, certificate, services):
                    routes["Redis"] = peer
                await _warm_up(routes, SIZES["tiny"], orders, 2 * _WARM_UP_S.get(target.language, 0))
                for size in setup.bodies or SIZES:
                    figures[f"{target.name}, {size}"] = await _compare(target, routes, SIZES[size], orders)
    return figures


def _routes_of(server: Server, node: Process, database: postgres.Postgres) -> dict[str, _Route]:
    bare = _Route(server.processes[server.port], server.port, "/bare", outcome=None)
    protected = dataclasses.replace(bare, stores=(node,), outcome="executed")
    routes = {
        "unprotected": bare,
        "request": dataclasses.replace(protected, path="/plain/bare", is_replayed=True),
        "webhook": dataclasses.replace(protected, path="/hook/bare"),
        "refusal": dataclasses.replace(protected, path="/plain/bare", status=415, outcome="released"),
        "failure": dataclasses.replace(protected, path="/plain/bare", status=500),
        "webhook in an outage": dataclasses.replace(
            protected, path="/hook-failing/bare", status=500, outcome="unknown", is_paused=True
        ),
    }
    if server.target.has_cost_routes:
        routes["job"] = dataclasses.replace(protected, path="/job/bare")
        routes["transaction"] = dataclasses.replace(bare, path="/transaction", stores=(database,))
        routes["receipt"] = dataclasses.replace(protected, path="/plain/transaction", stores=(node, database))
        server.configure({"database": database.url})
    return routes


def _start_redis(folder: Path, port: int, key: str, certificate: str, stack: contextlib.ExitStack) -> Process:
    flags = ["--bind", wire.HOST, "--port", "0", "--tls-port", str(port), "--tls-auth-clients", "no"]
    flags += ["--tls-cert-file", certificate, "--tls-key-file", key, "--appendonly", "yes", "--appendfsync", "always"]
    # Copies of its data would be made by other processes, at times that depend on the other rows.
    flags += ["--appenddirname", f"redis-{port}", "--save", "", "--auto-aof-rewrite-percentage", "0"]
    redis = Process(["redis-server", "--dir", folder, *flags], folder / "redis.log")
    stack.callback(redis.kill)
    redis.start()
    return redis


async def _start_peer(
    target: str, folder: Path, key: str, certificate: str, stack: contextlib.ExitStack
) -> _Route | None:
    if target == "express5":
        command = ["node", SUITE / "peers/express-redis.mjs"]
    elif target == "fastapi":
        python, packages = required_path("HOLDFAST_SDK_PYTHON"), folder / "packages"
        await output_of(python, "-m", "pip", "install", "--target", packages, _IDEMKIT)
        command = [python, SUITE / "peers/fastapi_idemkit.py", packages]
    else:
        return None
    port, redis_port = free_port(), free_port()
    redis = _start_redis(folder, redis_port, key, certificate, stack)
    process = Process([*command, str(port), str(redis_port), certificate], folder / f"{target}-peer.log")
    stack.callback(process.kill)
    process.start()

    async def is_ready() -> bool:
        return (await wire.send(port, SIZES["tiny"].new_order("/plain/bare"))).status == 201

    await process.wait_until(is_ready)
    return _Route(process, port, "/plain/bare", (redis,), is_replayed=True, outcome=None)


async def _compare(target: Target, routes: dict[str, _Route], size: Size, orders: int) -> str:
    """The routes take turns, because the speed of a machine varies."""
    await _warm_up(routes, size, orders, _WARM_UP_S.get(target.language, 0))
    rounds = [await _round(routes, size, orders) for _ in range(_ROUNDS)]
    medians = {name: zip(*(costs[name] for costs in rounds), strict=True) for name in rounds[0]}
    cells = (f"{name} {' + '.join(f'{statistics.median(us):.0f}' for us in parts)}" for name, parts in medians.items())
    return ", ".join(cells) + " us"


async def _warm_up(routes: dict[str, _Route], size: Size, orders: int, seconds: float) -> None:
    warm_at = time.monotonic() + seconds
    await _round(routes, size, orders)
    while time.monotonic() < warm_at:
        await _round(routes, size, orders)


async def _round(routes: dict[str, _Route], size: Size, tiny_orders: int) -> dict[str, list[float]]:
    costs_us: dict[str, list[float]] = {}
    for name, route in routes.items():
        orders = [size.new_order(route.path, route.status).encode() for _ in range(size.share_of(tiny_orders))]
        costs_us[name] = await _measure(route, size, orders, route.outcome)
        if route.is_replayed:
            costs_us[f"{name} replayed"] = await _measure(route, size, orders, route.outcome and "replayed")
    return costs_us


async def _measure(route: _Route, size: Size, orders: list[bytes], outcome: str | None) -> list[float]:
    """Returns the microseconds for each order in the service, and in each of its stores."""
    processes = [route.service, *route.stores]
    before_s = [process.processor_time_s() for process in processes]
    answers = await send_all(route.port, orders, size.callers)
    after_s = [process.processor_time_s() for process in processes]
    expected = (route.status, outcome)
    if route.is_paused:
        # A trial runs now and then.
        answers.discard(expected)
        expected = (429, None)
    require(answers == {expected}, f"{route.service.log.stem} answered {route.path} with {answers}, not {expected}")
    return [1e6 * (after - before) / len(orders) for before, after in zip(before_s, after_s, strict=True)]
