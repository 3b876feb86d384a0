"""Decides whether a request may run unprotected after its Reserve has failed.

A failed call proves nothing about the store. So the gate opens only if a node says that the key is unused, or if no
node can be heard on new connections. Whatever it cannot find out, for lack of a file or a thread, keeps it closed.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial
from typing import TypeAlias

from ..errors import StoreError
from . import wire
from .caller import Call, Caller
from .look import Finding, Look
from .store import Reserved
from .trail import Trail
from .view import Node

# An address needs one look and one question, and a look may be lost once. A limit ends the wait even if more is lost.
_MAX_WAITS = 6


class Verdict(enum.IntEnum):
    """That of one address, or of the gate, which has the highest of all addresses."""

    #: Nothing listens. The gate reports it as `SILENT`.
    REFUSED = enum.auto()
    #: Open: no node can be heard.
    SILENT = enum.auto()
    #: Open: no node has a response to replay.
    UNUSED = enum.auto()
    #: The nodes cannot be asked, so the error alone decides.
    NO_PEEK = enum.auto()
    CLOSED = enum.auto()


# What a question has brought: an outcome, the key's state, or a failure.
Word: TypeAlias = Reserved | wire.Unused | StoreError | Verdict


class Gate:
    """The gate of one request."""

    def __init__(self, caller: Caller, trail: Trail, *, is_overloaded: bool) -> None:
        self._caller, self._runtime, self._view = caller, caller.runtime, caller.view
        self._body, self._is_overloaded = trail.body, is_overloaded
        self._since = trail.began_at if is_overloaded else trail.failing_since

    async def judge(self) -> Reserved | Verdict:
        """Returns a replay or a mismatch if a node has one."""
        view, is_only_busy = self._view, self._is_overloaded
        if self._body is None or view.has_peek is False:
            return Verdict.NO_PEEK
        # It goes first, because the new calls may all hang. In an overload it waits among them.
        peek = Call("/v1/peek", self._body, (self._body["tenant"], self._body["key"]), is_of_grant=True)
        if view.has_peek and (heard := view.heard_since(self._since)):
            first = replace(peek, is_of_grant=False, is_new_request=True) if is_only_busy else peek
            word = await self._ask(first, heard[0])
            if result := decisive(word) or (word is Verdict.NO_PEEK and word):
                return result
            # A leader that cannot commit also refuses Reserves as `overloaded`, because they pile up.
            if isinstance(word, wire.Unused) and not word.is_healthy:
                is_only_busy = False
        # The handshakes of a look would add to an overload.
        if not is_only_busy:
            ask = partial(self._ask, peek)
            result = await self._examine_all(ask)
            if result is not Verdict.SILENT and result is not Verdict.REFUSED:
                return result
            if result is Verdict.SILENT and (late := await self._await_word(ask)):
                return late
            if not view.heard_since(self._since):
                return Verdict.SILENT
        # Without a topology, the store may be the mock of an application's test.
        return Verdict.NO_PEEK if view.has_peek is None else Verdict.CLOSED

    async def _ask(self, peek: Call, node: Node) -> Word:
        try:
            outcome, reply = await self._caller.send_in_turn(node, peek, wire.peek_outcome)
        except StoreError as error:
            return Verdict.NO_PEEK if lacks_peek(error) else error
        if isinstance(outcome, wire.Unused):
            return outcome
        return Verdict.CLOSED if outcome == "in_use" else Reserved(outcome, reply.headers.get("holdfast-epoch"), False)

    async def _await_word(self, ask: Callable[[Node], Awaitable[Word]]) -> Reserved | Verdict | None:
        """Lets a silence last for a time limit. A proxy at its limit ends a look at once, and passes other calls."""
        view = self._view
        heard_at = max(node.heard_at for node in view.nodes())
        left = heard_at + self._caller.settings.time_limit - self._runtime.now()
        if heard_at >= self._since or left <= 0:
            return None
        await self._runtime.sleep(left)
        heard = view.heard_since(self._since)
        return decisive(await ask(heard[0])) if heard and view.has_peek else None

    async def _examine_all(self, ask: Callable[[Node], Awaitable[Word]]) -> Reserved | Verdict:
        """Waits for all addresses at once. Only questions need a thread, or an outage would multiply the threads."""
        runtime, looks, nodes = self._runtime, self._caller.looks, self._view.nodes()
        pending: dict[Node, Look] = {node: looks.find(node) for node in nodes}
        ends: list[tuple[Finding, Word | None]] = []
        waits = 0

        def wake() -> None:
            changed.set()

        async def question(node: Node, finding: Finding) -> None:
            word = None
            try:
                word = await ask(node)
            finally:
                ends.append((finding, word))
                wake()

        while waits < _MAX_WAITS:
            # It is replaced before the checks, or a change in another thread could be missed.
            changed = runtime.signal()
            for node, look in list(pending.items()):
                look.waiters.add(wake)
                if looks.is_lost(look):
                    look = pending[node] = looks.find(node)
                    look.waiters.add(wake)
                if finding := look.finding:
                    pending.pop(node).waiters.discard(wake)
                    can_be_asked = finding in (Finding.HEALTHY, Finding.UNHEALTHY)
                    if not (can_be_asked and runtime.spawn(partial(question, node, finding), is_upkeep=True)):
                        ends.append((finding, None))
            if result := conclusion(list(ends), len(nodes)):
                return result
            waits += not await changed.wait(self._caller.settings.time_limit)
        return Verdict.CLOSED


def conclusion(ends: Collection[tuple[Finding, Word | None]], addresses: int) -> Reserved | Verdict | None:
    """Returns what follows from the addresses that have ended; `None` if the others have to be awaited."""
    for _, word in ends:
        if result := decisive(word):
            return result
    return max(verdict_of(*end) for end in ends) if len(ends) == addresses else None


def decisive(word: Word | None) -> Reserved | Verdict | None:
    """Returns the result of the gate if no other node can change it."""
    if isinstance(word, wire.Unused):
        return Verdict.UNUSED if word.is_confirmed else None
    return word if isinstance(word, Reserved) or word is Verdict.CLOSED else None


def verdict_of(finding: Finding, word: Word | None) -> Verdict:
    """Returns that of an address without a decisive word."""
    if finding is Finding.REFUSED:
        return Verdict.REFUSED
    if finding is Finding.SILENT:
        return Verdict.SILENT
    if finding is Finding.OLD or word is Verdict.NO_PEEK:
        return Verdict.NO_PEEK
    if isinstance(word, wire.Unused):
        # Behind a balancer the word may be that of a replica which is cut off, while a better node is there.
        return Verdict.UNUSED if word.is_healthy or finding is Finding.UNHEALTHY else Verdict.CLOSED
    if finding is Finding.UNHEALTHY and isinstance(word, StoreError):
        # Such a node cannot replay either.
        if wire.is_unavailable(word):
            return Verdict.UNUSED
        # A proxy that passes only the paths of older versions may answer others with any status.
        if wire.is_foreign_response(word):
            return Verdict.NO_PEEK
    return Verdict.CLOSED


def lacks_peek(error: StoreError) -> bool:
    return error.definite and error.code in ("path-unknown", "input-invalid", "body-invalid", "status-foreign")
