"""Limits the calls that are in flight on one node. docs/internals/client-rules.md has the rule. Time is passed in.

Each call in flight needs a connection, and each timeout closes one. Without a limit, a slow node gets a handshake for
every call, which keeps it slow after the load has fallen. A fixed limit would throttle a node that is only distant.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

_FIRST_LIMIT, _MIN_LIMIT = 16, 4
# An answer is slow after this many times the latency under light load, within the two bounds.
_SLOW_FACTOR, _MIN_SLOW, _MAX_SLOW = 3, 0.25, 1.0
# A node is behind for this long after a slow answer. One that has stopped answering is an outage, and may fail open.
_BEHIND = 1.0
# A node that is behind for this long is overloaded. A burst, a pause or a new distance is over sooner.
_OVERLOAD = 3.0
# Refusals begin when a call has waited for this part of its timeout. A shorter queue is still served in time.
_FULL_QUEUE = 2 / 3
# They then keep the queue short for this long. Without an end, callers that retry at once would be refused for ever.
_REFUSING = 5.0
# The wait of the oldest call from which new requests are refused in that time.
_MAX_QUEUE = 0.25
# After a slow answer the window grows by this factor in a round trip. Each new place costs a handshake, so a window
# that doubled would take the latency from slow to the timeout, and the timeouts would close its connections.
_CAUTIOUS_GROWTH = 1.25
# After a node has had no time for a handshake, the connections to it may double in this time.
_DOUBLING = 4.0
# The round trips of TCP and TLS before a call, and how long an idle connection is kept.
_HANDSHAKE_TRIPS, _IDLE = 3, 30.0


@dataclass(eq=False, slots=True)
class Place:
    """The place of one send, first in the queue and then in flight."""

    is_of_grant: bool
    """Such a call goes first, or the lease of a request that has run would expire behind new ones."""
    timeout: float
    since: float
    """From when its timeout counts."""
    started_at: float | None = None
    """When it left the queue."""
    is_light: bool = False
    """Few sends were in flight at its start. If that also holds at its end, its latency shows the node's distance."""
    window: float = 0.0
    """The size of the window at its start."""
    connects: bool = False
    """More sends are in flight than there have been of late, so it needs a new connection."""
    on_start: Callable[[], object] | None = None


