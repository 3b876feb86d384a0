"""The decision of the gate, as a pure function. `gate` gathers the facts.

Every SDK has the same function, and tests it with sdk/conformance/vectors/gate.json.
"""

import enum
from dataclasses import dataclass, field
from typing import NamedTuple


class Finding(enum.IntEnum):
    """The result of a look. If its connections differ, the highest finding counts."""

    REFUSED = enum.auto()  # Nothing listens at the address.
    SILENT = enum.auto()  # Nothing has come from a node.
    UNHEALTHY = enum.auto()  # A node has answered that it is cut off, or that its disk hangs.
    UNKNOWN = enum.auto()  # This process lacks files or threads, or a node or a proxy has refused the request.
    HEALTHY = enum.auto()

    def has_node(self) -> bool:
        """Whether a node has answered, which can be asked."""
        return self in (Finding.HEALTHY, Finding.UNHEALTHY)


class PeekAnswer(enum.Enum):
    """What a node has said to a Peek."""

    MISSING = enum.auto()  # The Peek was not sent, was lost or refused, or a proxy has answered it.
    IN_USE = enum.auto()  # The key is completed, running, lapsed or held.
    UNUSED = enum.auto()  # The key is unused, and its leader has confirmed that.
    UNUSED_ON_HEALTHY = enum.auto()  # The replica of a healthy node lacks the key.
    UNUSED_ON_UNHEALTHY = enum.auto()  # The replica of an unhealthy node lacks the key.
    UNAVAILABLE = enum.auto()  # The node cannot read its replica, and so cannot replay either.


class Inquiry(NamedTuple):
    """The look at one address, and the answer of the node that it has found."""

    finding: Finding
    answer: PeekAnswer

    def may_have_response(self) -> bool:
        """Behind a balancer, the look may reach a healthy node that has the key, and the Peek one that is cut off."""
        if self.finding is Finding.UNHEALTHY:
            return self.answer is PeekAnswer.MISSING
        if self.finding is Finding.HEALTHY:
            return self.answer is not PeekAnswer.UNUSED_ON_HEALTHY
        return self.finding is Finding.UNKNOWN


@dataclass(slots=True, kw_only=True)
class Facts:
    """What the gate knows about one failed Reserve."""

    is_overload: bool  # The Reserve has failed as `overloaded`.
    is_heard: bool = False  # A node has been heard since the Reserve began to fail.
    answer: PeekAnswer | None = None  # The result of `Step.ASK`.
    addresses: int  # How many addresses may get calls.
    inquiries: list[Inquiry] = field(default_factory=list[Inquiry])  # The results of `Step.LOOK` so far.
    has_waited: bool = False  # `Step.WAIT` is done.


class Step(enum.Enum):
    """The verdict, or what the gate has to do for one."""

    ASK = enum.auto()  # Send a Peek to the node that was heard last.
    LOOK = enum.auto()  # Inquire at all addresses, unless that has begun, and wait until one more inquiry ends.
    WAIT = enum.auto()  # Wait until the time limit of a send has passed since any node was heard.
    OPEN = enum.auto()  # The request runs unprotected.
    CLOSE = enum.auto()  # The request does not run.


def decide(facts: Facts) -> Step:
    """Returns the next step. The gate calls it again after each one, until it returns `OPEN` or `CLOSE`."""
    inquiries = facts.inquiries
    answers = {facts.answer, *(inquiry.answer for inquiry in inquiries)}
    if PeekAnswer.IN_USE in answers:
        return Step.CLOSE
    if PeekAnswer.UNUSED in answers:
        return Step.OPEN
    may_ask = facts.is_heard and facts.answer is None
    if not inquiries and may_ask:
        return Step.ASK
    # The handshakes of a look would add to an overload. But a leader that cannot commit also refuses Reserves as
    # `overloaded`, because they pile up.
    if facts.is_overload and facts.answer is not PeekAnswer.UNUSED_ON_UNHEALTHY:
        return Step.CLOSE
    if len(inquiries) < facts.addresses:
        return Step.LOOK
    if any(inquiry.may_have_response() for inquiry in inquiries):
        return Step.CLOSE
    if any(inquiry.finding.has_node() for inquiry in inquiries):
        return Step.OPEN
    # No new connection has reached a node. A proxy that drains, or is at its limit, still passes other calls.
    if facts.is_heard:
        return Step.ASK if may_ask else Step.CLOSE
    is_dead = all(inquiry.finding is Finding.REFUSED for inquiry in inquiries)
    return Step.OPEN if is_dead or facts.has_waited else Step.WAIT
