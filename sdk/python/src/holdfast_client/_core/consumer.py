"""What a consumer does with a message, for each way in which a job can end."""

from contextvars import ContextVar

from .. import model
from .._http.rules import MAX_BODY_BYTES
from ..errors import GrantExpiredError, NotExecutedError, NotNow, StoreError
from ..execution import EXECUTION, Execution
from ..keys import InvalidKeyError, parse_key
from ..model import Decision, Envelope, Reason
from . import jobs
from .store import Reservation, Store

# So that no message spins between a queue and its consumer.
_MIN_DELAY = 1.0
# For what only an operator changes.
_OPERATOR_DELAY = 30.0
# Every delivery of the message gets them. The store's `key-invalid` for a valid key shows a cluster that is too old.
_MESSAGE_ERRORS = ("body-too-large", "request-not-comparable")
# A paused worker is refused at once. Without this wait it would take and postpone the backlog of the healthy ones.
_PAUSED_WAIT = 1.0

HAS_MESSAGE = ContextVar("holdfast_has_message", default=True)
"""An adapter clears it for a task that is called like a function, which no queue delivers again."""


async def consume(
    store: Store, reservation: Reservation, handler: jobs.Effect, retention: float | None, work_limit: float
) -> Decision:
    begun: list[Execution] = []

    async def effect(execution: Execution) -> Envelope:
        begun.append(execution)
        return await handler(execution)

    # Within another execution a stranger may cause the failures that pause an endpoint.
    outer = EXECUTION.get()
    if HAS_MESSAGE.get() and (outer is None or outer.is_finished):
        reservation.kind = "job"
    try:
        parse_key(reservation.key or "")
        _check_size(reservation.request)
        result = await jobs.run(store, reservation, effect, retention, work_limit)
    except NotNow as error:
        reason = "not_now" if begun[0].disposition == "released" else "outcome_unknown"
        return _unfinished(begun[0], reason, error.retry_after, error)
    except Exception as error:
        # What a handler raises says nothing about its own key, not even the error of a job within it.
        if begun:
            return _unfinished(begun[0], "handler_failed", _MIN_DELAY, error)
        if is_pause(error):
            await store.runtime.sleep(_PAUSED_WAIT)
        return _before_handler(error)
    if result.status == "released" or result.status == "unknown":
        return _unfinished(begun[0], "not_now" if result.status == "released" else "outcome_unknown", _MIN_DELAY, None)
    return Decision("acknowledge", result.status, envelope=result.envelope, error=result.error)


def is_pause(error: Exception | None) -> bool:
    """Whether the store has paused this worker or its endpoint, because their attempts keep ending as held."""
    outcome = error.outcome if isinstance(error, NotExecutedError) else None
    return isinstance(outcome, model.Limited) and outcome.limit == "paused"


def _unfinished(execution: Execution, reason: Reason, delay: float, error: Exception | None) -> Decision:
    """No delivery runs while a key is held, so its message would only block the queue."""
    return (
        Decision("dead_letter", reason, error=error) if jobs.will_be_held(execution) else _later(reason, delay, error)
    )


def _check_size(request: model.Request | model.Digest) -> None:
    # A node may close the connection of an oversized request before its refusal is read, which looks like an outage.
    if isinstance(request, model.Request) and len(request.body) > MAX_BODY_BYTES:
        raise StoreError("body-too-large", f"the payload has over {MAX_BODY_BYTES} bytes: pass a Digest of it", True)


def _before_handler(error: Exception) -> Decision:
    if isinstance(error, NotExecutedError):
        return _not_executed(error)
    if isinstance(error, InvalidKeyError) or (isinstance(error, StoreError) and error.code in _MESSAGE_ERRORS):
        return Decision("dead_letter", "invalid", error=error)
    if isinstance(error, StoreError):
        return _later("store_failed", _OPERATOR_DELAY if error.retry_after is None else error.retry_after, error)
    if isinstance(error, GrantExpiredError):
        return _later("store_failed", _MIN_DELAY, error)
    raise error


def _not_executed(error: NotExecutedError) -> Decision:
    match error.outcome:
        case model.ReplayUnavailable():
            return Decision("acknowledge", "replay_unavailable", error=error)
        case model.Mismatch():
            return Decision("dead_letter", "mismatch", error=error)
        case model.Expired():
            return Decision("dead_letter", "expired", error=error)
        case model.InProgress(retry_after):
            return _later("in_progress", retry_after, error)
        case model.InDoubt(retry_after):
            return _later("in_doubt", retry_after, error)
        case model.Limited(limit="attempts"):
            return Decision("dead_letter", "limited", error=error)
        case model.Limited(retry_after=retry_after):
            return _later("limited", retry_after, error)
        case model.Superseded():
            return _later("superseded", _MIN_DELAY, error)
        case model.OutcomeUnknown():
            return Decision("dead_letter", "outcome_unknown", error=error)


def _later(reason: Reason, delay: float, error: Exception | None) -> Decision:
    return Decision("later", reason, max(delay, _MIN_DELAY), error=error)
