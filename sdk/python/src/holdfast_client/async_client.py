"""The client for asyncio. `client` has the blocking one; the logic of both is in `_core`."""

import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from typing import Any, Literal, Unpack

from . import model
from ._base import STOP_TIMEOUT, WORK_LIMIT, BaseClient, BaseGrant
from ._core import consumer, jobs
from ._core.grant import GrantState
from ._core.named_errors import ErrorClasses, NamedErrors
from ._core.store import Reservation
from ._functions import CallResult, KeyedFunction, KeyFunction, RunOptions, check_name, check_options
from ._io.tasks import TaskRuntime
from .errors import StoreError
from .execution import Execution
from .model import Checkpoint, Conflict, Digest, Envelope, NotGranted, Replay, Request
from .saga import AsyncSaga

__all__ = ["AsyncClient", "AsyncGrant"]


class AsyncGrant(BaseGrant):
    """The permission to execute one request once: call `start`, execute the effect, then call `complete`.

    An `async with` block releases the grant if it ends before `start`. Otherwise an unfinished grant lapses.
    """

    async def complete(self, envelope: Envelope, *, retention: float | None = None) -> model.Completed:
        """Stores the response. Safe to repeat until it succeeds, even after the lease has expired."""
        return await self._state.complete(envelope, retention)

    async def release(self) -> bool:
        """Gives the key back, because nothing was executed. False if the grant is stale."""
        return await self._state.release()

    async def extend(self, lease: float | None = None) -> bool:
        """Restarts the lease, by default with its first length. False if the grant is stale."""
        return await self._state.extend(self.lease if lease is None else lease)

    async def checkpoint(self, checkpoint: Checkpoint) -> bool:
        """Stores a checkpoint for the next attempt. False if the grant is stale."""
        return await self._state.checkpoint(checkpoint)

    async def __aenter__(self) -> AsyncGrant:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._is_unused:
            await self._state.try_release()


