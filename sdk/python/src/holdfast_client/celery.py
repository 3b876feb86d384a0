"""Celery tasks that run once for a key."""

# Celery has no type annotations.
# pyright: reportMissingTypeStubs=false

import contextlib
import functools
import pickle
import re
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any, NoReturn, Unpack, cast
from urllib.parse import quote

from celery import Task
from celery.exceptions import Ignore, OperationalError, Reject, Retry, SoftTimeLimitExceeded
from kombu.entity import Queue
from kombu.utils import json

from ._core import consumer, jobs
from ._core.runtime import log
from ._functions import CallResult, KeyedFunction, KeyFunction, RunOptions, check_options
from ._http.envelopes import header
from .client import Client
from .errors import HELD_ADVICE, HoldfastError, NotExecutedError, NotNow
from .execution import EXECUTION, Execution, bound
from .model import Decision, Envelope, ReplayUnavailable

__all__ = ["idempotent_task"]

# A message whose countdown outlasts the broker's visibility timeout is delivered again and again.
_MAX_COUNTDOWN = 300.0
# The first pause of a message whose key is held. Each further one is twice as long.
_FIRST_HELD_COUNTDOWN = 4.0
# The header of such a message that has the seconds of its last pause.
_HELD_COUNTDOWN = "holdfast_held_countdown"
# Seconds before a message returns to its queue, so that it does not spin between the broker and the workers.
_MIN_PAUSE = 1.0
# It also writes the times, decimals and UUIDs that Celery's messages may have.
_JSON: Any = json
# Seconds for which a retry waits for the attempt that requested it, which is about to end.
_RETRY_WAIT = 1.0
# In the stored response of a replaced task: the id of its message, and how many replacements led to it.
_REPLACED = "celery-replaced"
# In a stored result: the application and the routing key of the message that was executed.
_ROUTE = "celery-route"
_NEW_KEYS = (
    "Under a new name, key or tenant, an earlier message that is delivered again RUNS AGAIN without a flag: "
    "see docs/guides/keys.md#change-the-identity-of-keys"
)
# With quorum queues, Celery puts the 28 bits of a countdown before the routing key. They stay after the delay.
_DELAY_PREFIX = re.compile(r"^(?:(?:[01]\.){28})+")
_ATTEMPT: ContextVar[_Attempt | None] = ContextVar("holdfast_task", default=None)


def idempotent_task(
    client: Client,
    *,
    key: KeyFunction,
    payload: Callable[..., object] | None = None,
    shared_keys: bool = False,
    **options: Unpack[RunOptions],
) -> type[Any]:
    """Returns the base of a task: `@app.task(base=idempotent_task(client, key=lambda order: order["id"]))`.

    The arguments are those of `Client.idempotent`, and the name is that of the task. A message that has to wait is
    published again, and keeps its retries. After an exception, except `NotNow` and those in `release_for`, the key is
    held, unless the task is `repeatable`. Its message then waits until the key is resolved.
    The task also has the task class of its application. It fails if its key was executed in another application or
    queue, unless `shared_keys` states that both do the same work.
    """
    if not isinstance(client, Client):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"a Celery task needs a Client, and got {type(client).__name__}")
    check_options(key, payload, options)
    protection = _Protection(client, key, payload, shared_keys, options)

    class IdempotentTask(Task):
        # By default Celery drops the message of a worker that dies, or that it kills at the time limit.
        acks_late = True
        reject_on_worker_lost = True
        acks_on_timeout = False
        # With this setting it would drop that message once the task has used up its retries.
        retry_on_worker_lost = False
        dont_autoretry_for = (NotNow,)

        def __init_subclass__(cls, **keywords: Any) -> None:
            super().__init_subclass__(**keywords)
            # `app.task` makes a class for each function.
            if vars(cls).get("_decorated"):
                _add_task_class(cls, vars(cls)["app"])

        @classmethod
        def bind(cls, app: Any) -> Any:
            if "__bound__" not in vars(cls) and cls.__call__ is not IdempotentTask.__call__:
                _protect_run(cls, protection)
            return cast(Any, super()).bind(app)

        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            task: Any = self
            call = cast(Any, super()).__call__
            # Celery's own `__call__` would hide the request of the message.
            is_needed = _is_direct(task) or call.__func__ is not vars(Task)["__call__"]
            return protection.call(task, call if is_needed else task.run, args, kwargs)

        def retry(self, *args: Any, **kwargs: Any) -> Any:
            attempt = _attempt_of(self)
            if attempt:
                attempt.check_retry(*args, **kwargs)
            try:
                # It returns only with `throw=False`.
                retry = cast(Any, super()).retry(*args, **kwargs)
            except Reject as rejection:
                # Celery drops the message if the broker does not take its copy.
                rejection.requeue = isinstance(cast(Any, rejection).reason, OperationalError)
                raise
            if attempt:
                attempt.retry = retry
            return retry

        def signature_from_request(self, request: Any = None, *args: Any, **kwargs: Any) -> Any:
            task: Any = self
            signature = cast(Any, super()).signature_from_request(request, *args, **kwargs)
            _keep_route(task.app, signature.options, (request or task.request).delivery_info or {})
            return signature

        def replace(self, sig: Any) -> Any:
            try:
                return cast(Any, super()).replace(sig)
            except Ignore:
                if attempt := _attempt_of(self):
                    attempt.replacement = sig
                raise

    return IdempotentTask


