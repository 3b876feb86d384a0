"""Resolves names for an event loop.

asyncio would use the loop's default executor. If the application has filled that, no connection opens, and a healthy
node looks silent.
"""

import asyncio
import contextlib
import ipaddress
import socket
import threading
from collections.abc import Sequence
from typing import Any

from . import clock

# What `socket.getaddrinfo` returns.
type Addresses = Sequence[tuple[int, int, int, str, Any]]

# A burst of connections shares one thread. Later ones ask again, or one lost packet would hold them all up for seconds.
_SHARED_FOR = 0.1


class Resolver:
    """Its threads are daemons, so a name server that hangs does not keep the process alive."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._latest: dict[tuple[str, int], tuple[float, asyncio.Future[Addresses | Exception]]] = {}

    async def resolve(self, host: str, port: int) -> Addresses:
        """Raises `OSError` or `UnicodeError`."""
        found = _look_up(host, port) if _is_address(host) else await asyncio.shield(self._join(host, port))
        if isinstance(found, Exception):
            raise found
        return found

    def _join(self, host: str, port: int) -> asyncio.Future[Addresses | Exception]:
        now, latest = clock.now(), self._latest.get((host, port))
        if latest and now < latest[0] + _SHARED_FOR and not latest[1].done():
            return latest[1]
        result: asyncio.Future[Addresses | Exception] = self._loop.create_future()
        self._latest[host, port] = now, result

        def run() -> None:
            found = _look_up(host, port)
            # The loop may have been closed.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(result.set_result, found)

        try:
            threading.Thread(target=run, name="holdfast", daemon=True).start()
        except RuntimeError:
            # Without a thread it blocks the loop. A failure would count against the node.
            run()
        return result


def _look_up(host: str, port: int) -> Addresses | Exception:
    try:
        return socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM)
    except Exception as error:
        return error


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
