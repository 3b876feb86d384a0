"""The places of calls on keys at one node, and the queue before them. `load` says how long a call may wait."""

import math
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from .runtime import Reply, Send
from .view import Node

_FIRST_RAMP, _MIN_RAMP = 16, 4


class SessionEndedError(Exception):
    """The session of a place has ended before the call was written, so the call waits for another place."""


@dataclass(eq=False, slots=True)
class Room:
    """The places of one session, or those of single requests. `exchange` sends a call in the session."""

    limit: float
    new_limit: float
    exchange: Callable[[Send, Place], Awaitable[Reply]] | None = None
    taken: int = 0
    taken_by_new: int = 0


@dataclass(eq=False, slots=True)
class Place:
    """The place of one send. It has no `room` while it waits, and after it has left."""

    node: Node
    is_of_grant: bool
    """Such a call goes first, or the lease of a request that has run would expire behind new ones."""
    is_urgent: bool = False
    """Its call has no more time than one send, which the opening of a session would use up at a distant node."""
    is_peek: bool = False
    room: Room | None = None
    order: int = 0
    """Its number among the sends to its node; 0 until it gets a place."""
    is_in_session: bool = False
    """The session frees it, when the node has answered. The node works on the call even if its caller has left."""
    on_start: Callable[[], object] | None = None

    def record_reply(self, reply: Reply, now: float) -> None:
        # A node whose disk hangs answers every Peek. If that were work, its timeouts would count as an overload.
        if not self.is_peek:
            self.node.record_reply(reply, self.order, now)


class Bulkhead:
    """A limit that the application has set on the calls at all nodes together."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.nodes: list[Places] = []

    def fits_all_calls(self) -> bool:
        return sum(places.calls for places in self.nodes) <= self._limit


class Places:
    """Those of one event loop, or of all threads. `on_wait` is called when a call finds no free place.

    `most_new` is the client's own limit on new calls, which also holds in a session.

    Beyond a `bulkhead`, sends are refused after they have got a place. The places then grow with answers and shrink
    with refusals, or a short burst would be refused at once, although the node answers it within milliseconds.
    """

    def __init__(
        self,
        singles: float,
        on_wait: Callable[[], object] = lambda: None,
        most_new: float = math.inf,
        *,
        bulkhead: Bulkhead | None = None,
    ) -> None:
        # The garbage collector ends the sends of a dropped event loop, possibly while this thread has the lock.
        self._lock = threading.RLock()
        self._on_wait, self._most_new = on_wait, most_new
        self.bulkhead, self._ramp = bulkhead, _FIRST_RAMP if bulkhead else math.inf
        #: When the last opening of a session ended; infinite during one.
        self.opened_at = -math.inf
        #: Known from the first send on.
        self.node: Node | None = None
        self._room = self._singles = Room(singles, singles)
        # Calls of grants, new calls that have lost their place, and other new calls. Any call may leave its queue, for
        # which a deque would take linear time.
        self._queues = [OrderedDict[Place, None]() for _ in range(3)]
        if bulkhead:
            bulkhead.nodes.append(self)

    @property
    def calls(self) -> int:
        """Those that have a place, or wait for one."""
        return self._room.taken + sum(map(len, self._queues))

    @property
    def has_waiting(self) -> bool:
        return any(self._queues)

    @property
    def is_crowded(self) -> bool:
        """Whether there are more calls than places. Urgent calls do not wait, but need a session like others."""
        return self.has_waiting or self._singles.taken > self._singles.limit

    @property
    def is_lowered(self) -> bool:
        """Whether the node takes fewer new calls from its session than it does when it keeps up."""
        return 8 * self._room.new_limit < 7 * self._room.limit

    def enter(self, place: Place) -> None:
        """Gives a send a place, or queues it. Either way it has to `leave`."""
        with self._lock:
            self.node = place.node
            if not self._try_take(place, self._ramp):
                self._queue_of(place)[place] = None
                if place.is_urgent:
                    self._start_waiting()
            elif not place.is_urgent:
                return
        self._on_wait()

    def leave(self, place: Place, *, is_refused: bool = False) -> None:
        with self._lock:
            room, place.room = place.room, None
            if room is None:
                self._queue_of(place).pop(place, None)
                return
            if is_refused:
                self._ramp = max(self._ramp - 0.5, _MIN_RAMP)
            elif self._ramp < max(2 * room.taken, _FIRST_RAMP):
                self._ramp += 1
            room.taken -= 1
            room.taken_by_new -= not place.is_of_grant
            self._start_waiting()

    def use_session(self, room: Room | None) -> None:
        """Gives further calls the places of a session, or those of single requests. Call it after a limit changes."""
        with self._lock:
            self._room = room or self._singles
            self._start_waiting()

    def limit_singles(self, limit: float) -> None:
        with self._lock:
            self._singles.limit = self._singles.new_limit = limit
            self._start_waiting()

    def _start_waiting(self) -> None:
        # If all calls fit into the bulkhead, none can be refused, and the ramp would only delay them.
        ramp = self._ramp if self.bulkhead and not self.bulkhead.fits_all_calls() else math.inf
        for queue in self._queues:
            while queue and self._try_take(place := next(iter(queue)), ramp):
                del queue[place]
                if place.on_start:
                    place.on_start()

    def _try_take(self, place: Place, ramp: float) -> bool:
        room = self._room
        skips_opening = place.is_urgent and room is self._singles
        limit, new_limit = (self._most_new, self._most_new) if skips_opening else (room.limit, room.new_limit)
        has_most_new = room.taken_by_new >= min(new_limit, self._most_new)
        if room.taken >= min(limit, ramp) or (has_most_new and not place.is_of_grant):
            return False
        room.taken += 1
        room.taken_by_new += not place.is_of_grant
        place.order, place.room = next(place.node.sends), room
        return True

    def _queue_of(self, place: Place) -> OrderedDict[Place, None]:
        return self._queues[0 if place.is_of_grant else 1 if place.order else 2]
