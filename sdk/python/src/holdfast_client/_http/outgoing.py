"""Calls of other services: which key they get, and when they are sent again."""

from __future__ import annotations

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
from ..execution import EXECUTION, current_step
from ..keys import InvalidKeyError, is_child_key, is_uuid_key
from .key_advice import REPEATS_CALL
from .unanswered import Describe, Unanswered

_MAX_HOSTS = 1024
_RETRIED_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})


class Outgoing:
    """The settings of a transport, and a retry budget for each host."""

    def __init__(
        self, retry: RetryPolicy | None, methods: Collection[str], max_retry_after: float, now: Callable[[], float]
    ) -> None:
        self.retry = retry or RetryPolicy()
        self.max_retry_after = max_retry_after
        self.unanswered = Unanswered()
        self._methods = {method.upper() for method in methods}
        self._now = now
        self._budgets = PerProcess(lambda: (threading.Lock(), OrderedDict[str, RetryBudget]()))

    @without_locals
    def begin(self, method: str, origin: str, path: str, headers: MutableMapping[str, str]) -> Operation | None:
        """Adds the headers of an operation that are missing. `None` for a call without a key, which is sent once."""
        has_key = method.upper() in self._methods or "idempotency-key" in headers
        _check_own_key(headers.get("idempotency-key"), origin)
        is_random = False
        if step := current_step():
            added = step.headers
        elif (execution := EXECUTION.get()) and not execution.is_finished:
            added = execution.propagate(f"{method.upper()} {origin}{path}")
        else:
            if is_random := has_key and "idempotency-key" not in headers:
                warn_if_lost("an outgoing call gets a random key")
            added = {"idempotency-key": f'"{uuid.uuid4()}"'}
        for name, value in added.items():
            if has_key or name != "idempotency-key":
                headers.setdefault(name, value)
        if not has_key:
            return None
        self._use_budget(origin, RetryBudget.record_call)
        return Operation(self, origin, has_random_key=is_random)

    def try_resend(self, origin: str) -> bool:
        return bool(self._use_budget(origin, lambda budget: budget.try_resend(self._now())))

    def _use_budget(self, origin: str, use: Callable[[RetryBudget], object]) -> object:
        lock, budgets = self._budgets.get()
        with lock:
            if origin not in budgets:
                budgets[origin] = RetryBudget(self.retry, self._now())
                if len(budgets) > _MAX_HOSTS:
                    budgets.popitem(last=False)
            budgets.move_to_end(origin)
            return use(budgets[origin])


class Operation:
    """The sends of one key. `after_error` and `after_response` return the pause before the next one, if any."""

    def __init__(self, outgoing: Outgoing, origin: str, *, has_random_key: bool) -> None:
        self._has_random_key = has_random_key
        self._is_answered = False
        self._outgoing = outgoing
        self._origin = origin
        self._resends = 0
        self._indefinite: Exception | None = None

    @contextlib.contextmanager
    def watch(self, describe: Describe) -> Generator[None]:
        """Encloses all sends, to notice a retry loop above them."""
        if self._has_random_key:
            self._outgoing.unanswered.warn_if_repeated(describe, self._origin)
        try:
            yield
        except BaseException:
            self._is_answered = False
            raise
        finally:
            if self._has_random_key and not self._is_answered:
                self._outgoing.unanswered.remember(describe)

    def after_error(self, error: Exception, *, is_unsent: bool) -> float:
        """After the last send it raises the first error with an unknown outcome, which a later one must not hide."""
        if self._indefinite is None and not is_unsent:
            self._indefinite = error
        if (pause := self._pause(0.0)) is None:
            raise self._indefinite or error
        return pause

    def after_response(self, status: int, headers: Mapping[str, str], unix_time: float) -> float | None:
        advice = headers.get("stripe-should-retry", "").lower()
        # A stored response is the same for every retry.
        is_stored = headers.get("idempotency-status") in ("executed", "replayed") or "idempotent-replayed" in headers
        self._is_answered = status < 500 or is_stored
        is_temporary = status in _RETRIED_STATUSES or (status in (409, 423) and "retry-after" in headers)
        if status < 400 or advice == "false" or not (advice == "true" or (is_temporary and not is_stored)):
            return None
        delay = retry_after(headers.get("retry-after", ""), unix_time)
        return self._pause(delay) if delay <= self._outgoing.max_retry_after else None

    def _pause(self, delay: float) -> float | None:
        retry = self._outgoing.retry
        if self._resends + 1 >= retry.attempts or not self._outgoing.try_resend(self._origin):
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
    except (ValueError, OverflowError, LookupError):
        return 0.0


def _check_own_key(header: str | bytes | None, origin: str) -> None:
    """A library's random key looks like a stable one of the application, so neither is replaced."""
    execution = EXECUTION.get()
    if not (header and execution) or execution.is_finished:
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
