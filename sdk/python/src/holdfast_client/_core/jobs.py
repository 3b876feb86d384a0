"""Work outside HTTP requests: jobs, the recovery of sagas, and the compensation of conflicts."""

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, replace
from weakref import WeakSet

from .._http.envelopes import decode_envelope, encode_outcome, header, with_headers
from .._http.rules import MAX_BODY_BYTES, is_never_stored
from ..errors import GrantExpiredError, HoldfastError, NotExecutedError, NotNow, StoreError
from ..execution import EXECUTION, STEP, Execution, Step, bound, in_step
from ..model import (
    Compensation,
    Conflict,
    Digest,
    Envelope,
    Headers,
    Mismatch,
    Recovery,
    Replay,
    ReplayUnavailable,
    Result,
)
from . import completion
from .ending import Ending, WorkKind
from .grant import GrantState, KeepAlive
from .named_errors import NamedErrors, disposition_after, excluded
from .runtime import log
from .store import Reservation, Store
from .wire import Ended

type Effect = Callable[[Execution], Awaitable[Envelope]]

# Completes a key without a result. Released clients know no other reason that fits.
UNAVAILABLE = encode_outcome(200, "size-exceeded", None)

# How long a job without a result waits for the store.
_END_LIMIT = 5.0
_ENVELOPE_REFUSALS = ("envelope-too-large", "envelope-invalid", "body-too-large")
_OMITTED = "omitted-arguments-sha256"
_RELEASED_AT = "_holdfast_released_at_ns"
_expecting_retry: WeakSet[Execution] = WeakSet()


@dataclass(frozen=True, slots=True)
class CallDigest(Digest):
    """The fingerprint of a function's arguments. It is the same in all versions, which may share a key."""

    omitted: str | None
    """A digest of what the fingerprint omits. It is stored with the result, and compared at a replay."""
    is_equivalent: Callable[[bytes], bool] | None
    """Whether another fingerprint is that of the same call, with other defaults passed explicitly."""


async def run(
    store: Store, reservation: Reservation, effect: Effect, retention: float | None, work_limit: float
) -> Result:
    try:
        return await _run(store, reservation, effect, retention, work_limit)
    except Exception as error:
        excluded(error)
        raise


async def recover(
    store: Store, tenant: str, sagas: Mapping[str, Effect], worker: str, work_limit: float
) -> list[Recovery]:
    """`sagas` has the effect that continues each saga, by the name of its checkpoint."""
    recoveries: list[Recovery] = []
    after = None
    while True:
        keys, after = await store.key_page(tenant, "unfinished", None, after)
        for key in keys:
            if key.checkpoint_name in sagas:
                recoveries.append(await _recover_key(store, tenant, key.key, sagas, worker, work_limit))
        if after is None:
            return recoveries


async def compensate(
    store: Store, tenant: str, worker: str, undo: Callable[[Conflict], Awaitable[bool]]
) -> list[Compensation]:
    compensations: list[Compensation] = []
    after = None
    while True:
        conflicts, after = await store.conflict_page(tenant, after)
        for conflict in conflicts:
            try:
                compensations.append(await _compensate_one(store, conflict, worker, undo))
            except Exception as error:
                log.exception("a conflict was not compensated, and stays open")
                compensations.append(Compensation(conflict, "failed", error))
        if after is None:
            return compensations


def is_pending(result: object) -> bool:
    """Whether a result stands for work that may not have happened yet, so that it must not complete a key."""
    if isinstance(result, Awaitable | Future | Iterator | AsyncIterator):
        return True
    # The function of a context manager, and the body of a framework's streaming response, are generators too.
    is_manager = isinstance(result, contextlib.ContextDecorator | contextlib.AsyncContextDecorator)
    return is_manager or _is_streaming_response(result)


def will_be_held(execution: Execution) -> bool:
    """Whether the key is held if the work ends now without a result."""
    return execution.holds and execution.disposition != "released"


def expect_retry(execution: Execution) -> None:
    """The work stops on purpose. Unless it has stated that it did nothing, its key lapses as soon as it ends."""
    if execution.disposition != "released":
        execution.disposition = "lapses"
        _expecting_retry.add(execution)


def with_named_errors(effect: Effect, named: NamedErrors) -> Effect:
    """Returns an effect that sets its disposition when it raises one of these errors."""

    async def run_effect(execution: Execution) -> Envelope:
        with named.applied_to(execution):
            try:
                return await effect(execution)
            except Exception as error:
                note_error(execution, error)
                raise

    return run_effect if named.release_for or named.lapse_for else effect


