"""A protected request, from its body to the decision of the store."""

from collections.abc import Awaitable, Callable

from .._core.gate import Gate
from .._core.grant import GrantState
from .._core.store import Reservation, Reserved
from .._core.trail import Trail
from ..errors import GrantExpiredError, StoreError
from ..model import Envelope, InProgress, Limited, Mismatch, OtherCaller, OutcomeUnknown, Replay
from . import problems
from .attempt import Attempt, replay
from .delivery import KEPT, Delivery
from .engine import Admitted
from .envelopes import REQUEST_SHA256, Marks, header, is_grpc_web, with_advice
from .memory import Share
from .problems import Refusal
from .request_body import RequestBody
from .upload import Upload


class ProtectedRequest(RequestBody):
    """The adapter passes the body to `receive` while `wants_more`, then calls `reserve`, and always `close`."""

    def __init__(self, admitted: Admitted, on_evict: Callable[[], object]) -> None:
        super().__init__(admitted.endpoint, admitted.head, on_evict)
        self._admitted = admitted
        self._replay_share = Share()
        self.upload = Upload()
        self._has_slot = self._shared.protected.take()
        self.refusal = None if self._has_slot else problems.OVERLOADED

    async def reserve(
        self, is_caller_gone: Callable[[], bool], read_rest: Callable[[float], Awaitable[object]] | None
    ) -> Attempt | Marks | Envelope | None:
        """Returns the attempt to execute; the marks of an unprotected one; a response; `None` if the caller is gone.

        `read_rest` passes what is left of the body to `upload`, for up to so many seconds. It is `None` if the bytes
        of the body are not available.
        """
        admitted, endpoint, shared = self._admitted, self._endpoint, self._shared
        if not shared.requests.protect(self._share):
            self.refusal = problems.OVERLOADED
        reservation = self.refusal or admitted.reservation(admitted.key.key, self.body, endpoint.rules.given.wait)
        if isinstance(reservation, Refusal):
            return endpoint.refuse(reservation)
        if read_rest and self._is_partial():
            self.upload.begin(self.body, is_whole=self.is_whole)
        trail = Trail() if endpoint.rules.fails_open else None
        try:
            reserved = await shared.store.reserve_in_place(reservation, is_new_request=True, trail=trail)
        except StoreError as error:
            reserved = await self._pass_gate(trail, error)
            if not isinstance(reserved, Reserved):
                return self._without_store(error, is_caller_gone, may_run=reserved)
        outcome = reserved.outcome
        if isinstance(outcome, GrantState):
            return await self._start(reservation, outcome, reserved.epoch, is_caller_gone=is_caller_gone())
        if isinstance(outcome, Replay):
            if read_rest and (refusal := await self._compare_rest(outcome, read_rest)):
                return endpoint.refuse(refusal, reserved.epoch)
            return self._replay(outcome, reserved.epoch)
        if isinstance(outcome, OtherCaller):
            shared.log_advice(endpoint.name, outcome.advice)
        elif isinstance(outcome, Mismatch):
            return endpoint.refuse(self._key_reused(), reserved.epoch)
        response = endpoint.refuse(problems.of_outcome(outcome), reserved.epoch)
        delivery = self._delivery(reservation) if isinstance(outcome, InProgress | OutcomeUnknown | Limited) else None
        return KEPT if delivery and await delivery.keep() else response

    def close(self) -> None:
        super().close()
        self._shared.responses.free(self._replay_share)
        if self._has_slot:
            self._has_slot = False
            self._shared.protected.give_back()

    def _is_partial(self) -> bool:
        return len(self.body) > self._endpoint.rules.given.max_request_bytes

    def _delivery(self, reservation: Reservation) -> Delivery | None:
        is_whole_webhook = self._endpoint.rules.webhook and self.is_whole and not self._is_partial()
        return Delivery(self._admitted, reservation, self.body) if is_whole_webhook else None

    def _key_reused(self) -> Refusal:
        is_message = is_grpc_web(self._admitted.head.headers)
        return problems.MESSAGE_REUSED if is_message else problems.of_outcome(Mismatch())

    async def _compare_rest(self, stored: Replay, read_rest: Callable[[float], Awaitable[object]]) -> Refusal | None:
        """The store has compared only the beginning of a long request. One that ends otherwise was not executed."""
        first = header(stored.envelope.headers, REQUEST_SHA256)
        if first is None or not self._is_partial():
            return None
        if self.upload.sha256 is None:
            await read_rest(self._endpoint.rules.given.work_limit)
        if self.upload.sha256 is None:
            return problems.REQUEST_UNREADABLE
        return None if self.upload.sha256 == first else self._key_reused()

    def _marks(self, epoch: str | None) -> Marks:
        return Marks(self._endpoint.rules, self._admitted.key.line, epoch)

    def _replay(self, stored: Replay, epoch: str | None) -> Envelope:
        shared = self._shared
        if not shared.responses.reserve(self._replay_share, len(stored.envelope.body), shared.runtime.now()):
            return self._endpoint.refuse(problems.OVERLOADED, epoch)
        response = replay(stored, self._marks(epoch), self._admitted, is_partial=self._is_partial())
        if isinstance(response, Refusal):
            refusal = self._endpoint.refuse(response, epoch)
            return Envelope(refusal.status, refusal.body, with_advice(refusal.headers, stored.envelope))
        self._endpoint.report("replayed", replay=stored)
        return response

    def _without_store(
        self, error: StoreError, is_caller_gone: Callable[[], bool], *, may_run: bool
    ) -> Marks | Envelope | None:
        endpoint = self._endpoint
        if not may_run:
            return endpoint.refuse(problems.of_error(error), error=error)
        is_gone = is_caller_gone()
        endpoint.report("caller-gone" if is_gone else "unprotected", error)
        return None if is_gone else self._marks(None)

    async def _pass_gate(self, trail: Trail | None, error: StoreError) -> Reserved | bool:
        """Returns the outcome that a node still has, or else whether the request may run unprotected."""
        is_overloaded = error.code == "overloaded"
        # A store that rejects the call is not unavailable: failing open would execute every retry. A late grant is
        # released as unstarted, so its request must not be executed either.
        if trail is None or not (is_overloaded or problems.is_outage(error)) or error.code == "grant-late":
            return False
        return await Gate(self._shared.store.caller, trail, is_overload=is_overloaded).judge()

    async def _start(
        self, reservation: Reservation, grant: GrantState, epoch: str | None, *, is_caller_gone: bool
    ) -> Attempt | Envelope | None:
        if is_caller_gone:
            await grant.try_release()
            return self._endpoint.report("caller-gone")
        try:
            grant.start()
        except GrantExpiredError:
            await grant.try_release()
            refusal = problems.store_unavailable("the grant arrived after its start deadline", 0.0)
            return self._endpoint.refuse(refusal, epoch)
        marks, delivery = self._marks(epoch), self._delivery(reservation)
        return Attempt(self._admitted, reservation, grant, marks, self.upload, delivery, is_partial=self._is_partial())
