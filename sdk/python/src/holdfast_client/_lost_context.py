"""Work in threads that lack the context variables of the request or job that started it.

The middleware sets `EXECUTION` for every request, to `None` for one without a key. Where it is unset, the context is
lost, or the code belongs to no request.
"""

import contextlib
import contextvars
import functools
import math
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import Any

from ._core.runtime import log
from .execution import EXECUTION, SUBMISSION, Submission, bound, is_any_running

_WARNING_PERIOD = 60.0

warned_at: dict[str, float] = {}


def in_request() -> contextlib.AbstractContextManager[None]:
    """Marks the context as that of a request, which may have no execution."""
    return bound(EXECUTION, EXECUTION.get())


def current_submission() -> Submission | None:
    """Returns where the running function comes from, if a pool runs it without its context."""
    return None if _has_context() else SUBMISSION.get()


def warn_if_lost(consequence: str, further_advice: str = "") -> None:
    """Logs once a minute that work without an execution may belong to one."""
    if _has_context():
        return
    submission = SUBMISSION.get()
    if submission.execution if submission else is_any_running():
        warn_with_stack(
            f"{consequence}, because its thread has no execution: if it belongs to a protected request or job, "
            f"start it with asyncio.to_thread or contextvars.copy_context().run{further_advice}"
        )


def warn_with_stack(message: str) -> None:
    """Logs a mistake that recurs with every request, at most once a minute."""
    if time.monotonic() - warned_at.get(message, -math.inf) >= _WARNING_PERIOD:
        warned_at[message] = time.monotonic()
        log.warning("%s", message, stack_info=True)


@functools.cache
def follow_thread_pools() -> None:
    """Wraps `ThreadPoolExecutor.submit`, which `run_in_executor` calls. Python has no hook for it.

    The function gets no other context variable, so the application and its outgoing keys stay as they are.
    """
    pools: Any = ThreadPoolExecutor
    original = pools.submit

    @functools.wraps(original)
    def submit(pool: object, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        origin = Submission(EXECUTION.get()) if _has_context() else SUBMISSION.get()
        # A pool of interpreters pickles its functions.
        if origin is None or type(pool).__module__ == "concurrent.futures.interpreter":
            return original(pool, function, *args, **kwargs)

        def run() -> object:
            with bound(SUBMISSION, replace(origin)):
                return function(*args, **kwargs)

        return original(pool, run)

    pools.submit = submit


def _has_context() -> bool:
    return EXECUTION in contextvars.copy_context()