def note_error(execution: Execution, error: object) -> None:
    """Applies `release_for` and `lapse_for` to the error with which the work ends. `NotNow` has its own rule."""
    disposition = None if isinstance(error, NotNow) else disposition_after(execution, error)
    if disposition == "released":
        execution.disposition = "released"
    elif disposition == "lapses":
        expect_retry(execution)


def spent(error: NotNow) -> NotNow:
    """Marks a `NotNow` that has released a key, so that it releases no job that is running now.

    A time also reaches an enclosing job in another thread, and lets a later job raise the same object.
    """
    setattr(error, _RELEASED_AT, time.perf_counter_ns())
    return error


def is_spent(error: NotNow, started_ns: int) -> bool:
    """Whether a `NotNow` has released another key since `started_ns`, a time of `time.perf_counter_ns`."""
    return getattr(error, _RELEASED_AT, 0) >= started_ns


async def _run(
    store: Store, reservation: Reservation, effect: Effect, retention: float | None, work_limit: float
) -> Result:
    outcome = (await store.reserve(reservation)).outcome
    call = reservation.request if isinstance(reservation.request, CallDigest) else None
    if call and call.is_equivalent and isinstance(outcome, Mismatch):
        record = await store.lookup(reservation.tenant, reservation.key)
        if record and call.is_equivalent(record.fingerprint):
            outcome = (await store.reserve(replace(reservation, request=Digest(record.fingerprint)))).outcome
    omitted = call.omitted if call else None
    if isinstance(outcome, Replay):
        if call and header(outcome.envelope.headers, _OMITTED) not in (None, omitted):
            raise NotExecutedError(Mismatch())
        if isinstance(stored := decode_envelope(outcome.envelope), Envelope):
            return Result(stored, "replayed")
        withheld = header(outcome.envelope.headers, "holdfast-withheld")
        raise NotExecutedError(ReplayUnavailable(outcome.envelope.status, withheld))
    if not isinstance(outcome, GrantState):
        raise NotExecutedError(outcome)
    added = [(_OMITTED, omitted)] if omitted else ()
    return await _execute(store, outcome, effect, retention, work_limit, added, reservation.kind)


async def _execute(
    store: Store,
    grant: GrantState,
    effect: Effect,
    retention: float | None,
    work_limit: float,
    added: Headers = (),
    kind: WorkKind | None = None,
) -> Result:
    try:
        grant.start()
    except GrantExpiredError:
        await grant.try_release()
        raise
    execution, keep_alive = Execution(grant, {}), KeepAlive(grant, work_limit)
    started_ns = time.perf_counter_ns()
    try:
        with bound(EXECUTION, execution), bound(STEP, None):
            returned = await effect(execution)
        envelope = _storable(returned)
    except BaseException as error:
        if isinstance(error, NotNow) and is_spent(error, started_ns):
            expect_retry(execution)
        elif isinstance(error, NotNow):
            spent(error)
            execution.disposition = "released"
        if isinstance(error, Exception):
            ending = _ending(execution, kind)
            ending.exception, ending.may_continue = type(error).__name__, not ending.is_retried_at_once
            await completion.end(grant, keep_alive, ending, _END_LIMIT)
        else:
            # A cancellation or an exit must not wait for the store. It may cut the work anywhere, whatever that stated.
            keep_alive.stop()
            ending = Ending(kind=kind, exception=type(error).__name__, may_continue=True)
            if not isinstance(error, GeneratorExit):
                grant.runtime.spawn(lambda: completion.end(grant, keep_alive, ending, _END_LIMIT))
        raise
    finally:
        grant.is_finished = True
    if execution.disposition in ("released", "lapses"):
        ending = _ending(execution, kind)
        ending.response = Envelope(envelope.status) if ending.disposition else None
        ended = await completion.end(grant, keep_alive, ending, _END_LIMIT)
        is_released = ending.disposition == "released" and isinstance(ended, Ended) and ended.outcome == "released"
        result = Result(envelope, "released" if is_released else "unknown")
    else:
        result = await _record(store, grant, keep_alive, envelope, retention, added)
    if envelope is not returned:
        raise _not_an_envelope(returned)
    return result