class AsyncClient(BaseClient[TaskRuntime]):
    """A client of one region. It may be created before the event loop, and before a `fork`.

    Durations are seconds. Every call raises `StoreError` if it has no outcome. A `reserve` or `claim` that is cancelled
    runs to its end in the background, and its grant is released.
    """

    _make_runtime = TaskRuntime

    async def connect(self) -> None:
        """Waits for the first node that responds. Optional: it reports wrong settings early."""
        await self._store.caller.refresh()

    async def run(
        self,
        key: str,
        request: Request | Digest,
        effect: Callable[[Execution], Awaitable[Envelope]],
        *,
        tenant: str | None = None,
        endpoint: str = "default",
        lease: float | None = None,
        wait: float = 0.0,
        retention: float | None = None,
        work_limit: float = WORK_LIMIT,
        repeatable: bool = False,
        release_for: ErrorClasses = (),
        lapse_for: ErrorClasses = (),
    ) -> model.Result:
        """Executes an effect once for a key, or returns its stored response.

        The lease is extended for up to `work_limit`, and the completion is retried for five minutes. If the effect
        raises `NotNow`, the key is released. After any other exception or a crash, it is held until it is resolved.

        Args:
            repeatable: The effect is safe to repeat: the retry runs as a possible duplicate, and the key is not held.
                The severity `critical`, or a policy with `on_lapse = "hold"`, overrules it.
            release_for: Exceptions which prove that nothing was executed. They release the key, so the retry has no
                flag. One that comes from an inner job only ends the lease.
            lapse_for: Exceptions after which no work continues. They end the lease at once.

        Raises:
            NotExecutedError: The key was not granted, and has no stored response.
            GrantExpiredError: The process was paused between the grant and its start. Nothing was executed.
        """
        reservation = Reservation(self._tenant(tenant), key, request, endpoint, lease, wait, repeatable=repeatable)
        work = jobs.with_named_errors(effect, NamedErrors(release_for, lapse_for))
        return await jobs.run(self._store, reservation, work, retention, work_limit)

    async def consume(
        self,
        key: str,
        request: Request | Digest,
        handler: Callable[[Execution], Awaitable[Envelope]],
        *,
        tenant: str | None = None,
        endpoint: str = "default",
        lease: float | None = None,
        wait: float = 0.0,
        retention: float | None = None,
        work_limit: float = WORK_LIMIT,
        repeatable: bool = False,
        release_for: ErrorClasses = (),
        lapse_for: ErrorClasses = (),
    ) -> model.Decision:
        """`run` for a message of a queue. Returns what to do with the message, also if handler or store fail."""
        reservation = Reservation(self._tenant(tenant), key, request, endpoint, lease, wait, repeatable=repeatable)
        work = jobs.with_named_errors(handler, NamedErrors(release_for, lapse_for))
        return await consumer.consume(self._store, reservation, work, retention, work_limit)

    def idempotent[**P, T](
        self,
        name: str,
        *,
        key: KeyFunction,
        payload: Callable[..., object] | None = None,
        **options: Unpack[RunOptions],
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Coroutine[Any, Any, T]]]:
        """Decorates a function, so that it is called through `run`. Every call gets the first result, as it is stored.

        Args:
            name: The first part of every key. Under another name, earlier operations run again.
                A second function with it raises `ValueError`. Policies do not see it: they match `endpoint`.
            key: Gets the arguments by position. Returns the value that identifies the operation, or a tuple of them.
            payload: Gets the arguments, and returns the value that must be the same whenever the key is.
                Default: the arguments that were passed, except `self` and `cls`.
        """
        check_options(key, payload, options)

        def decorate(function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
            keyed = KeyedFunction(name, function, key, payload)
            if not any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function)))):
                raise TypeError(f"{name} is no async function: decorate it with a Client")
            check_name(self._key_space(options.get("tenant")), name, function)

            @functools.wraps(function)
            async def once(*args: P.args, **kwargs: P.kwargs) -> T:
                result = CallResult(name)

                async def effect(_: Execution) -> Envelope:
                    return result.envelope(await function(*args, **kwargs))

                ran = await self.run(*keyed.identify(args, kwargs), effect, **options)
                return result.value(ran.envelope)

            return once

        return decorate

    async def run_saga(
        self,
        key: str,
        saga: AsyncSaga[Any],
        input: object,
        *,
        tenant: str | None = None,
        endpoint: str = "default",
        wait: float = 0.0,
    ) -> model.Result:
        """`run` for a saga, whose input is the request. A suspended one has the status `released`."""
        effect = functools.partial(saga.run, input)
        return await self.run(
            key, Request.json(input), effect, tenant=tenant, endpoint=endpoint, wait=wait, repeatable=True
        )

    async def reserve(
        self,
        key: str,
        request: Request | Digest,
        *,
        tenant: str | None = None,
        endpoint: str | None = None,
        lease: float | None = None,
        wait: float = 0.0,
        repeatable: bool = False,
    ) -> AsyncGrant | Replay | NotGranted:
        """Asks whether a request may be executed. Waits up to `wait` for another attempt that is running."""
        reservation = Reservation(self._tenant(tenant), key, request, endpoint, lease, wait, repeatable=repeatable)
        outcome = (await self._store.reserve(reservation)).outcome
        return AsyncGrant(outcome) if isinstance(outcome, GrantState) else outcome

    async def begin(
        self,
        home: str,
        request: Request | Digest,
        *,
        tenant: str | None = None,
        endpoint: str | None = None,
        lease: float | None = None,
    ) -> tuple[str, AsyncGrant | Replay | NotGranted | StoreError]:
        """Reserves a new tagged key, which no other caller may know. Keep it for all retries, also after an error."""
        reservation = Reservation(self._tenant(tenant), self.mint_key(home, tenant=tenant), request, endpoint, lease)
        key, reserved = await self._store.begin(reservation)
        outcome = reserved if isinstance(reserved, StoreError) else reserved.outcome
        return key, AsyncGrant(outcome) if isinstance(outcome, GrantState) else outcome

    async def claim(
        self,
        key: str,
        worker: str,
        *,
        tenant: str | None = None,
        lease: float | None = None,
        include_released: bool = False,
    ) -> AsyncGrant | model.NotClaimable | model.Limited:
        """Takes a key that has lapsed or whose outcome is unknown; on request also a released one with a checkpoint."""
        claim = self._store.claim(self._tenant(tenant), key, worker, lease, include_released=include_released)
        outcome = await claim
        return AsyncGrant(outcome) if isinstance(outcome, GrantState) else outcome

    async def resolve_not_executed(self, claim: AsyncGrant, actor: str, reason: str) -> bool:
        """Releases a claim, and records that no attempt up to it was executed or will be: the next retry runs.

        `release` alone leaves a held key held. Needs the role `operator`. False if the key has a later grant or is
        resolved already, perhaps by a send of this call whose response was lost.
        """
        return await claim.release() and await self._store.resolve_not_executed(
            claim.tenant, claim.key, claim.fencing, actor, reason
        )

    async def lookup(self, key: str, *, tenant: str | None = None) -> model.Record | None:
        """Returns the record of a key, if there is one."""
        return await self._store.lookup(self._tenant(tenant), key)

    async def list_keys(
        self,
        *,
        tenant: str | None = None,
        state: model.KeyState | Literal["unfinished"] | None = None,
        endpoint: str | None = None,
        page_size: int | None = None,
    ) -> AsyncIterator[model.KeySummary]:
        """Yields the keys of a tenant, page by page.

        Keys that a policy holds have the state `outcome_unknown`. `held` raises `ValueError`: for the keys in
        progress, use `list_keys_in_progress`.
        """
        async for key in self.__keys(tenant, state, endpoint, page_size):
            yield key

    async def list_keys_in_progress(
        self, *, tenant: str | None = None, endpoint: str | None = None, page_size: int | None = None
    ) -> AsyncIterator[model.KeySummary]:
        """Yields the keys whose attempt is running, page by page."""
        async for key in self.__keys(tenant, "in_progress", endpoint, page_size):
            yield key

    async def __keys(
        self, tenant: str | None, state: str | None, endpoint: str | None, page_size: int | None
    ) -> AsyncIterator[model.KeySummary]:
        after = None
        while True:
            keys, after = await self._store.key_page(self._tenant(tenant), state, endpoint, after, page_size)
            for key in keys:
                yield key
            if after is None:
                return

    async def watch(self, after: str | None = None, *, tenant: str | None = None, wait: float = 30.0) -> model.Changes:
        """Waits for changes after a position. Without one, returns the current position at once.

        After the error `position-gone`, take a new position, list the keys again, then watch.
        """
        return await self._store.watch(self._tenant(tenant), after, wait)

    async def contract(self, endpoint: str, *, tenant: str | None = None) -> model.Contract:
        """Returns the policy that applies to an endpoint."""
        return (await self._store.contract(self._tenant(tenant), endpoint))[0]

    async def list_conflicts(self, *, tenant: str | None = None, all_tenants: bool = False) -> AsyncIterator[Conflict]:
        """Yields the open conflicts: keys that were executed twice."""
        tenant, after = None if all_tenants else self._tenant(tenant), None
        while True:
            conflicts, after = await self._store.conflict_page(tenant, after)
            for conflict in conflicts:
                yield conflict
            if after is None:
                return

    async def take_conflict(self, conflict_id: str, worker: str, *, instead_of: str | None = None) -> None:
        """Assigns a conflict to a worker. The error is `change-refused` if another one has it, or it is closed."""
        await self._store.take_conflict(conflict_id, worker, instead_of)

    async def close_conflict(self, conflict_id: str, worker: str, *, compensated: bool, reason: str) -> None:
        """Closes a conflict: its effect was undone (`compensated`), or there was none."""
        await self._store.close_conflict(conflict_id, worker, reason, compensated=compensated)

    async def recover(
        self, sagas: Iterable[AsyncSaga[Any]], worker: str, *, tenant: str | None = None, work_limit: float = WORK_LIMIT
    ) -> list[model.Recovery]:
        """Continues the sagas that are suspended or whose process died. One pass: call it periodically."""
        effects = {saga.checkpoint_name: saga.resume for saga in sagas}
        return await jobs.recover(self._store, self._tenant(tenant), effects, worker, work_limit)

    async def compensate(
        self, worker: str, undo: Callable[[Conflict], Awaitable[bool]], *, tenant: str | None = None
    ) -> list[model.Compensation]:
        """Takes each open conflict, calls `undo`, and closes it. One pass: call it periodically.

        `undo` uses `conflict.id` as its idempotency key, and returns whether there was an effect. If it raises, the
        conflict stays with this worker for the next pass.
        """
        return await jobs.compensate(self._store, self._tenant(tenant), worker, undo)

    async def settle(self, timeout: float = STOP_TIMEOUT) -> bool:
        """Waits for releases and completions in the background. Returns whether they ended in time."""
        return await self._runtime.settle(timeout)

    async def aclose(self) -> None:
        """Settles, sends the last traffic report of its middleware, and closes the connections."""
        await self.settle()
        await self._store.reporters.stop()
        self._store.caller.is_closed = True
        await self._runtime.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
