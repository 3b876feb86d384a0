"""Keeps credentials out of error reports. Sentry and Django send the variables of every frame of an exception."""

import functools
import re
import traceback
from collections.abc import Callable, Iterable

_CREDENTIAL = re.compile(r"auth|cookie|key|password|secret|signature|token", re.IGNORECASE)


def without_locals[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """If the function raises, its frame and those below it lose their variables. The traceback stays."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            del args, kwargs
            traceback.clear_frames(error.__traceback__)
            raise

    return call


def redacted(headers: Iterable[tuple[str, str]]) -> tuple[tuple[str, str], ...]:
    """Returns header lines for printing."""
    return tuple((name, "(hidden)" if _CREDENTIAL.search(str(name)) else value) for name, value in headers)
