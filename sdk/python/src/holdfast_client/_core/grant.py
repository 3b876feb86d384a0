"""A grant with its deadlines, its calls, and the extension of its lease."""

import contextlib
import functools
from collections.abc import Callable

from ..errors import GrantExpiredError, StoreError
from ..model import Checkpoint, Completed, Envelope
from . import wire
from .caller import Answer, Call, Caller
from .recent_completions import RecentCompletions
from .runtime import Cancel, PerProcess, Signal, log

_LATE_COPY = "a lost send of a checkpoint can replace a later one, so a retry may repeat steps without a flag"
_NO_OUTCOME = "an attempt has no outcome, so its key will be held unless a response follows"
_MIN_PAUSE = 0.005
_MIN_LEASE, _MAX_LEASE = 0.05, 3600.0
# A record keeps 64 lapsed attempts, and is not granted after more. Those before this number flag every later grant.
_MAX_LAPSED_FAILURES = 32


class GrantState:
    """One grant. Its deadlines count from before the request was sent; the store counts from a later moment."""

    def __init__(
        self,
        caller: Caller,
        recent: PerProcess[RecentCompletions],
        tenant: str,
        key: str,
        granted: wire.Granted,
        sent_at: float,
    ) -> None:
        self.caller = caller
        self.runtime = caller.runtime
        self.tenant = tenant
        self.key = key
        self.granted = granted
        self.is_started = False
        self.is_finished = False
        self.on_release: Callable[[], None] | None = None
        self._recent = recent
        self._start_by = sent_at + min(granted.start_within, granted.finish_within)
        self._finish_by = sent_at + granted.finish_within

    @property
    def stays_flagged(self) -> bool:
        """So many attempts have lapsed that this one is released instead. The next grant is flagged all the same."""
        granted = self.granted
        return granted.possible_duplicate and granted.attempt > _MAX_LAPSED_FAILURES and not granted.holds

    def remaining(self) -> float:
        return max((self._finish_by if self.is_started else self._start_by) - self.runtime.now(), 0.0)

    def start(self) -> None:
        if not self.is_started and (self.is_finished or self.remaining() == 0):
            raise GrantExpiredError
        self.is_started = True

    async def complete(self, envelope: Envelope, retention: float | None, deadline: float | None = None) -> Completed:
        self.is_started = True
        retention_ms = None if retention is None else wire.millis(retention)
        fields = {"envelope": wire.encode_envelope(envelope), "retention_ms": retention_ms}
        call = self._prepare("/v1/complete", fields, deadline)
        try:
            answer = await self.caller.call(call, wire.completed)
        except StoreError as error:
            if error.code == "envelope-too-large":
                _warn_of_size()
            raise
        self.is_finished = True
        # Only its own region completes a `local` grant, which has epoch 0.
        if self.granted.fencing.epoch > 0:
            self._recent.get().keep(call, answer)
        return answer.value

    async def release(self, deadline: float | None = None, refusal: tuple[Envelope, bytes] | None = None) -> bool:
        """`refusal` is a response, and the caller to whom the store replays it."""
        fields = {"refusal": wire.encode_envelope(refusal[0]), "caller": refusal[1].hex()} if refusal else {}
        # Even a release that fails may have given the key to another attempt.
        self.is_finished = True
        is_released, is_in_progress = (await self._call("/v1/release", fields, wire.released, deadline)).value
        # A resent Release is stale if a lost Reserve was granted in between. Other states do not count: after a
        # completion the request has run, and a failover may bring its grant back.
        if (is_released or is_in_progress) and self.on_release:
            self.on_release()
        return is_released

    async def try_release(self, deadline: float | None = None) -> bool:
        """Returns whether the key is known to be released. Otherwise its lease expires."""
        try:
            return await self.release(deadline)
        except StoreError:
            return False

    def abandon(self) -> None:
        """Releases, in the background, a grant that no caller has received."""
        self.runtime.spawn(self.try_release)

    async def extend(self, lease: float, deadline: float | None = None, cause: str | None = None) -> bool:
        """`cause` tells an operator why the attempt has ended without an outcome."""
        fields = {"lease_ms": wire.millis(lease)} | ({"cause": cause} if cause else {})
        answer = await self._call("/v1/extend", fields, wire.extended_lease, deadline)
        if answer.value is not None:
            self._finish_by = answer.sent_at + answer.value
        return answer.value is not None

    async def checkpoint(self, checkpoint: Checkpoint) -> bool:
        fields = {"checkpoint": wire.encode_checkpoint(checkpoint)}
        answer = await self._call("/v1/checkpoint", fields, wire.is_current, None)
        # The store keeps only the checkpoints of a saga in order.
        if not answer.earlier_were_definite and not checkpoint.name.startswith("saga:"):
            log.warning("%s: checkpoint=%r", _LATE_COPY, checkpoint.name)
        return answer.value

    async def _call[T](
        self, target: str, fields: wire.Json, decode: Callable[[wire.Json], T], deadline: float | None
    ) -> Answer[T]:
        return await self.caller.call(self._prepare(target, fields, deadline), decode)

    def _prepare(self, target: str, fields: wire.Json, deadline: float | None) -> Call:
        body = {"tenant": self.tenant, "key": self.key, "token": self.granted.token, **fields}
        return Call(target, body, (self.tenant, self.key), deadline=deadline, is_of_grant=True)


