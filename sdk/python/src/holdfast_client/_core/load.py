"""One send to a node that may be behind: waits for a place in the node's window, and tells load from an outage."""

from __future__ import annotations

from dataclasses import replace

from ..errors import StoreError
from .runtime import NodeError, Reply, Runtime, Send
from .view import Node
from .window import Place

# The pause after an overload that the client has found. A node requests the same.
_OVERLOAD_PAUSE = 0.2


async def send_in_turn(runtime: Runtime, node: Node, place: Place, send: Send, deadline: float) -> tuple[Reply, float]:
    """Returns the response, and when its request left the queue. Raises `StoreError` if there is no response."""
    is_answered, began = False, place.since
    node.window.enter(place, began)
    try:
        sent_at = place.started_at
        if sent_at is None:
            sent_at = await _leave_queue(runtime, place, send)
            send = replace(send, timeout=min(place.since + place.timeout, deadline) - sent_at)
        reply = await runtime.send(send)
        is_answered = reply.status < 500
        return reply, sent_at
    except NodeError as error:
        now = runtime.now()
        if error.code == "unreachable" and attribute_to_load(node, error, began, place.timeout, now) is not error:
            node.window.record_no_connection(now)
        raise
    finally:
        node.window.leave(place, runtime.now(), is_answered=is_answered)


def record_problem(node: Node, problem: StoreError, now: float) -> None:
    """Records the responses that are errors, and yet show that the node works."""
    if problem.code == "overloaded":
        node.window.busy_at = now
    if problem.code in ("overloaded", "key-unknown"):
        node.record_work(now)


def attribute_to_load(node: Node, failed: StoreError, began: float, timeout: float, now: float) -> StoreError:
    """Turns the failure of a send into an overload if it has spent its time behind other calls.

    As an outage it would fail open, and execute a key again that the store could replay.
    """
    may_be_outage = failed.retry_after is not None and not failed.is_access_denied and failed.code != "overloaded"
    was_never_sent = isinstance(failed, NodeError) and failed.definite
    is_busy = (was_never_sent or node.window.busy_at >= began) and not node.was_silent(began, now)
    if may_be_outage and is_busy and now - began >= timeout / 3:
        return overload(node, failed.message, definite=failed.definite)
    return failed


def overload(node: Node, detail: str, *, definite: bool) -> StoreError:
    message = f"{node.url} is behind, and answers other calls ({detail})"
    return StoreError("overloaded", message, definite, _OVERLOAD_PAUSE)


async def _leave_queue(runtime: Runtime, place: Place, send: Send) -> float:
    """Returns when the send started. Raises `NodeError` at its timeout, or if it moves to another node."""
    started, watch, until = runtime.signal(), send.watch, place.since + place.timeout
    place.on_start = started.set
    while place.started_at is None:
        now = runtime.now()
        if now >= until or (watch and now >= watch.check_at and watch.gives_up(now)):
            raise NodeError("deadline-passed", f"{send.node} took no call within {send.timeout:.3g} s", True)
        await started.wait((min(watch.check_at, until) if watch else until) - now)
    return place.started_at
