"""Calls of other services: which key they get, and when they are sent again."""

import contextlib
import email.utils
import functools
import threading
import uuid
from collections import OrderedDict
from collections.abc import Callable, Collection, Generator, Mapping, MutableMapping

from .._core.retry import RetryBudget, RetryPolicy
from .._core.runtime import PerProcess, log
from .._lost_context import warn_if_lost
from .._redaction import without_locals
from ..execution import EXECUTION, STEP, Execution, effects_of, parent_key
from ..keys import InvalidKeyError, is_child_key, is_uuid_key
from .key_advice import REPEATS_CALL
from .step_keys import StepKeys
from .unanswered import UNANSWERED, OpenKey, Sent

_MAX_HOSTS = 1024
_RETRIED_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})
# They refuse the caller before the key is looked at, so they say nothing about an earlier send.
_REFUSES_CALLER = (401, 403, 407, 429)
_CONFLICTS = (409, 423)
_SAME_STEP = (
    "a second call would get the key of the first, and so its response, without being executed: "
    'name each call, as in `with execution.step(f"card-{number}"):`. The call was not sent: '
)
_steps_lock = PerProcess(threading.Lock)


class Outgoing:
    """The settings of a transport, and a retry budget for each host."""

    def __init__(
        self, retry: RetryPolicy | None, methods: Collection[str], max_retry_after: float, now: Callable[[], float]
    ) -> None:
        self.retry = retry or RetryPolicy()
        self.max_retry_after = max_retry_after
        self._methods = {method.upper() for method in methods}
        self.now = now
        self._budgets = PerProcess(lambda: (threading.Lock(), OrderedDict[str, RetryBudget]()))

    @without_locals
    def begin(
        self,
        method: str,
        origin: str,
        path: str,
        headers: MutableMapping[str, str],
        describe: Callable[[], Sent] | None,
    ) -> Operation:
        """Adds the headers of an operation that are missing. `describe` is `None` if the body is a stream.

        Raises `RuntimeError` if the request would get the key of another call, or a new key although it may be a retry.
        """
        own_key, name = headers.get("idempotency-key"), f"{method.upper()} {origin}{path}"
        needs_key = own_key is None and method.upper() in self._methods
        _check_own_key(own_key, origin)
        execution, scope = EXECUTION.get(), STEP.get()
        execution = None if execution is None or execution.is_finished else execution
        calls = parent = None
        step = name
        if scope and scope.is_running():
            added, calls, parent, step = scope.step.headers, scope.calls, scope.parent, scope.step.name
        elif execution:
            added, calls, parent = execution.propagate(name), effects_of(execution).calls, parent_key(execution)
        else:
            added = {}
        default_key = added.pop("idempotency-key", None)
        operation = Operation(
            self, origin, execution, headers, may_resend=describe is not None and (needs_key or own_key is not None)
        )
        if own_key is not None:
            operation.continue_with(own_key, calls)
        elif needs_key and default_key and calls is not None:
            operation.begin_step(default_key, calls, name)
            owner = scope.execution if scope and scope.is_running() else execution
            if owner and parent and owner.attempt > 1:
                operation.step_keys = effects_of(owner).step_keys.setdefault(default_key, StepKeys(parent, step))
            added["idempotency-key"] = operation.step_keys.current if operation.step_keys else default_key
        elif needs_key:
            warn_if_lost("an outgoing call gets a random key")
            added["idempotency-key"] = operation.begin_alone(describe)
        UNANSWERED.get().note_request()
        for header, value in added.items():
            headers.setdefault(header, value)
        if needs_key or own_key is not None:
            self._use_budget(origin, RetryBudget.record_call)
        return operation

    def try_resend(self, origin: str) -> bool:
        return bool(self._use_budget(origin, lambda budget: budget.try_resend(self.now())))

    def _use_budget(self, origin: str, use: Callable[[RetryBudget], object]) -> object:
        lock, budgets = self._budgets.get()
        with lock:
            if origin not in budgets:
                budgets[origin] = RetryBudget(self.retry, self.now())
                if len(budgets) > _MAX_HOSTS:
                    budgets.popitem(last=False)
            budgets.move_to_end(origin)
            return use(budgets[origin])


