"""Reports the outcome of an execution, and retries: one that is not recorded may be executed again."""

from dataclasses import dataclass

from .._http.envelopes import Unavailable, as_outcome
from ..errors import StoreError
from ..model import Envelope, Replay
from .grant import GrantState, KeepAlive
from .store import Store

_RETRY_LIMIT = 300.0
_PAUSE = 0.25
# While the retry budget is used up, so that many pending outcomes do not overload a failing store.
_LONG_PAUSE = 5.0
ENVELOPE_REFUSALS = ("envelope-too-large", "envelope-invalid", "body-too-large")


@dataclass(slots=True)
class Recorded:
    """Every retry gets this outcome. `unavailable`: why they do not get its body."""

    expires_at_unix_ms: int
    unavailable: Unavailable | None


class Completion:
    """The pending report of one outcome. It keeps the lease alive, so that retries wait instead of executing."""

    def __init__(
        self,
        store: Store,
        grant: GrantState,
        keep_alive: KeepAlive,
        envelope: Envelope,
        retention: float | None,
        unavailable: Unavailable | None = None,
    ) -> None:
        self._store = store
        self._grant = grant
        self._keep_alive = keep_alive
        self._envelope = envelope
        self._retention = retention
        self._unavailable: Unavailable | None = unavailable
        self._overload_pause: float | None = None
        keep_alive.until = store.runtime.now() + _RETRY_LIMIT

    async def run(self) -> Recorded | Replay:
        """Returns the response of another execution if that was recorded first. Raises the last `StoreError`."""
        try:
            while True:
                try:
                    return await self.try_once()
                except StoreError as error:
                    if not self.may_succeed(error):
                        raise
                await self.pause()
        finally:
            self._keep_alive.stop()

    async def try_once(self, deadline: float | None = None) -> Recorded | Replay:
        try:
            completed = await self._grant.complete(self._envelope, self._retention, deadline)
        except StoreError as error:
            self._overload_pause = error.retry_after if error.code == "overloaded" else None
            if error.code not in ENVELOPE_REFUSALS or self._unavailable:
                raise
            # The limits of a node may be lower than those of the rules. The outcome alone always fits.
            self._unavailable = "size-exceeded"
            self._envelope = as_outcome(self._envelope)
            return await self.try_once(deadline)
        self._keep_alive.stop()
        if completed.recorded != "late":
            return Recorded(completed.expires_at_unix_ms, self._unavailable)
        record = await self._store.lookup(self._grant.tenant, self._grant.key)
        if not (record and record.envelope and record.fencing):
            raise StoreError("key-unknown", "another response was recorded first, and has expired", False)
        return Replay(record.envelope, record.completed_at_unix_ms or 0, completed.expires_at_unix_ms, record.fencing)

    def may_succeed(self, error: StoreError) -> bool:
        # A token that is replaced in time still delivers the outcome.
        is_temporary = error.retry_after is not None or error.is_access_denied
        return is_temporary and self._store.runtime.now() < self._keep_alive.until

    async def pause(self) -> None:
        pause = _PAUSE if self._store.caller.try_resend() else _LONG_PAUSE
        await self._store.runtime.sleep(pause + (self._overload_pause or 0))
