"""Measures what the middleware adds to a request, the store included."""

import asyncio
import contextlib
import dataclasses
import statistics
import time

from .. import wire
from ..scenario import build_request
from ..targets import TARGETS
from ..values import Object, require
from .fleet import Fleet, Setup

#: The most that the median of protected requests may be above that of bare ones.
LIMIT_MS = 4.0
#: The most that Go and Java may add beyond what the tower layer adds meanwhile.
ABOVE_TOWER_MS = 0.5
#: A JVM interprets its code at first, and gets faster for some thousand requests.
_JVM_WARM_UP = 5000
_BARE, _PROTECTED = "/bare", "/plain/bare"


async def run(setup: Setup, requests: int) -> Object:
    """Returns the figures of each target. Raises a `Violation` with all of them if one is above the limit."""
    figures: Object = {}
    violations: list[str] = []
    for target in setup.targets:
        # The two take turns, because the speed of a machine varies by more than their difference.
        beside = [TARGETS["tower"]] if target.language in ("Go", "Java") else []
        fleet = Fleet(dataclasses.replace(setup, targets=[target, *beside]), replicated=False)
        warm_up = _JVM_WARM_UP if target.language == "Java" else requests // 2
        async with fleet.running():
            [(bare_ms, protected_ms), *of_tower] = await _medians([s.port for s in fleet.servers], requests, warm_up)
        added_ms, limit_ms = protected_ms - bare_ms, LIMIT_MS
        figures[target.name] = f"bare {bare_ms:.2f} ms, protected {protected_ms:.2f} ms, added {added_ms:.2f} ms"
        for bare_ms, protected_ms in of_tower:
            figures[target.name] += f", by tower {protected_ms - bare_ms:.2f} ms"
            limit_ms = min(protected_ms - bare_ms + ABOVE_TOWER_MS, LIMIT_MS)
        if added_ms > limit_ms:
            violations.append(f"over {limit_ms:.2f} ms are added by {target.name}")
    require(not violations, "; ".join(violations) + "".join(f"\n  {name}: {text}" for name, text in figures.items()))
    return figures


async def _medians(ports: list[int], requests: int, warm_up: int) -> list[tuple[float, float]]:
    """Sends bare and protected requests in turn, over one connection to each port. The first `warm_up` do not count."""
    times_ms: dict[tuple[int, str], list[float]] = {(port, path): [] for port in ports for path in (_BARE, _PROTECTED)}
    with contextlib.ExitStack() as stack:
        connections = {port: await asyncio.open_connection(wire.HOST, port) for port in ports}
        for _, writer in connections.values():
            stack.callback(writer.close)
        for number in range(warm_up + requests):
            for (port, path), times in times_ms.items():
                reader, writer = connections[port]
                request, response = build_request({"path": path}, f"key-{port}-{number}").encode(), wire.Response()
                began = time.perf_counter()
                writer.write(request)
                await wire.read_response(reader, response)
                times.append((time.perf_counter() - began) * 1000)
                seen = (response.status, response.header("idempotency-status"))
                require(seen == (201, None if path == _BARE else "executed"), f"{path} was answered with {seen}")
    medians = {route: statistics.median(times[-requests:]) for route, times in times_ms.items()}
    return [(medians[port, _BARE], medians[port, _PROTECTED]) for port in ports]
