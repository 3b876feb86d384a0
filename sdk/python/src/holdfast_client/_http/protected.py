"""A protected request, from its body to the decision of the store."""

from __future__ import annotations

from collections.abc import Callable

from .._core.grant import GrantState
from .._core.runtime import log
from ..errors import GrantExpiredError, StoreError
from ..model import Envelope, Replay
from . import problems
from .attempt import Attempt, replay
from .engine import Admitted
from .envelopes import Marks, content_length
from .memory import Share
from .problems import Refusal


class ProtectedRequest:
    """The adapter passes the body to `receive` while `wants_more`, then calls `reserve`, and always `close`."""

    def __init__(self, admitted: Admitted, on_evict: Callable[[], object]) -> None:
        self._admitted = admitted
        self._endpoint = admitted.endpoint
        self._shared = admitted.endpoint.shared
        self._share, self._replay_share = Share(on_evict), Share()
        self._length = content_length(admitted.head.headers)
        self._deadline = self._shared.runtime.now() + self._shared.request_limit
        self._has_slot = self._shared.protected.take()
        self.refusal: Refusal | None = None if self._has_slot else problems.OVERLOADED
        self.body = bytearray()
        self.is_whole = False

    def wants_more(self) -> int:
        """Returns how many more bytes are needed to compare the request."""
        if self.refusal or self.is_whole:
            return 0
        return max(self._endpoint.rules.given.max_request_bytes + 1 - len(self.body), 0)

    def time_left(self) -> float:
        return max(self._deadline - self._shared.runtime.now(), 0.0)

    def receive(self, chunk: bytes, *, is_last: bool) -> None:
        if self.time_left() == 0:
            self.stop_waiting()
        elif not self._shared.requests.reserve(self._share, len(chunk), self._shared.runtime.now()):
            self.refusal = problems.OVERLOADED
        else:
            self.body += chunk
            self.is_whole = is_last
            # Middleware in front may have decoded the body, so only its absence shows that it was consumed.
            if is_last and self._length and not self.body:
                self.refusal = problems.BODY_CONSUMED

    def stop_waiting(self) -> None:
        """The body was evicted, or its time is over."""
        is_evicted = self._share.is_evicted
        self.refusal = problems.OVERLOADED if is_evicted else problems.request_timeout(self._shared.request_limit)

    async def reserve(self, is_caller_gone: Callable[[], bool]) -> Attempt | Marks | Envelope | None:
        """Returns the attempt to execute; the marks of an unprotected one; a response; `None` if the caller is gone."""
        admitted, endpoint, shared = self._admitted, self._endpoint, self._shared
        if not shared.requests.protect(self._share):
            self.refusal = problems.OVERLOADED
        if self.refusal is problems.BODY_CONSUMED:
            log.error(
                "the request body was read before the idempotency middleware: mount that middleware first, "
                "then everything that reads the body, then the routes"
            )
        reservation = self.refusal or admitted.reservation(admitted.key.key, self.body, endpoint.rules.given.wait)
        if isinstance(reservation, Refusal):
            return endpoint.refuse(reservation)
        try:
            reserved = await shared.store.reserve_in_place(reservation)
        except StoreError as error:
            return self._without_store(error, is_caller_gone=is_caller_gone())
        outcome, marks = reserved.outcome, Marks(endpoint.rules, admitted.key.line, reserved.epoch)
        if isinstance(outcome, GrantState):
            return await self._start(outcome, marks, is_caller_gone=is_caller_gone())
        if not isinstance(outcome, Replay):
            return endpoint.refuse(problems.of_outcome(outcome), reserved.epoch)
        has_room = shared.responses.reserve(self._replay_share, len(outcome.envelope.body), shared.runtime.now())
        response = replay(outcome, marks) if has_room else problems.OVERLOADED
        if isinstance(response, Refusal):
            return endpoint.refuse(response, reserved.epoch)
        endpoint.report("replayed", replay=outcome)
        return response

    def close(self) -> None:
        self._shared.requests.free(self._share)
        self._shared.responses.free(self._replay_share)
        if self._has_slot:
            self._has_slot = False
            self._shared.protected.give_back()

    def _without_store(self, error: StoreError, *, is_caller_gone: bool) -> Marks | Envelope | None:
        endpoint, refusal = self._endpoint, problems.of_error(error)
        # A store that rejects the call is not unavailable: failing open would execute every retry. A late grant is
        # released as unstarted, so its request must not be executed either.
        if refusal.code != "store-unavailable" or error.code == "grant-late" or not endpoint.rules.fails_open:
            return endpoint.refuse(refusal, error=error)
        endpoint.report("caller-gone" if is_caller_gone else "unprotected", error)
        return None if is_caller_gone else Marks(endpoint.rules, self._admitted.key.line, None)

    async def _start(self, grant: GrantState, marks: Marks, *, is_caller_gone: bool) -> Attempt | Envelope | None:
        if is_caller_gone:
            await grant.try_release()
            return self._endpoint.report("caller-gone")
        try:
            grant.start()
        except GrantExpiredError:
            await grant.try_release()
            refusal = problems.store_unavailable("the grant arrived after its start deadline", 0.0)
            return self._endpoint.refuse(refusal, marks.epoch)
        is_partial = len(self.body) > self._endpoint.rules.given.max_request_bytes
        return Attempt(self._admitted, grant, marks, is_partial=is_partial)
