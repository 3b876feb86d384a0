"""One send to a node that may be behind: how long it waits for a place, and whether its failure is an outage.

The node says how much it takes, so nothing here estimates load. docs/internals/client-rules.md has the rules.
"""

from dataclasses import dataclass

from ..errors import StoreError
from .places import Place, Places, Room, SessionEndedError
from .runtime import NodeError, Reply, Runtime, Send
from .view import Node

# The pause after an overload that the client has found. A node requests the same.
_OVERLOAD_PAUSE = 0.2
# Requests arrive however many wait. With a longer queue before a node that is behind, they would take all threads of a
# server, and run after their callers have left.
_NEW_REQUEST_WAIT = 0.5
# How often a call looks whether the node has answered or is behind, once that would end its wait.
_CHECK_PERIOD = 0.1


class NoPlaceError(StoreError):
    """A call has waited for too long at a node that answers others."""


class NotTakenError(NodeError):
    """A call has left the queue of a node that is silent."""


@dataclass(slots=True)
class Wait:
    """The limits of a send's wait for a place. Time is passed in."""

    since: float
    deadline: float
    time_limit: float
    """The shorter of that of a send and that of the whole call."""
    is_new_request: bool
    is_reserve: bool

    def silent_at(self, node: Node, blocked: float) -> float:
        """While the application has `blocked` the event loop, no call could be sent and no answer read."""
        return max(self.since, node.worked_at) + self.time_limit + blocked

    def overload_at(self, blocked: float, *, is_behind: bool, is_own_delay: bool) -> float:
        # With less time left, a grant would arrive after its caller has left. But the client's own delay, for a session
        # or a bulkhead, is no sign of load: a short deadline would lose those round trips at a healthy, distant node.
        latest = self.deadline - self.time_limit / 2 if self.is_reserve and not is_own_delay else self.deadline
        if not self.is_new_request:
            return latest
        longest = min(self.time_limit, _NEW_REQUEST_WAIT) if is_behind else self.time_limit
        return min(self.since + longest + blocked, latest)


async def send_in_turn(runtime: Runtime, place: Place, send: Send, wait: Wait) -> Reply:
    """Sends a call on a key when it has a place. Raises `StoreError` if there is no response."""
    places, is_refused = runtime.places(send), False
    while True:
        try:
            places.enter(place)
            if (room := place.room) is None:
                room = await _wait_for_place(runtime, places, place, send, wait)
            if room.exchange:
                return await room.exchange(send, place)
            reply = await runtime.send(send)
            place.record_reply(reply, runtime.now())
            return reply
        except SessionEndedError:
            continue
        except StoreError as error:
            is_refused = error.code == "client-overloaded"
            raise
        finally:
            send.order, send.met_lowered_limit = place.order, places.is_lowered
            if not place.is_in_session:
                places.leave(place, is_refused=is_refused)


def attribute_to_load(node: Node, failed: StoreError, send: Send, since: float, now: float) -> StoreError:
    """Turns the failure of a send into an overload if it has spent its time behind other calls.

    Otherwise the call would take its load to other nodes, and fail open if they lack Peek. A node whose disk hangs
    answers later replays but no earlier grant, which stays an outage.
    """
    may_be_outage = failed.retry_after is not None and not failed.is_access_denied and failed.code != "overloaded"
    if not may_be_outage or now - send.sent_at < send.timeout / 3 or node.was_silent(send.sent_at, now):
        return failed
    is_behind = send.met_lowered_limit or node.refused_at >= since
    if is_behind or node.answered_order < send.order or failed.code == "unreachable":
        return StoreError("overloaded", _behind(node, failed.message), failed.definite, _OVERLOAD_PAUSE)
    return failed


async def _wait_for_place(runtime: Runtime, places: Places, place: Place, send: Send, wait: Wait) -> Room:
    node, watch, started, blocked_before = place.node, send.watch, runtime.signal(), runtime.blocked()
    place.on_start = started.set
    while True:
        now, blocked, room = runtime.now(), runtime.blocked() - blocked_before, place.room
        silent_at = wait.silent_at(node, blocked)
        outage_at = min(silent_at, wait.deadline)
        is_behind = places.is_lowered or node.refused_at >= wait.since
        is_own_delay = node.worked_at <= places.opened_at or (places.bulkhead is not None and not is_behind)
        overload_at = wait.overload_at(blocked, is_behind=is_behind, is_own_delay=is_own_delay)
        if node.worked_at > wait.since and now >= overload_at and (room or overload_at < silent_at):
            raise NoPlaceError("overloaded", _behind(node, "the call was not sent"), True, _OVERLOAD_PAUSE)
        if room and now < wait.deadline:
            send.sent_at, send.timeout = now, min(send.timeout, wait.deadline - now)
            return room
        if now >= outage_at or (watch and now >= watch.check_at and watch.gives_up(now)):
            send.sent_at = max(wait.since, node.worked_at)
            raise NotTakenError("deadline-passed", f"{node.url} took no call within {wait.time_limit:.3g} s", True)
        earliest = wait.overload_at(blocked, is_behind=True, is_own_delay=False)
        until = min(outage_at, earliest if earliest > now else now + _CHECK_PERIOD)
        if watch:
            # No check finds the node silent before that. Checks of all calls at a fixed period would make the work
            # grow with the square of the queue.
            watch.check_at = max(watch.check_at, 2 * node.worked_at - wait.since)
            until = min(until, watch.check_at)
        await started.wait(until - now)


def _behind(node: Node, detail: str) -> str:
    return f"{node.url} is behind, and answers other calls ({detail})"
