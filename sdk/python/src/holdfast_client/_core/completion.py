"""Reports how an execution has ended, and retries: one that is not recorded may be executed again."""

import contextlib
from collections.abc import Awaitable, Callable

from ..errors import StoreError
from .ending import Ending
from .grant import GrantState, KeepAlive
from .runtime import log
from .wire import Ended

_RETRY_LIMIT = 300.0
_PAUSE = 0.25
# While the retry budget is used up, so that many pending outcomes do not overload a failing store.
_LONG_PAUSE = 5.0


async def end(grant: GrantState, keep_alive: KeepAlive, ending: Ending, limit: float) -> Ended | StoreError:
    """Sends an End, and waits up to `limit` seconds for the store's decision. Retries outlive that time."""
    runtime = grant.runtime
    ending.grace = min(ending.grace, keep_alive.until - runtime.now())

    async def send(deadline: float | None) -> Ended:
        extensions, sent_at = keep_alive.extensions, runtime.now()
        ended = await grant.end(ending, deadline)
        if ended.outcome in ("released", "held", "lapses"):
            until = runtime.now() + limit if deadline is None else sent_at + deadline
            await keep_alive.stop_and_wait(max(until - runtime.now(), 0.0))
            # An extension that has crossed the End may have replaced the lease which the End has set.
            if keep_alive.extensions != extensions and (left := until - runtime.now()) > 0:
                with contextlib.suppress(StoreError):
                    await grant.end(ending, left)
        return ended

    return await Completion(grant, keep_alive, send).run_within(limit)


class Completion[T]:
    """A pending End or Complete. It keeps the lease alive, so that retries wait instead of executing.

    `send` makes the call, within so many seconds or else the client's deadline.
    """

    def __init__(self, grant: GrantState, keep_alive: KeepAlive, send: Callable[[float | None], Awaitable[T]]) -> None:
        self._caller, self._runtime = grant.caller, grant.runtime
        self._keep_alive = keep_alive
        self._send = send
        keep_alive.until = grant.runtime.now() + _RETRY_LIMIT

    async def run(self) -> T:
        """Raises the last `StoreError`."""
        try:
            while True:
                try:
                    return await self._send(None)
                except StoreError as error:
                    if not self._may_succeed(error):
                        raise
                    await self._pause(error)
        finally:
            self._keep_alive.stop()

    async def run_within(self, limit: float) -> T | StoreError:
        """The first call is made in place, which saves a thread. Retries go on in the background."""
        runtime, is_retried = self._runtime, False
        deadline = runtime.now() + limit
        try:
            return await self._send(limit)
        except StoreError as error:
            first = error
            results: list[T | StoreError] = [error]
            done = runtime.signal()

            async def retry() -> None:
                await self._pause(first)
                try:
                    results.append(await self.run())
                except StoreError as last:
                    log.error("the outcome of an execution was not recorded: %s", last)
                    results.append(last)
                done.set()

            if is_retried := self._may_succeed(error) and runtime.spawn(retry):
                await done.wait(max(deadline - runtime.now(), 0.0))
            return results[-1]
        finally:
            if not is_retried:
                self._keep_alive.stop()

    def _may_succeed(self, error: StoreError) -> bool:
        # A token that is replaced in time still delivers the outcome.
        is_temporary = error.retry_after is not None or error.is_access_denied
        return is_temporary and self._runtime.now() < self._keep_alive.until

    async def _pause(self, error: StoreError) -> None:
        pause = _PAUSE if self._caller.try_resend() else _LONG_PAUSE
        overload_pause = error.retry_after if error.code == "overloaded" else None
        await self._runtime.sleep(pause + (overload_pause or 0))
