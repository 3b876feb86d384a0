"""How one event loop reaches its nodes: with single requests, and with a session once calls have to wait."""

import asyncio
import math
import ssl
from collections.abc import Callable
from functools import partial

from .._core.places import Places
from .._core.runtime import Reply, Send, Work
from . import clock
from .connections import Network, Pool, Route, send_failure
from .http1 import ResponseParser
from .resolver import Resolver
from .session import Session
from .streams import Connection, connect
from .timers import Timers

# The TLS settings, and the header with the token.
type Access = tuple[ssl.SSLContext | None, list[tuple[str, str]]]

# A function, a script or a quiet worker has no more calls in flight, and so keeps no session.
_FEW_SINGLES = 2
# A node or a proxy that has refused a session is not asked again for this long.
_REFUSAL = 60.0
_UPGRADE = [("connection", "upgrade"), ("upgrade", "holdfast-session")]


class Links:
    """The connections of one event loop. `spawn` starts upkeep."""

    def __init__(self, network: Network, timers: Timers, spawn: Callable[[Work], bool]) -> None:
        self.network, self.timers, self.spawn = network, timers, spawn
        self.is_closed = False
        self.pool = Pool[Connection](network.max_connections, network.is_bulkhead)
        self.bulkhead = network.new_bulkhead()
        self._resolver = Resolver(timers.loop)
        self._links: dict[str, _Link] = {}

    def places(self, send: Send) -> Places:
        link = self._links.get(send.node) or self._links.setdefault(send.node, _Link(self, send.node))
        # A session keeps the token and the certificates with which it was opened.
        tls = self.network.tls
        access = tls.context() if tls else None, [header for header in send.headers if header[0] == "authorization"]
        if access != link.access:
            for other in self._links.values():
                other.change_access(access)
        link.expire(send.sent_at)
        return link.places

    async def send(self, send: Send) -> Reply:
        """Sends a single request."""
        route = self.network.route(send.node)
        connection, parser, timeout = self.pool.begin(send, route), ResponseParser(), send.timeout
        try:
            if not connection:
                connection, timeout = await self.connect(route, Connection, send)
                # The time for which the loop was blocked is no part of the send, nor of the lease that it may get.
                send.sent_at = clock.now() - (send.timeout - timeout)
            return await connection.exchange(self.timers, send, parser, timeout)
        except (OSError, UnicodeError) as error:
            if connection and isinstance(error, TimeoutError):
                self.drop_silent(route, send.sent_at, keeps_sessions=send.is_upkeep)
            raise send_failure(send, error, was_connected=connection is not None) from error
        finally:
            self.pool.end(send, route, connection, is_reusable=parser.is_reusable)

    async def connect[P: asyncio.Protocol](self, route: Route, make: Callable[[], P], send: Send) -> tuple[P, float]:
        """Also returns what is left of the send's time limit."""
        began = clock.now()
        began -= self.timers.blocked(began)
        protocol = await connect(self.timers, self._resolver, route, make, self.network.connect_timeout, send)
        now = clock.now()
        return protocol, send.timeout - max(now - self.timers.blocked(now) - began, 0.0)

    def drop_silent(self, route: Route, since: float, *, keeps_sessions: bool = False) -> None:
        """Gives up what has received nothing during a send that timed out: a NAT that restarts forgets everything."""
        self.pool.close_idle(route, since)
        for link in self._links.values():
            if link.session and link.session.received_at <= since and not keeps_sessions:
                link.session.retire()

    def drop_connections(self, node: str, opened_before: float) -> None:
        self.pool.outdate(self.network.route(node), opened_before)
        if (link := self._links.get(node)) and link.session and link.session.opened_at < opened_before:
            link.session.retire()

    def close(self) -> None:
        self.is_closed = True
        self.pool.close()
        for link in self._links.values():
            if link.session:
                link.session.retire()
            link.places.limit_singles(self.network.max_places)


class _Link:
    """The places at one node, and its session from when that has a connection until it is retired."""

    def __init__(self, links: Links, node: str) -> None:
        self._links, self._node = links, node
        # A client that is used after it was closed opens no session, so it needs all its connections.
        most = links.network.max_places
        self._few = most if links.is_closed else min(_FEW_SINGLES, most)
        self._is_opening = False
        self._refused_until = math.inf
        self.places = Places(self._few, self._open_if_needed, most, bulkhead=links.bulkhead)
        self.session: Session | None = None
        self.access: Access = None, []

    def change_access(self, access: Access) -> None:
        previous, self.access = self.access, access
        if self.session and access != previous:
            self.session.retire()

    def expire(self, now: float) -> None:
        """Ends what is over. No timer has run while the process was frozen."""
        if self.session:
            self.session.expire(now)
        if now >= self._refused_until:
            self._refused_until = math.inf
            self.places.limit_singles(self._few)

    def _open_if_needed(self) -> None:
        is_wanted = self.places.is_crowded and self._refused_until == math.inf and not self._links.is_closed
        if is_wanted and not self.session and not self._is_opening:
            self._is_opening = self._links.spawn(self._open)

    async def _open(self) -> None:
        links, access, self.places.opened_at = self._links, self.access, math.inf
        route, timeout = links.network.route(self._node), links.network.attempt_timeout
        request = Send(self._node, "/v1/session", [*_UPGRADE, *access[1]], None, timeout, False)
        bulkhead, on_silence = links.pool if links.network.is_bulkhead else None, partial(links.drop_silent, route)
        make = partial(Session, links.timers, self.places, bulkhead, self._on_retired, on_silence)
        try:
            session, timeout = await links.connect(route, make, request)
            self.session = session
            if access != self.access or session.is_retired:
                session.retire()
                self._on_retired()
            if not await session.upgrade(request, timeout) and access == self.access:
                self._refused_until = clock.now() + _REFUSAL
                self.places.limit_singles(links.network.max_places)
        except OSError, UnicodeError:
            # Without a connection nothing is known about the node, and the next call that waits tries again.
            return
        finally:
            self._is_opening, self.places.opened_at = False, clock.now()
        self._open_if_needed()

    def _on_retired(self) -> None:
        if self.session and self.session.is_retired:
            self.session = None
            self.places.use_session(None)
            self._open_if_needed()