class Window:
    """`busy_at` is when a call was last refused for the node's load, or was answered after half of its timeout."""

    def __init__(self) -> None:
        self.busy_at = -math.inf
        # The garbage collector ends the sends of a dropped event loop, possibly while this thread has the lock.
        self._lock = threading.RLock()
        self._in_flight: dict[Place, None] = {}
        self._of_grants, self._others = deque[Place](), deque[Place]()
        self._limit: float = _FIRST_LIMIT
        self._usual: float | None = None
        self._answered_at = self._full_at = -math.inf
        # The longest time without any answer, which counts as a new distance until an answer contradicts that.
        self._gap = 0.0
        # The first and the last of the answers that show the node to be behind.
        self._behind_since, self._behind_at = 0.0, -math.inf
        self._peak, self._peak_at = 0, 0.0
        self._connections, self._counted_at = 1, -math.inf

    def refuses(self, now: float) -> bool:
        """Whether a new request is refused at once: it would join a standing queue for a node that is behind."""
        with self._lock:
            if not self._others or now - self._behind_at >= _BEHIND:
                return False
            oldest = self._others[0]
            waited = now - oldest.since
            if self._behind_at - self._behind_since >= _OVERLOAD and waited >= _FULL_QUEUE * oldest.timeout:
                self._full_at = now
            if now - self._full_at >= _REFUSING or waited < _MAX_QUEUE:
                return False
            self.busy_at = now
            return True

    def record_no_connection(self, now: float) -> None:
        """Records that a send in flight got no connection from a node that answers on others.

        Their answers may be prompt, so the window would keep growing, and further calls wait for handshakes in vain.
        """
        with self._lock:
            self._connections, self._counted_at = max(len(self._in_flight) - 1, 1), now

    def enter(self, place: Place, now: float) -> None:
        """Starts a send, or queues it. Either way it has to `leave`."""
        with self._lock:
            # A platform may drop a send with its invocation, and its place would be taken for ever.
            while (oldest := next(iter(self._in_flight), None)) and now >= oldest.since + 2 * oldest.timeout:
                del self._in_flight[oldest]
            self._queue_of(place).append(place)
            self._start_next(now, takes_oldest=False)

    def leave(self, place: Place, now: float, *, is_answered: bool) -> None:
        """Ends a send. `is_answered` if the node has decided the call, or has refused it for its load."""
        with self._lock:
            if place.started_at is None:
                self._queue_of(place).remove(place)
                return
            if is_answered:
                self._record_answer(place, now - place.started_at, now)
            else:
                self._limit = max(self._limit - 0.5, _MIN_LIMIT)
            self._in_flight.pop(place, None)
            # After a timeout the oldest call has no time left either. It would only open a connection and close it.
            self._start_next(now, takes_oldest=is_answered)

    def _record_answer(self, place: Place, latency: float, now: float) -> None:
        max_slow = max(_MAX_SLOW, place.timeout / 3)
        # A node that works off a queue keeps answering, so a gap is no sign of load. Without this, the window of a node
        # that has become distant would shrink to its minimum before it grows, and calls would time out in the queue.
        gap = min(latency, now - self._answered_at)
        # The handshakes of a busy node cause gaps too, but those are only a part of the latency.
        if max(_MIN_SLOW / 2, 0.75 * latency) < gap <= max_slow and now - self._behind_at >= _OVERLOAD:
            self._gap = max(self._gap, gap)
        if latency < self._gap / 2:
            self._gap = 0.0
        self._answered_at = now
        if latency > place.timeout / 2:
            self.busy_at = now
        if self._usual is None:
            self._usual = latency
        if place.is_light and len(self._in_flight) <= _MIN_LIMIT:
            self._usual += (latency - self._usual) / 8
        # Otherwise each handshake with a distant node would be a slow answer, and shrink the window that has grown.
        if place.connects and _MIN_SLOW < (distance := max(self._usual, self._gap)) <= max_slow:
            latency -= _HANDSHAKE_TRIPS * distance
        is_slow = latency > min(max(_SLOW_FACTOR * self._usual, 2 * self._gap, _MIN_SLOW), max_slow)
        if is_slow or self._lacks_connections(now):
            if now - self._behind_at >= _OVERLOAD:
                self._behind_since = now
            # The gap may have come from load after all, and would keep the window too wide.
            self._behind_at, self._gap = now, 0.0
        if is_slow:
            self._limit = max(min(self._limit, len(self._in_flight)) - 0.5, _MIN_LIMIT)
        elif self._limit < max(2 * len(self._in_flight), _FIRST_LIMIT) and not self._has_grown(now):
            self._limit += 1

    def _has_grown(self, now: float) -> bool:
        """Whether the window of a node that was behind has grown by all that it may during the oldest send.

        Quick answers on open connections would widen the window without end, while the new ones get no handshake.
        """
        if now - self._behind_at >= _OVERLOAD:
            return False
        oldest = next(iter(self._in_flight), None)
        return oldest is not None and self._limit >= _CAUTIOUS_GROWTH * oldest.window

    def _start_next(self, now: float, *, takes_oldest: bool) -> None:
        while (queue := self._of_grants or self._others) and len(self._in_flight) < self._limit:
            if self._lacks_connections(now):
                return
            place = queue.popleft() if takes_oldest else queue.pop()
            # A wait for a node that answers does not count: the send would time out, and leave a grant that never runs.
            place.since = max(place.since, self._answered_at)
            place.started_at, place.is_light = now, len(self._in_flight) < _MIN_LIMIT
            place.window = self._limit
            self._in_flight[place] = None
            if len(self._in_flight) > self._peak or now - self._peak_at > _IDLE:
                place.connects, self._peak, self._peak_at = True, len(self._in_flight), now
            if place.on_start:
                place.on_start()

    def _lacks_connections(self, now: float) -> bool:
        return math.log2((len(self._in_flight) + 1) / self._connections) > max(now - self._counted_at, 0) / _DOUBLING

    def _queue_of(self, place: Place) -> deque[Place]:
        return self._of_grants if place.is_of_grant else self._others