class KeepAlive:
    """Extends the lease of a started grant until it is stopped, but not after `until`.

    It is a timer, so work that ends within a third of its lease costs no thread or task.
    """

    def __init__(self, grant: GrantState, limit: float) -> None:
        self._grant = grant
        self._is_stopped = False
        self._has_warned = False
        self._extension: Signal | None = None
        self._cancel: Cancel
        self.until = grant.runtime.now() + limit
        self._schedule(self._until_due())

    def stop(self) -> None:
        self._is_stopped = True
        self._cancel()

    async def stop_after(self, grace: float, timeout: float, cause: str | None = None) -> None:
        """Stops, and makes the lease last for work that may continue, even if this process ends."""
        grant, started = self._grant, self._grant.runtime.now()
        self._warn(cause)
        await self._stop_and_wait(timeout)
        now = grant.runtime.now()
        await self._set_last_lease(min(grace, self.until - now, _MAX_LEASE), timeout - (now - started), cause)

    async def lapse_now(self, timeout: float, cause: str | None) -> bool:
        """Stops, and shortens the lease to the store's minimum. Returns whether the store has confirmed that."""
        grant, started = self._grant, self._grant.runtime.now()
        self._warn(cause)
        if not await self._stop_and_wait(timeout):
            return False
        try:
            return await grant.extend(_MIN_LEASE, timeout - (grant.runtime.now() - started), cause)
        except StoreError:
            return False

    def _warn(self, cause: str | None) -> None:
        grant = self._grant
        if cause and grant.granted.holds and not self._has_warned:
            self._has_warned = True
            log.warning("%s: tenant=%r key=%r cause=%r", _NO_OUTCOME, grant.tenant, grant.key, cause)

    async def _set_last_lease(self, at_least: float, timeout: float | None, cause: str | None) -> None:
        """A cause is sent even if the lease is long enough, and then leaves its end where it is."""
        left = self._grant.remaining()
        if left > 0 and (cause or left < at_least):
            with contextlib.suppress(StoreError):
                await self._grant.extend(max(left, at_least, _MIN_LEASE), timeout, cause)

    async def _stop_and_wait(self, timeout: float) -> bool:
        """Returns whether no extension is in flight any more: it would replace the lease that is set next."""
        self.stop()
        return self._extension is None or await self._extension.wait(timeout)

    def _until_due(self) -> float:
        # After a third of the lease there is time for two more tries and a slow response.
        return self._grant.remaining() - self._grant.granted.lease * 2 / 3

    def _schedule(self, delay: float) -> None:
        self._cancel = self._grant.runtime.later(max(delay, _MIN_PAUSE), self._extend)

    async def _extend(self) -> None:
        grant = self._grant
        extension = self._extension = grant.runtime.signal()
        try:
            if not self._is_stopped and grant.runtime.now() >= self.until:
                self._warn("timeout")
                await self._set_last_lease(0.0, None, "timeout")
            # Under a stale grant the work continues, since it cannot be aborted safely, and its outcome is reported.
            elif not self._is_stopped and await grant.extend(grant.granted.lease):
                self._schedule(self._until_due())
        except StoreError:
            self._schedule((grant.remaining() or grant.granted.lease) / (10 if grant.caller.try_resend() else 3))
        finally:
            extension.set()


@functools.cache
def _warn_of_size() -> None:
    """Middleware and jobs store the outcome alone in place of such a response, so no caller sees the error."""
    log.warning(
        "the store refuses a response as too large, so retries will not get it: "
        "raise max_envelope_body_bytes on every node"
    )