@dataclass(frozen=True, slots=True)
class _Protection:
    """The arguments of `idempotent_task`."""

    client: Client
    key: KeyFunction
    payload: Callable[..., object] | None
    shared_keys: bool
    options: RunOptions

    def call(self, task: Any, run: Callable[..., object], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        has_message = not (_is_direct(task) or task.request.is_eager)
        keyed = KeyedFunction(task.name, task.run, self.key, self.payload, _JSON.dumps)
        result = CallResult(task.name, _JSON)

        key, digest = keyed.identify(args, kwargs)
        attempt = _Attempt(task, keyed, key, result, _route(task) if has_message else None)
        options = self.options.copy()
        if task.request.retries:
            options.setdefault("wait", _RETRY_WAIT)
        effect = functools.partial(attempt.execute, lambda: run(*args, **kwargs))
        message = _Message.of(task) if has_message else None
        try:
            with bound(consumer.HAS_MESSAGE, has_message):
                decision = self.client.consume(key, digest, effect, **options)
        except SoftTimeLimitExceeded as error:
            # The time has passed in a wait for the store, so the task has not begun.
            decision = Decision("later", "store_failed", _MIN_PAUSE, error=error)
        if message and _needs_verdict(decision) and not attempt.has_passed_message_on():
            message.wait_for_verdict(attempt.failure(decision, "waits for a verdict"), is_new=bool(attempt.execution))
        if attempt.signal:
            raise attempt.signal
        if attempt.is_continued:
            return attempt.returned
        if decision.action == "acknowledge":
            if decision.envelope and not self.shared_keys:
                _check_route(task, attempt.route, decision.envelope)
            if decision.envelope and not _was_replaced(task, decision.envelope):
                return result.value(decision.envelope)
            error = decision.error or NotExecutedError(ReplayUnavailable(200))
            # A caller or a following task would take `None` for the result. Any other message is done without one.
            if not has_message or _passes_result_on(task.request):
                raise error
            log.warning("a task is replayed without its result: task=%r error=%s", task.name, error)
            return None
        if message and decision.action == "later" and decision.reason != "handler_failed":
            message.postpone(decision)
        # Whoever calls a task directly can handle its own exception.
        if _needs_verdict(decision) and not _is_direct(task):
            raise attempt.failure(decision, "is not retried")
        if decision.reason == "not_now":
            raise decision.error or jobs.spent(NotNow(decision.delay))
        # `NotNow` would tell an enclosing job that nothing was done.
        raise decision.error or HoldfastError("the task has left its outcome unknown: retry with the same key")


@dataclass(frozen=True, slots=True)
class _Message:
    """The message of a running task. Celery deletes it when the task ends, so one that has to wait is published again.

    `Task.retry` would count a retry, and fail the task after the last one.
    """

    task: Any
    arguments: bytes | None
    """As they have arrived. The task may change its own, and a copy with those would be refused as a mismatch."""

    @classmethod
    def of(cls, task: Any) -> _Message:
        with contextlib.suppress(pickle.PickleError, TypeError, AttributeError):
            return cls(task, pickle.dumps((task.request.args, task.request.kwargs)))
        return cls(task, None)

    def postpone(self, decision: Decision) -> NoReturn:
        if decision.reason in ("store_failed", "outcome_unknown"):
            log.warning(
                "a task is delayed: task=%r reason=%s error=%s", self.task.name, decision.reason, decision.error
            )
        # The store may have paused only this worker, which would hoard the messages with a long countdown.
        countdown = _MIN_PAUSE if consumer.is_pause(decision.error) else min(decision.delay, _MAX_COUNTDOWN)
        self._publish_again(countdown, decision.error or NotNow(countdown), {})

    def wait_for_verdict(self, error: Exception, *, is_new: bool) -> NoReturn:
        """`is_new`: the key is held because of this delivery. Celery logs no exception of a task that it retries."""
        task = self.task
        last = 0 if is_new else task.request.get(_HELD_COUNTDOWN)
        countdown = min(max(2 * last if isinstance(last, int) else 0, _FIRST_HELD_COUNTDOWN), _MAX_COUNTDOWN)
        text = "the key of a task is held, so its message waits for a verdict: task=%r id=%s countdown=%d"
        if is_new:
            log.error(text, task.name, task.request.id, countdown, exc_info=error)
        else:
            log.warning(text, task.name, task.request.id, countdown)
        self._publish_again(countdown, error, {_HELD_COUNTDOWN: int(countdown)})

    def _publish_again(self, countdown: float, reason: Exception, headers: dict[str, int]) -> NoReturn:
        try:
            args, kwargs = pickle.loads(self.arguments) if self.arguments else (None, None)
            copy = self.task.signature_from_request(None, args, kwargs, countdown=countdown)
            copy.apply_async(headers={**(copy.options["headers"] or {}), **headers})
        except Exception as error:
            with contextlib.suppress(SoftTimeLimitExceeded):
                time.sleep(_MIN_PAUSE)
            raise Reject(error, requeue=True) from error
        raise Retry(exc=reason, when=countdown)


@dataclass(slots=True)
class _Attempt:
    """One run of a task under its key, and what it has requested of Celery."""

    task: Any
    keyed: KeyedFunction
    key: str
    result: CallResult
    route: str | None
    execution: Execution | None = None
    retry: Any = None
    replacement: Any = None
    signal: Exception | None = None
    returned: object = None
    is_continued: bool = False

    def execute(self, run: Callable[[], object], execution: Execution) -> Envelope:
        self.execution = execution
        try:
            with bound(_ATTEMPT, self):
                self.returned = run()
        except (Retry, Ignore, Reject) as raised:
            signal: Any = raised
            successor = self.replacement
            if isinstance(raised, Retry):
                # `autoretry_for` has replaced the exception of the task, so `release_for` would never see it.
                jobs.note_error(execution, signal.exc)
                # The key would be held, although the task has only gone on under another one.
                successor = signal.sig if signal.exc is None and jobs.will_be_held(execution) else None
            elif isinstance(raised, Reject) and signal.requeue and jobs.will_be_held(execution):
                raise HoldfastError("the task has asked for another delivery") from raised
            self.signal = raised
            if successor is not None and not self._may_have_key(successor):
                return self._with_route(Envelope(200, b"", [(_REPLACED, _position(self.task))]))
        else:
            if not (self.retry and (self.returned is self.retry or self._may_have_key(self.retry.sig))):
                return self._with_route(self.result.envelope(self.returned))
        self.is_continued = True
        jobs.expect_retry(execution)
        return jobs.UNAVAILABLE

    def check_retry(
        self, args: Any = None, kwargs: Any = None, exc: Exception | None = None, *_: Any, **__: Any
    ) -> None:
        """Takes the arguments of `Task.retry`. Raises before that publishes a message which a held key would refuse."""
        execution, request = self.execution, self.task.request
        if execution is None or not execution.holds:
            return
        jobs.note_error(execution, exc)
        call = {"args": request.args if args is None else args, "kwargs": request.kwargs if kwargs is None else kwargs}
        if jobs.will_be_held(execution) and self._may_have_key({"task": self.task.name, **call}):
            raise exc or HoldfastError("the task has asked for a retry")

    def has_passed_message_on(self) -> bool:
        """Whether the task has ended by publishing a retry or a replacement, which has its id and its chain."""
        return self.is_continued and any(
            each is not None for each in (self.retry, self.replacement, getattr(self.signal, "sig", None))
        )

    def failure(self, decision: Decision, consequence: str) -> Exception:
        """Returns the error for a held key. The `NotExecutedError` of a task that has not run has the advice itself."""
        cause = decision.error or self.signal
        if cause and not self.execution:
            return cause
        ending = f"has raised {cause!r}" if cause else "has left its outcome unknown"
        error = HoldfastError(f"the task {ending}, and {consequence}. {HELD_ADVICE}")
        error.__cause__ = cause
        return error

    def _with_route(self, result: Envelope) -> Envelope:
        if self.route is None or result is jobs.UNAVAILABLE:
            return result
        return replace(result, headers=[*result.headers, (_ROUTE, self.route)])

    def _may_have_key(self, signature: Any) -> bool:
        """Whether a signature may run this operation again, which a completed key would prevent."""
        if signature["task"] != self.task.name:
            return _names(signature, self.task.name)
        try:
            return self.keyed.identify(signature["args"], signature["kwargs"])[0] == self.key
        except Exception:
            return True


def _needs_verdict(decision: Decision) -> bool:
    """Whether the key is held, or has used up its attempts. No other dead letter can ever run."""
    return decision.action == "dead_letter" and decision.reason in ("handler_failed", "outcome_unknown", "limited")


def _attempt_of(task: object) -> _Attempt | None:
    attempt = _ATTEMPT.get()
    return attempt if attempt and attempt.task is task else None


def _names(part: object, name: str) -> bool:
    """Whether a chain, group or chord has a task of this name."""
    if isinstance(part, dict):
        members = cast(dict[str, object], part)
        return members.get("task") == name or _names(list(members.values()), name)
    return isinstance(part, list | tuple) and any(_names(item, name) for item in cast(list[object], part))


def _route(task: Any) -> str:
    delivery: dict[str, object] = task.request.delivery_info or {}
    return quote(f"{task.app.main}/{_DELAY_PREFIX.sub('', str(delivery.get('routing_key')))}")


def _check_route(task: Any, route: str | None, stored: Envelope) -> None:
    """A message in a second queue may be meant for other workers, which would never do their part."""
    first = header(stored.headers, _ROUTE)
    if not (route and first):
        return
    (application, _, queue), (first_application, _, first_queue) = route.partition("/"), first.partition("/")
    # The same application has the name `__main__` if it is started as a script.
    if len({application, first_application} - {"__main__"}) > 1 or queue != _DELAY_PREFIX.sub("", first_queue):
        raise HoldfastError(
            f"the task {task.name} of {route} was not executed, because {first} has executed its key: "
            f"give each its own name, key or tenant, or pass shared_keys=True if both do the same work. {_NEW_KEYS}"
        )


def _keep_route(app: Any, options: dict[str, Any], delivery: dict[str, Any]) -> None:
    """Corrects the options of a message that is published again, for the delays of quorum queues.

    Celery would add a second prefix to the routing key. And it delays a message by its `queue` alone, which a delivery
    does not name, so that the message would go to the task's default queue.
    """
    delivered: str = delivery.get("routing_key") or ""
    if not delivered or options.get("routing_key") != delivered:
        return
    routing_key = options["routing_key"] = _DELAY_PREFIX.sub("", delivered)
    is_delayed = routing_key != delivered
    queues: list[Any] = [*app.amqp.queues.consume_from.values(), *app.amqp.queues.values()]
    for queue in queues:
        for route in queue.bindings or [queue]:
            exchange: Any = route.exchange
            is_own = bool(exchange) and (is_delayed or exchange.name == delivery.get("exchange"))
            if is_own and exchange.type == "topic" and _matches(route.routing_key or "", routing_key):
                # The worker has declared the queue. Declared with this routing key, it would get another binding.
                options["queue"] = Queue(queue.name, exchange, routing_key, no_declare=True)
                options["exchange"] = exchange.name
                return


def _matches(pattern: str, routing_key: str) -> bool:
    """In the pattern of a topic exchange, `*` stands for one word, and `#` for any number."""
    wildcards = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*"}
    words = (wildcards.get(word) or re.escape(f".{word}") for word in pattern.split("."))
    return re.fullmatch("".join(words), f".{routing_key}") is not None


def _position(task: Any) -> str:
    return f"{quote(str(task.request.id))} {task.request.replaced_task_nesting or 0}"


def _was_replaced(task: Any, stored: Envelope) -> bool:
    """Raises for a message with the id of the replaced one: its result and its chain belong to the replacement."""
    position = header(stored.headers, _REPLACED)
    if position == _position(task):
        raise Ignore("the task was replaced")
    if position and position.split()[0] == _position(task).split()[0]:
        raise HoldfastError(
            f"the task is complete, and its own replacement calls it: give each round its own key. {_NEW_KEYS}"
        )
    return position is not None


def _is_direct(task: Any) -> bool:
    # A task that calls itself sees the request of the outer call.
    return task.request.called_directly or EXECUTION.get() is not None


def _add_task_class(task_class: Any, app: Any) -> None:
    """Celery uses the class of the application only for a task without a base."""
    own = app.Task
    # Celery derives `app.Task` from `task_cls`, unless the application has assigned it.
    if "abstract" in own.__dict__ and own.__name__ == "Task":
        own = own.__base__
    if own in task_class.__mro__:
        return
    # A base may itself be the class of the application, and a task has one key.
    if any(base.__module__ == __name__ for base in own.__mro__):
        return
    task_class.__bases__ += (own,)
    task_class.dont_autoretry_for = (*task_class.dont_autoretry_for, *getattr(own, "dont_autoretry_for", ()))


def _protect_run(task_class: Any, protection: _Protection) -> None:
    """For a class with a `__call__` of its own, which may call `run` and never reach that of the base."""
    own_call = task_class.__call__

    def call(task: Any, /, *args: Any, **kwargs: Any) -> Any:
        run = task.run
        # Celery adds `autoretry_for` to `run` after the binding, and that belongs inside the protection.
        if not hasattr(run, "holdfast_protection"):

            @functools.wraps(run)
            def protected(*args: Any, **kwargs: Any) -> Any:
                return run(*args, **kwargs) if _attempt_of(task) else protection.call(task, run, args, kwargs)

            vars(protected)["holdfast_protection"] = protection
            task.run = protected
        with bound(_ATTEMPT, None):
            return own_call(task, *args, **kwargs)

    task_class.__call__ = call


def _passes_result_on(request: Any) -> bool:
    # Celery keeps a chain in reverse order. An immutable signature takes no result.
    receivers = [*_listed(request.chain)[-1:], *_listed(request.callbacks), *_listed(request.chord)]
    return not all(isinstance(each, dict) and cast(Any, each).get("immutable") for each in receivers)


def _listed(signatures: object) -> list[object]:
    if isinstance(signatures, list | tuple):
        return list(cast(list[object], signatures))
    return [signatures] if signatures else []
