"""Measures what the middleware adds to a request, the store included."""

import asyncio
import contextlib
import dataclasses
import statistics
import time

from .. import wire
from ..scenario import build_request
from ..values import Object, require
from .fleet import Fleet, Setup

#: The most that the median of protected requests may be above that of bare ones.
LIMIT_MS = 4.0
#: The most that Go and Java may add beyond what the tower layer adds in the same run.
ABOVE_TOWER_MS = 0.5
#: A JVM interprets its code at first, and gets faster for some thousand requests.
_JVM_WARM_UP = 5000


async def run(setup: Setup, requests: int) -> Object:
    """Returns the figures of each target. Raises a `Violation` with all of them if one is above the limit."""
    figures: Object = {}
    added: dict[str, float] = {}
    for target in setup.targets:
        fleet = Fleet(dataclasses.replace(setup, targets=[target]), replicated=False)
        warm_up = _JVM_WARM_UP if target.language == "Java" else requests // 2
        async with fleet.running():
            bare_ms, protected_ms = await _medians(fleet.servers[0].port, requests, warm_up)
        added_ms = added[target.name] = protected_ms - bare_ms
        figures[target.name] = f"bare {bare_ms:.2f} ms, protected {protected_ms:.2f} ms, added {added_ms:.2f} ms"
    listed = "".join(f"\n  {name}: {figure}" for name, figure in figures.items())
    near_tower_ms = min(added.get("tower", LIMIT_MS) + ABOVE_TOWER_MS, LIMIT_MS)
    for target in setup.targets:
        limit_ms = near_tower_ms if target.language in ("Go", "Java") else LIMIT_MS
        require(added[target.name] <= limit_ms, f"over {limit_ms:.2f} ms are added by {target.name}{listed}")
    return figures


async def _medians(port: int, requests: int, warm_up: int) -> tuple[float, float]:
    """Sends bare and protected requests in turn over one connection. The first `warm_up` do not count."""
    times_ms: dict[str, list[float]] = {"/bare": [], "/plain/bare": []}
    reader, writer = await asyncio.open_connection(wire.HOST, port)
    with contextlib.closing(writer):
        for number in range(warm_up + requests):
            for path, times in times_ms.items():
                request, response = build_request({"path": path}, f"key-{number}").encode(), wire.Response()
                began = time.perf_counter()
                writer.write(request)
                await wire.read_response(reader, response)
                times.append((time.perf_counter() - began) * 1000)
                seen = (response.status, response.header("idempotency-status"))
                require(seen == (201, None if path == "/bare" else "executed"), f"{path} was answered with {seen}")
    bare, protected = (statistics.median(times[-requests:]) for times in times_ms.values())
    return bare, protected