class Operation:
    """The sends of one key. `after_error` and `after_response` return the pause before the next one, if any."""

    def __init__(
        self,
        outgoing: Outgoing,
        origin: str,
        execution: Execution | None,
        headers: MutableMapping[str, str],
        *,
        may_resend: bool,
    ) -> None:
        self.may_resend = may_resend
        self.step_keys: StepKeys | None = None
        self._headers = headers
        self._outgoing = outgoing
        self._origin = origin
        self._execution = execution
        self._resends = 0
        self._indefinite: Exception | None = None
        self._status: int | None = None
        self._is_final = False
        self._refuses_caller = False
        self._key = ""
        self._calls: dict[str, bool] | None = None
        """If the key is that of a step: the calls of its execution or block."""
        self._describe: Callable[[], Sent] | None = None
        """If the key is random, and the request can be compared with a later one."""
        self._open: OpenKey | None = None
        """If an earlier call with this random key had no final answer."""

    def begin_step(self, key: str, calls: dict[str, bool], name: str) -> None:
        with _steps_lock.get():
            if calls.get(key):
                raise RuntimeError(_SAME_STEP + name)
            self._key, self._calls, calls[key] = key, calls, True

    def begin_alone(self, describe: Callable[[], Sent] | None) -> str:
        """Returns the key of an equal request that has no final answer, or else a new one."""
        unanswered = UNANSWERED.get()
        self._describe = describe
        self._open = unanswered.take(describe().digest(), self._outgoing.now()) if unanswered and describe else None
        self._key = self._open.key if self._open else f'"{uuid.uuid4()}"'
        return self._key

    def continue_with(self, key: str, calls: dict[str, bool] | None) -> None:
        """A redirect or a login sends a request again with its key. That send decides how the call has ended."""
        steps = list(effects_of(self._execution).step_keys.values()) if self._execution else []
        step_keys = next((each for each in steps if each.current == key), None)
        self._key = key = step_keys.first if step_keys else key
        if calls is not None and calls.get(key) is False:
            self._calls, self.step_keys, calls[key] = calls, step_keys, True
        elif unanswered := UNANSWERED.get():
            self._open = unanswered.take_key(key)

    @contextlib.contextmanager
    def watch(self) -> Generator[None]:
        """Encloses all sends."""
        try:
            yield
        except BaseException:
            self.fail()
            raise
        status = self._status or 0
        if self._execution:
            effects_of(self._execution).received.add(status)
        if self._calls is not None:
            self._calls[self._key] = status < 300 or status in (301, 302, 303)
        is_in_doubt = self._refuses_caller and (self._open or self._resends)
        if is_in_doubt or not self._is_final:
            self._keep_key()

    def fail(self) -> None:
        """The caller gets no response, or only a part of its body. Its next try has to keep the key."""
        if self._calls is not None:
            self._calls[self._key] = False
        self._keep_key()

    def after_error(self, error: Exception, *, is_unsent: bool) -> float:
        """After the last send it raises the first error with an unknown outcome, which a later one must not hide."""
        if self._indefinite is None and not is_unsent:
            self._indefinite = error
        if (pause := self._pause(0.0)) is None:
            raise self._indefinite or error
        return pause

    def after_response(self, status: int, headers: Mapping[str, str], unix_time: float) -> float | None:
        keys = self.step_keys if self.may_resend else None
        if keys and keys.try_next(self._headers["idempotency-key"], status, headers):
            self._headers["idempotency-key"] = keys.current
            return 0.0
        advice = headers.get("stripe-should-retry", "").lower()
        # A stored response is the same for every retry.
        is_stored = headers.get("idempotency-status") in ("executed", "replayed") or "idempotent-replayed" in headers
        is_temporary = status in _RETRIED_STATUSES or (status in _CONFLICTS and "retry-after" in headers)
        is_unknown = "unknown" in (headers.get("idempotency-outcome"), headers.get("idempotency-status"))
        # After `outcome-unknown` and the like, a try with a new key would repeat the work.
        is_refusal = status in _CONFLICTS and advice == "false"
        is_open = not is_stored and (is_temporary or is_refusal or status >= 500 or status in (307, 308))
        self._status, self._is_final = status, not (is_open or is_unknown)
        # A stored 403 is the answer to the key itself.
        self._refuses_caller = status in _REFUSES_CALLER and not (status == 403 and is_stored)
        is_pointless = is_stored or advice == "false" or headers.get("idempotency-outcome") == "unknown"
        if status < 400 or is_pointless or not (advice == "true" or is_temporary):
            return None
        delay = retry_after(headers.get("retry-after", ""), unix_time)
        return self._pause(delay) if delay <= self._outgoing.max_retry_after else None

    def _keep_key(self) -> None:
        if self._open is None and self._describe:
            self._open = OpenKey(self._key, self._describe().digest(), self._outgoing.now())
        if self._open:
            UNANSWERED.get().add(self._open, self._outgoing.now())

    def _pause(self, delay: float) -> float | None:
        retry = self._outgoing.retry
        if not self.may_resend or self._resends + 1 >= retry.attempts or not self._outgoing.try_resend(self._origin):
            return None
        self._resends += 1
        return delay + retry.pause(self._resends - 1)


def retry_after(value: str, unix_time: float) -> float:
    """Returns the seconds that `Retry-After` requests, as a number or a date; 0 if it is neither."""
    value = value.strip()
    if value.isascii() and value.isdigit():
        return float(value)
    try:
        date = email.utils.parsedate_tz(value)
        return max(email.utils.mktime_tz(date) - unix_time, 0.0) if date else 0.0
    except ValueError, OverflowError, LookupError:
        return 0.0


def _check_own_key(header: str | bytes | None, origin: str) -> None:
    """A library's random key looks like a stable one of the application, so neither is replaced."""
    execution = EXECUTION.get()
    if not (header and execution) or execution.is_finished:
        return
    # No attempt follows one whose key is held, except to resume a saga.
    if execution.holds and not effects_of(execution).saga:
        return
    key = (header.decode("latin-1") if isinstance(header, bytes) else header).strip('"')
    with contextlib.suppress(InvalidKeyError):
        if key == execution.key or is_child_key(key) or is_uuid_key(key):
            return
    _warn_of_own_key(origin)


@functools.lru_cache(_MAX_HOSTS)
def _warn_of_own_key(origin: str) -> None:
    log.warning(
        "an outgoing call has a key of its own: if that is random, as in Stripe's library, the next attempt repeats "
        "the call, so pass execution.child(step) as its key. %s: origin=%s",
        REPEATS_CALL,
        origin,
    )
