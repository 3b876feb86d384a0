"""The stage `observe`: the request runs as without the middleware, and background work finds the would-be result.

It uses a key of its own, so nothing from this stage is replayed once the endpoint is protected.
"""

import hashlib
import sys
from dataclasses import replace

from .._core.ending import Ending
from .._core.grant import GrantState, KeepAlive
from ..errors import GrantExpiredError, StoreError
from ..model import Envelope, Headers, Mismatch, OtherCaller, Replay
from . import problems
from .engine import Admitted
from .envelopes import ending_of
from .problems import Refusal


class Shadow:
    """The adapter passes what the application reads to `receive`, and always calls `finish`."""

    def __init__(self, admitted: Admitted) -> None:
        self._admitted = admitted
        self._endpoint = admitted.endpoint
        self._shared = admitted.endpoint.shared
        self._body = bytearray()
        self._ending: Ending | None = None
        self._replay: Replay | None = None
        self._finished = self._shared.runtime.signal()
        self._is_copying = self._shared.observed.take()
        if not self._is_copying:
            self._endpoint.report("unseen")

    def receive(self, chunk: bytes, is_last: bool) -> None:
        if not self._is_copying:
            return
        room = self._endpoint.rules.given.max_request_bytes + 1 - len(self._body)
        self._body += chunk[:room]
        if is_last or len(chunk) >= room:
            self._is_copying = False
            if not self._shared.runtime.spawn(self._observe):
                self._end("unseen")

    def finish(self, status: int | None, headers: Headers = ()) -> None:
        """`status` is `None` if the application failed. Only the first call counts."""
        if self._ending is None:
            self._ending = self._describe(status, headers)
            self._finished.set()
        if self._is_copying:
            self._is_copying = False
            self._end("unseen")

    def _describe(self, status: int | None, headers: Headers) -> Ending:
        error = sys.exception()
        if status is None and not isinstance(error, Exception):
            return Ending(interruption="disconnect", may_continue=True)
        ending = ending_of(Envelope(status or 500, b"", headers), self._endpoint.rules)
        ending.unavailable = "size-exceeded"
        if status is None:
            ending.exception, ending.may_continue = type(error).__name__, True
        return ending

    def _end(self, verdict: str) -> None:
        self._shared.observed.give_back()
        self._endpoint.report(verdict, replay=self._replay)

    async def _observe(self) -> None:
        verdict = "unseen"
        try:
            verdict = await self._verdict()
        except StoreError as error:
            verdict = problems.of_error(error).code
        except GrantExpiredError:
            pass
        finally:
            self._end(verdict)

    async def _verdict(self) -> str:
        key = f"observed.{hashlib.sha256(self._admitted.key.key.encode()).hexdigest()}"
        reservation = self._admitted.reservation(key, self._body, 0.0)
        if isinstance(reservation, Refusal):
            return reservation.code
        grant = (await self._shared.store.reserve_in_place(replace(reservation, kind=None))).outcome
        if isinstance(grant, Replay):
            self._replay = grant
            return "replayed"
        if isinstance(grant, OtherCaller):
            self._shared.log_advice(self._endpoint.name, grant.advice)
        if not isinstance(grant, GrantState):
            return "key-reused" if isinstance(grant, Mismatch) else problems.of_outcome(grant).code
        grant.start()
        rules = self._endpoint.rules
        keep_alive = KeepAlive(grant, rules.given.work_limit)
        try:
            await self._finished.wait(rules.given.work_limit)
        finally:
            keep_alive.stop()
        ending = self._ending or Ending(interruption="timeout", may_continue=True)
        ending.kind = reservation.kind
        ended = await grant.end(ending)
        return "died" if ending.may_continue else ended.status
