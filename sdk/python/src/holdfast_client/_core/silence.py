"""Tells a silent node from a slow one, and decides where a late send moves. Time is passed in.

While a send is late, the client asks the nodes for the topology. A time limit on these questions would also expire if
the client is paused, its network is down, or all nodes are distant or busy. So a node is silent only if another one has
answered a question that was asked much later than its own.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .view import Node

_MIN_LATE, _MAX_LATE = 0.15, 1.0
# Longer than TCP takes to repeat one lost packet.
_MIN_SILENCE = 0.3
_QUESTION_PERIOD = 0.1
# A node of the region that answers a question slowly is busy, so its period is this many times that latency, up to the
# bound. Many workers with few calls each would otherwise send it several questions for every call.
_BUSY_PERIOD_FACTOR, _MAX_QUESTION_PERIOD = 8, 1.0
# Without it, a proxy that refuses the topology would get ten requests a second from each client.
_PAUSE_AFTER_FAILURE = 2.0
# A question ends without a result if its event loop is closed. Its node would stay silent for ever.
_LOST_AFTER = 6.0


@dataclass(slots=True)
class WatchedSend:
    """A send to a node of the client's region. `leader` is that of its partition when it began."""

    node: Node
    tried: Sequence[Node]
    partition: int | None
    leader: str | None
    sent_at: float
    may_leave_region: bool


class Watcher:
    """What a client has heard from all nodes together."""

    def __init__(self) -> None:
        self.late_after = _MIN_LATE
        # When the latest question that any node answered was asked.
        self._answered = -math.inf
        self._checked_at = -math.inf

    def record_latency(self, latency: float) -> None:
        """Nine steps up for one step down balance at twice the 90th percentile, without a list of samples."""
        step = 0.009 if latency > self.late_after / 2 else -0.001
        self.late_after = min(max(self.late_after + step, _MIN_LATE), _MAX_LATE)

    def record_check(self, nodes: Sequence[Node], sent_at: float, now: float) -> None:
        # Questions may have been dropped with the invocation of the earlier sends. The answer to a new question would
        # then make their nodes silent.
        if sent_at > self._checked_at:
            for node in nodes:
                if not self.is_silent(node):
                    node.asked_at = None
        self._checked_at = now

    def begin_questions(self, nodes: Sequence[Node], now: float) -> list[Node]:
        """Returns the nodes to ask now. Other regions are asked only if this one may turn out to be silent."""
        asks_far = _lacks_majority(nodes, lambda node: node.asked_at is not None and now >= node.next_question)
        asked = (node for node in nodes if node.standing == "trusted" and (asks_far or not node.is_far))
        due = [node for node in asked if node.asked_at is None and now >= node.next_question]
        for node in due:
            node.asked_at, node.next_question = now, now + _QUESTION_PERIOD
        return due

    def end_question(self, node: Node, now: float, *, is_answered: bool) -> None:
        if is_answered and node.asked_at is not None:
            node.answered, self._answered = node.asked_at, max(self._answered, node.asked_at)
            period = 0.0 if node.is_far else min(_BUSY_PERIOD_FACTOR * (now - node.asked_at), _MAX_QUESTION_PERIOD)
            node.next_question = max(node.next_question, node.asked_at + period)
        else:
            node.next_question = now + _PAUSE_AFTER_FAILURE
        node.asked_at = None

    def forget_lost_questions(self, nodes: Sequence[Node], now: float) -> None:
        for node in nodes:
            if node.asked_at is not None and now >= node.asked_at + _LOST_AFTER:
                node.asked_at = None

    def is_silent(self, node: Node) -> bool:
        if (asked_at := node.asked_at) is None:
            return False
        return self._answered >= max(asked_at, node.worked_at) + max(self.late_after, _MIN_SILENCE)

    def avoided(self, nodes: Sequence[Node], leader: str | None, *, stays_in_region: bool = False) -> list[Node]:
        """A silent leader keeps its calls until it is replaced.

        Other nodes would forward them to it and fail them, and those resends would use up the retry budget.
        """
        silent = [node for node in nodes if self.is_silent(node)]
        if silent and _lacks_majority(nodes, self.is_silent):
            return [] if stays_in_region else [node for node in nodes if node in silent or not node.is_far]
        return [node for node in silent if node.url != leader]

    def destination(self, nodes: Sequence[Node], leader: str | None, send: WatchedSend) -> Node | None:
        """Returns the node to which a late send moves; `None` if it keeps waiting."""

        def helps(to: Node) -> bool:
            if to.is_far:
                return send.may_leave_region and _lacks_majority(nodes, self.is_silent)
            if leader:
                return to.url == leader and (self.is_silent(send.node) or send.leader not in (None, leader))
            return self.is_silent(send.node)

        untried = (to for to in nodes if to is not send.node and to not in send.tried and to.standing == "trusted")
        return next(
            (to for to in untried if to.answered >= send.sent_at and not self.is_silent(to) and helps(to)), None
        )


def _lacks_majority(nodes: Sequence[Node], is_silent: Callable[[Node], bool]) -> bool:
    """Whether silent nodes leave the client's region without a majority."""
    near = [node for node in nodes if not node.is_far and node.standing != "new"]
    return any(map(is_silent, near)) and 2 * sum(is_silent(node) or node.standing == "suspect" for node in near) > len(
        near
    )
