"""Celery tasks that run once for a key."""

# Celery has no type annotations.
# pyright: reportMissingTypeStubs=false

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn, cast

from celery import Task
from celery.exceptions import Reject, Retry
from kombu.utils import json

from ._core import jobs
from ._core.runtime import log
from ._functions import CallResult, KeyedFunction, KeyFunction, RunOptions, check_options
from .client import Client
from .errors import HoldfastError, NotExecutedError, NotNow
from .execution import current_execution
from .model import Decision, ReplayUnavailable

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["idempotent_task"]

# A message whose countdown outlasts the broker's visibility timeout is delivered again and again.
_MAX_COUNTDOWN = 300.0
# It also writes the times, decimals and UUIDs that Celery's messages may have.
_JSON: Any = json


def idempotent_task(
    client: Client, *, key: KeyFunction, payload: Callable[..., object] | None = None, **options: Unpack[RunOptions]
) -> type[Any]:
    """Returns the base of a task: `@app.task(base=idempotent_task(client, key=lambda order: order["id"]))`.

    The arguments are those of `Client.idempotent`, and the name is that of the task. A message that has to wait is
    published again, and keeps its retries. An exception of the task, except `NotNow`, is left to Celery.
    """
    if not isinstance(client, Client):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"a Celery task needs a Client, and got {type(client).__name__}")
    check_options(key, payload, options)

    class IdempotentTask(Task):
        # By default Celery drops the message of a worker that dies.
        acks_late = True
        reject_on_worker_lost = True
        dont_autoretry_for = (NotNow,)

        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            task: Any = self
            # A task that calls itself sees the request of the outer call.
            is_direct = task.request.called_directly or current_execution() is not None
            run = cast(Any, super()).__call__ if is_direct else task.run
            keyed = KeyedFunction(task.name, task.run, key, payload, _JSON.dumps)
            result = CallResult(task.name, _JSON)
            decision = client.consume(
                *keyed.identify(args, kwargs), lambda _: result.envelope(run(*args, **kwargs)), **options
            )
            has_message = not (is_direct or task.request.is_eager)
            if decision.action == "acknowledge":
                _check_withheld(task, decision.error, has_message=has_message)
                return result.value(decision.envelope) if decision.envelope else None
            if has_message and decision.action == "later" and decision.reason != "handler_failed":
                _defer(task, decision)
            if decision.reason == "not_now":
                raise decision.error or jobs.spent(NotNow(decision.delay))
            # `NotNow` would tell an enclosing job that nothing was done.
            raise decision.error or HoldfastError("the task has left its outcome unknown: retry with the same key")

    return IdempotentTask


def _check_withheld(task: Any, error: BaseException | None, *, has_message: bool) -> None:
    """A caller or a following task would take `None` for the result. Any other message is done without one."""
    if isinstance(error, NotExecutedError) and isinstance(error.outcome, ReplayUnavailable) and error.outcome.withheld:
        if not has_message or task.request.chain or task.request.callbacks or task.request.chord:
            raise error
        log.warning("a task is replayed without its result: task=%r withheld=%s", task.name, error.outcome.withheld)


def _defer(task: Any, decision: Decision) -> NoReturn:
    """`Task.retry` would count a retry, and drop the message if it cannot publish its copy."""
    if decision.reason in ("store_failed", "outcome_unknown"):
        log.warning("a task is delayed: task=%r reason=%s error=%s", task.name, decision.reason, decision.error)
    countdown = min(decision.delay, _MAX_COUNTDOWN)
    try:
        task.signature_from_request(countdown=countdown).apply_async()
    except Exception as error:
        raise Reject(error, requeue=True) from error
    raise Retry(exc=decision.error or NotNow(countdown), when=countdown)