async def _record(
    store: Store, grant: GrantState, keep_alive: KeepAlive, envelope: Envelope, retention: float | None, added: Headers
) -> Result:
    """Raises no `StoreError`: the effect was executed, and a definite one would state the opposite."""
    outcome = encode_outcome(envelope.status, "size-exceeded", None)
    # A node may close the connection of an oversized request before its refusal is read.
    sent = with_headers(outcome if len(envelope.body) > MAX_BODY_BYTES else envelope, added)

    async def complete(deadline: float | None) -> Result:
        nonlocal sent
        try:
            completed = await grant.complete(sent, retention, deadline)
        except StoreError as error:
            if error.code not in _ENVELOPE_REFUSALS:
                raise
            # Unlike an End, a Complete is refused beyond the limits of a node. The outcome alone always fits.
            sent = outcome
            completed = await grant.complete(sent, retention, deadline)
        keep_alive.stop()
        if completed.recorded == "late":
            return await _first_result(store, grant, envelope)
        return Result(envelope, "executed")

    try:
        return await store.runtime.detach(completion.Completion(grant, keep_alive, complete).run, lambda _: None)
    except StoreError as error:
        log.error("the result of a job was not recorded: %s", error)
        return Result(envelope, "unrecorded", error)


async def _first_result(store: Store, grant: GrantState, own: Envelope) -> Result:
    """Returns the result of another execution, which was recorded first."""
    record = await store.lookup(grant.tenant, grant.key)
    if not (record and record.envelope):
        raise StoreError("key-unknown", "another response was recorded first, and has expired", False)
    first = decode_envelope(record.envelope)
    return Result(first, "replayed") if isinstance(first, Envelope) else Result(own, "unrecorded")


def _ending(execution: Execution, kind: WorkKind | None) -> Ending:
    """Returns what a job without a result has stated. The `lapses` of `expect_retry` is no statement of the job."""
    if execution.disposition == "lapses" and execution in _expecting_retry and not execution.grace:
        return Ending(kind=kind, is_retried_at_once=True)
    return Ending(kind=kind, disposition=execution.disposition, grace=execution.grace)


def _storable(result: object) -> Envelope:
    if is_pending(result):
        raise _not_an_envelope(result)
    return result if isinstance(result, Envelope) else UNAVAILABLE


def _is_streaming_response(result: object) -> bool:
    """Starlette, Django and Werkzeug, in this order."""
    kind = type(result)
    if hasattr(kind, "stream_response") or hasattr(kind, "streaming_content"):
        return True
    return hasattr(kind, "is_streamed") and getattr(result, "is_streamed", False) is True


def _not_an_envelope(result: object) -> TypeError:
    return TypeError(f"the effect returned {type(result).__name__}: return an Envelope, such as Envelope(204)")


async def _recover_key(
    store: Store, tenant: str, key: str, sagas: Mapping[str, Effect], worker: str, work_limit: float
) -> Recovery:
    try:
        grant = await store.claim(tenant, key, worker, None, include_released=True)
        if not isinstance(grant, GrantState):
            return Recovery(key, "skipped")
        resume = sagas.get(grant.granted.checkpoint.name) if grant.granted.checkpoint else None
        if resume is None:
            await grant.try_release()
            return Recovery(key, "skipped")

        async def effect(execution: Execution) -> Envelope:
            # The function of a saga is written for a caller, and may set headers that belong to that caller alone.
            response = await resume(execution)
            return replace(
                response, headers=[line for line in response.headers if not is_never_stored(line[0].lower())]
            )

        result = await _execute(store, grant, effect, None, work_limit)
    except HoldfastError as error:
        log.warning("a saga was not recovered: %s", error)
        return Recovery(key, "failed", error=error)
    if result.status == "unrecorded":
        return Recovery(key, "failed", result.envelope, result.error)
    return Recovery(key, "completed" if result.status in ("executed", "replayed") else "suspended", result.envelope)


async def _compensate_one(
    store: Store, conflict: Conflict, worker: str, undo: Callable[[Conflict], Awaitable[bool]]
) -> Compensation:
    if conflict.worker not in (None, worker):
        return Compensation(conflict, "skipped")
    try:
        await store.take_conflict(conflict.id, worker, None)
    except StoreError as error:
        if error.code != "change-refused":
            raise
        return Compensation(conflict, "skipped")
    with in_step(Step("compensate", conflict.id, None, {}), None):
        compensated = _decided(await undo(conflict))
    reason = "the effect was undone" if compensated else "there was no effect to undo"
    await store.close_conflict(conflict.id, worker, reason, compensated=compensated)
    return Compensation(conflict, "compensated" if compensated else "not_needed")


def _decided(result: object) -> bool:
    # A forgotten `return` must not close a conflict.
    if not isinstance(result, bool):
        raise TypeError(f"undo returned {type(result).__name__}: return True if it undid an effect, else False")
    return result
