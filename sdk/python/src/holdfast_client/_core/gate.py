"""The gate, through which a request whose Reserve has failed may run without protection.

A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that taken
for an outage, completed keys would run again without a flag. This module gathers facts, and `verdict` decides.
"""

from functools import partial

from ..errors import StoreError
from . import wire
from .caller import Call, Caller
from .look import Look
from .store import Reserved
from .trail import Trail
from .verdict import Facts, Finding, Inquiry, PeekAnswer, Step, decide
from .view import Node

# An address needs one look and one Peek, and a look may be lost once. A limit ends the wait even if more is lost.
_MAX_WAITS = 6


class Gate:
    """The gate of one request."""

    def __init__(self, caller: Caller, trail: Trail, *, is_overload: bool) -> None:
        self._caller, self._runtime, self._nodes = caller, caller.runtime, caller.view.nodes()
        self._body, self._is_overload = trail.body, is_overload
        self._since = trail.began_at if is_overload else trail.failing_since
        self._completed: Reserved | None = None
        # The looks that have no finding yet, and since when the gate needs them.
        self._looks: dict[Node, Look] | None = None
        self._needed_at, self._waits = 0.0, 0
        # Other threads append to it.
        self._ended: list[Inquiry] = []
        self._changed = self._runtime.signal()

    async def judge(self) -> Reserved | bool:
        """Returns the outcome of a completed key, or else whether the request may run."""
        view, facts = self._caller.view, Facts(is_overload=self._is_overload, addresses=len(self._nodes))
        while True:
            heard = view.heard_since(self._since)
            facts.is_heard = bool(heard)
            match decide(facts):
                case Step.ASK:
                    facts.answer = await self._peek(heard[0], is_overload=self._is_overload)
                case Step.LOOK:
                    facts.inquiries.append(await self._inquiry(len(facts.inquiries)))
                case Step.WAIT:
                    heard_at = max(node.heard_at for node in view.nodes())
                    if (left := heard_at + self._caller.settings.time_limit - self._runtime.now()) > 0:
                        await self._runtime.sleep(left)
                    facts.has_waited = True
                case verdict:
                    return self._completed or verdict is Step.OPEN

    async def _inquiry(self, index: int) -> Inquiry:
        """Waits for all addresses at once. Only a Peek needs a thread, or an outage would multiply the threads."""
        runtime, looks = self._runtime, self._caller.looks
        if self._looks is None:
            self._needed_at, self._looks = runtime.now(), {node: looks.find(node) for node in self._nodes}
        while self._waits < _MAX_WAITS:
            # It is replaced before the checks, or a change in another thread could be missed.
            self._changed = runtime.signal()
            for node, look in list(self._looks.items()):
                look.waiters.add(self._wake)
                finding = look.finding
                if looks.is_lost(look) or look.is_outdated(node, self._needed_at):
                    look = self._looks[node] = looks.find(node)
                    look.waiters.add(self._wake)
                    finding = look.finding
                if finding:
                    self._looks.pop(node).waiters.discard(self._wake)
                    if not (finding.has_node() and runtime.spawn(partial(self._ask, node, finding), is_upkeep=True)):
                        self._ended.append(Inquiry(finding, PeekAnswer.MISSING))
            if index < len(self._ended):
                return self._ended[index]
            self._waits += not await self._changed.wait(self._caller.settings.time_limit)
        return Inquiry(Finding.UNKNOWN, PeekAnswer.MISSING)

    async def _ask(self, node: Node, finding: Finding) -> None:
        answer = PeekAnswer.MISSING
        try:
            answer = await self._peek(node, is_overload=False)
        finally:
            self._ended.append(Inquiry(finding, answer))
            self._wake()

    def _wake(self) -> None:
        self._changed.set()

    async def _peek(self, node: Node, *, is_overload: bool) -> PeekAnswer:
        """In an overload the Peek waits among the new calls. Otherwise it goes first, because those may all hang."""
        key = self._body["tenant"], self._body["key"]
        call = Call("/v1/peek", self._body, key, is_of_grant=not is_overload, is_new_request=is_overload)
        try:
            outcome, reply = await self._caller.send_in_turn(node, call, wire.peek_outcome)
        except StoreError as error:
            return PeekAnswer.UNAVAILABLE if wire.is_unavailable(error) else PeekAnswer.MISSING
        if isinstance(outcome, PeekAnswer):
            return outcome
        self._completed = Reserved(outcome, reply.headers.get("holdfast-epoch"), False)
        return PeekAnswer.IN_USE
