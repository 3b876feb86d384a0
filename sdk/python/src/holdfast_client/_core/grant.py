"""A grant with its deadlines, its calls, and the extension of its lease."""

import contextlib
import functools
from collections.abc import Callable

from ..errors import GrantExpiredError, StoreError
from ..model import Checkpoint, Completed, Envelope
from . import wire
from .caller import Answer, Call, Caller
from .ending import Ending
from .recent_completions import RecentCompletions
from .runtime import Cancel, PerProcess, Reply, Signal, log

_LATE_COPY = "a lost send of a checkpoint can replace a later one, so a retry may repeat steps without a flag"
_NO_OUTCOME = "an attempt has no outcome, so its key will be held unless a response follows"
_MIN_PAUSE = 0.005
_MIN_LEASE, _MAX_LEASE = 0.05, 3600.0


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
        self._has_warned = False
        self._start_by = sent_at + min(granted.start_within, granted.finish_within)
        self._finish_by = sent_at + granted.finish_within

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
                warn_of_size()
            raise
        self.is_finished = True
        if answer.value.recorded != "late":
            self._keep_completion(call, answer.reply, answer.value.expires_at_unix_ms)
        return answer.value

    async def end(self, ending: Ending, deadline: float | None = None) -> wire.Ended:
        lease = 0.0 if ending.is_retried_at_once else max(self.remaining(), ending.grace)
        call = self._prepare("/v1/end", ending.members(min(max(lease, _MIN_LEASE), _MAX_LEASE)), deadline)
        answer = await self.caller.call(call, wire.ended)
        ended = answer.value
        if ended.expires_at_unix_ms is not None:
            self._keep_completion(call, answer.reply, ended.expires_at_unix_ms)
        if ended.outcome == "held" and ended.cause:
            self.warn_of_hold(ended.cause)
        self._after_release(is_released=ended.outcome == "released", is_in_progress=ended.state == "held")
        return ended

    async def release(self, deadline: float | None = None) -> bool:
        # Even a release that fails may have given the key to another attempt.
        self.is_finished = True
        is_released, is_in_progress = (await self._call("/v1/release", {}, wire.released, deadline)).value
        self._after_release(is_released=is_released, is_in_progress=is_in_progress)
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

    def warn_of_hold(self, cause: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("%s: tenant=%r key=%r cause=%r", _NO_OUTCOME, self.tenant, self.key, cause)

    def _keep_completion(self, call: Call, reply: Reply, expires_at_unix_ms: int) -> None:
        # Only its own region completes a `local` grant, which has epoch 0.
        if self.granted.fencing.epoch > 0:
            self._recent.get().keep(call, reply, expires_at_unix_ms)

    def _after_release(self, *, is_released: bool, is_in_progress: bool) -> None:
        # A resent call is stale if a lost Reserve was granted in between. Other states do not count: after a
        # completion the request has run, and a failover may bring its grant back.
        if (is_released or is_in_progress) and self.on_release:
            self.on_release()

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
        self._extension: Signal | None = None
        self._cancel: Cancel
        self.extensions = 0
        """How many have ended, with any result."""
        self.until = grant.runtime.now() + limit
        self._schedule(self._until_due())

    def stop(self) -> None:
        self._is_stopped = True
        self._cancel()

    async def stop_and_wait(self, timeout: float) -> None:
        """Waits for an extension in flight, which would replace the lease that is set next."""
        self.stop()
        if self._extension:
            await self._extension.wait(timeout)

    async def stop_after(self, grace: float, timeout: float) -> None:
        """Stops, and makes the lease last for work that may continue, even if this process ends."""
        started = self._grant.runtime.now()
        await self.stop_and_wait(timeout)
        now = self._grant.runtime.now()
        await self._set_last_lease(min(grace, self.until - now, _MAX_LEASE), timeout - (now - started), None)

    async def _set_last_lease(self, at_least: float, timeout: float | None, cause: str | None) -> None:
        """A cause is sent even if the lease is long enough, and then leaves its end where it is."""
        left = self._grant.remaining()
        if left > 0 and (cause or left < at_least):
            with contextlib.suppress(StoreError):
                await self._grant.extend(max(left, at_least, _MIN_LEASE), timeout, cause)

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
                if grant.granted.holds:
                    grant.warn_of_hold("timeout")
                await self._set_last_lease(0.0, None, "timeout")
            # Under a stale grant the work continues, since it cannot be aborted safely, and its outcome is reported.
            elif not self._is_stopped and await grant.extend(grant.granted.lease):
                self._schedule(self._until_due())
        except StoreError:
            self._schedule((grant.remaining() or grant.granted.lease) / (10 if grant.caller.try_resend() else 3))
        finally:
            self.extensions += 1
            extension.set()


@functools.cache
def warn_of_size() -> None:
    """The outcome alone is stored in place of such a response, so no caller sees an error."""
    log.warning(
        "the store refuses a response as too large, so retries will not get it: "
        "raise max_envelope_body_bytes on every node"
    )
