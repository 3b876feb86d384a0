"""What the core needs from its surroundings.

The core is written once, as coroutines over `Runtime`. Under asyncio they suspend. Under threads every method of the
runtime blocks instead, so a coroutine never suspends, and `run_blocking` runs it to its end without an event loop.
"""

import json
import logging
import math
import os
import socket
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from ..errors import StoreError

if TYPE_CHECKING:
    from .places import Places

type Work = Callable[[], Coroutine[Any, Any, object]]
type Cancel = Callable[[], object]

log = logging.getLogger("holdfast")

# How often a late send looks at what the nodes have answered.
_CHECK_PERIOD = 0.05


@dataclass(slots=True)
class Watch[T]:
    """Ends a send before its timeout. While the runtime waits for the node, it calls `gives_up` at each `check_at`."""

    check_at: float
    find_destination: Callable[[], T | None] | None
    destination: T | None = None
    on_late: Callable[[], object] | None = None
    """It is called at the first check."""

    def gives_up(self, now: float) -> bool:
        on_late, self.on_late, self.check_at = self.on_late, None, math.inf
        if on_late:
            on_late()
        if self.find_destination:
            self.check_at, self.destination = now + _CHECK_PERIOD, self.find_destination()
        return self.destination is not None


@dataclass(slots=True)
class Send:
    """One request to one node. `is_limited`: it is refused while `max_connections` calls are counted."""

    node: str
    target: str
    headers: list[tuple[str, str]] = field(repr=False)
    body: bytes | None = field(repr=False)
    timeout: float
    is_limited: bool
    is_upkeep: bool = False
    """It takes none of the connections that the limit allows to calls."""
    watch: Watch[Any] | None = None
    key: tuple[str, str] | None = field(default=None, repr=False)
    """Tenant and key, if it needs a place. Only such a send may go into a session."""
    deadline: float = math.inf
    """That of its call."""
    sent_at: float = 0.0
    """When its time limit began, which is before its first byte was written."""
    order: int = 0
    """That of its place."""
    met_lowered_limit: bool = False
    """When it ended, the node took fewer new calls than it does when it keeps up."""
    needs_new_connection: bool = False
    met_silent_session: bool = False
    """It has timed out in a session that had no answer in the second half of that time."""


@dataclass(slots=True)
class Reply:
    """The response to a `Send`. Header names are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes = field(repr=False)
    parsed: Any = field(default=None, repr=False)
    """In place of `body`, if it came in a session."""

    @property
    def is_from_session(self) -> bool:
        return self.parsed is not None

    def json(self) -> Any:
        return json.loads(self.body.decode()) if self.parsed is None else self.parsed


class NodeError(StoreError):
    """A send failed because its node is unreachable or does not respond. Another node may be tried at once."""

    def __init__(self, code: str, message: str, definite: bool, retry_after: float | None = 0.0) -> None:
        super().__init__(code, message, definite, retry_after)


class LocalError(NodeError):
    """This process could not open a connection, for example without a free file. That shows nothing about the node."""


class RefusedError(NodeError):
    """The system has refused a connection, as it does when nothing listens at the address."""


class Signal(Protocol):
    """An event that is set once."""

    def set(self) -> None: ...

    async def wait(self, timeout: float) -> bool:
        """Returns whether the event was set in time."""
        ...


class Bridge(Protocol):
    """Lets handlers of both kinds call the store: frameworks run `def` and `async def` behind one middleware."""

    def call_from_thread[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Runs work for a caller that may block."""
        ...

    async def call_from_task[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Runs work for a caller on an event loop."""
        ...


class Runtime(Protocol):
    """The network, the clock and concurrency."""

    def now(self) -> float:
        """Returns seconds on a clock that counts suspend."""
        ...

    def blocked(self) -> float:
        """Returns a count of the seconds in which the application has kept calls from being sent or answered."""
        ...

    def places(self, send: Send) -> Places:
        """Returns the places at the node of a send that has just been prepared."""
        ...

    async def send(self, send: Send) -> Reply:
        """Sends a single request. Raises `StoreError` if there is no response."""
        ...

    def drop_connections(self, node: str, opened_before: float) -> None:
        """Gives older connections and sessions of a node no further call. Calls in flight keep theirs."""
        ...

    async def sleep(self, seconds: float) -> None: ...

    def signal(self) -> Signal: ...

    def spawn(self, work: Work, *, is_upkeep: bool = False) -> bool:
        """Starts work in the background; false if there is no room. `settle` does not wait for upkeep."""
        ...

    def later(self, delay: float, work: Work) -> Cancel:
        """Starts work as upkeep after a delay, unless it is cancelled before."""
        ...

    async def settle(self, timeout: float) -> bool:
        """Waits for background work. Returns whether it ended in time."""
        ...

    async def detach[T](self, work: Callable[[], Coroutine[Any, Any, T]], abandon: Callable[[T], object]) -> T:
        """Runs work to its end even if the caller is cancelled. `abandon` then gets the result."""
        ...

    def bridge(self) -> Bridge: ...


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    coroutine.close()
    raise RuntimeError("a blocking call tried to suspend: use AsyncClient with asynchronous code")


def surroundings() -> object:
    """Returns a value that changes with a fork, and when gevent or eventlet patches the standard library.

    It has the process id, because servers that fork in C do not run the hooks of `os.register_at_fork`.
    """
    return os.getpid(), socket.socket


class PerProcess[T]:
    """A value that is made anew after a fork or a patching, so that no socket, thread or lock from before is used."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[object, T] = {}

    def get(self) -> T:
        current = surroundings()
        if (value := self._values.get(current)) is not None:
            return value
        # If two threads race, `setdefault` gives both the same value.
        return self._values.setdefault(current, self._make())
