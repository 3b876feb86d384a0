"""`release_for` and `lapse_for`: what the class of an exception states about the effect of a job or a request."""

import contextlib
import time
from collections.abc import Generator
from typing import Literal
from weakref import WeakSet

from ..execution import Execution

type ErrorClasses = type[Exception] | tuple[type[Exception], ...]


_EXCLUDED_AT = "_holdfast_excluded_at_ns"
# The jobs that are running, each with its classes and the time of its start.
_running: dict[Execution, tuple[NamedErrors, int]] = {}
_of_middleware: WeakSet[NamedErrors] = WeakSet()


class NamedErrors:
    """The two options of one job. Raises `TypeError` for anything but subclasses of `Exception`."""

    def __init__(self, release_for: ErrorClasses, lapse_for: ErrorClasses) -> None:
        self.release_for = _classes("release_for", release_for)
        self.lapse_for = _classes("lapse_for", lapse_for)

    @classmethod
    def of_middleware(cls, release_for: ErrorClasses) -> NamedErrors:
        """Returns the option that applies to all requests of a middleware."""
        named = cls(release_for, ())
        _of_middleware.add(named)
        return named

    @contextlib.contextmanager
    def applied_to(self, execution: Execution) -> Generator[None]:
        _running[execution] = (self, time.perf_counter_ns())
        try:
            yield
        finally:
            del _running[execution]

    def disposition(self, execution: Execution, error: object, started_ns: int) -> Literal["released", "lapses"] | None:
        """Returns `None` for an error that is not named. `started_ns` is a time of `time.perf_counter_ns`."""
        releasing = [kind for kind in self.release_for if isinstance(error, kind)]
        lapsing = [kind for kind in self.lapse_for if isinstance(error, kind)]
        if not (releasing or lapsing):
            return None
        # A disposition that the work or `transact` has set knows more than the class of an error.
        if execution.disposition is not None or vars(error).get(_EXCLUDED_AT, 0) >= started_ns:
            return "lapses"
        # With `release_for=OSError, lapse_for=TimeoutError`, a timeout must not release the key.
        is_narrow = any(all(kind is not other and issubclass(kind, other) for other in lapsing) for kind in releasing)
        return "released" if is_narrow else "lapses"


def disposition_after(execution: Execution, error: object) -> Literal["released", "lapses"] | None:
    """Returns `None` for an error that the running job has not named."""
    if execution not in _running:
        return None
    named, started_ns = _running[execution]
    return named.disposition(execution, error, started_ns)


def excluded[E: BaseException](error: E) -> E:
    """Marks an error, so that `release_for` of no job or request that is running now applies to it.

    An order may have charged a card before its inner job fails to reach the mail server. If that error released the
    order's key, the retry would charge again without a flag. Unlike a context variable, a time also reaches an outer
    job in another thread. An error that nothing names stays unmarked, since applications serialize its attributes.
    """
    in_force = [*(named for named, _ in _running.copy().values()), *_of_middleware.copy()]
    if any(isinstance(error, named.release_for) for named in in_force):
        vars(error)[_EXCLUDED_AT] = time.perf_counter_ns()
    return error


def _classes(option: str, given: ErrorClasses) -> tuple[type[Exception], ...]:
    classes = given if isinstance(given, tuple) else (given,)
    if not all(map(_is_error_class, classes)):
        raise TypeError(f"{option} is {given!r}: pass a subclass of Exception, or a tuple of them")
    return classes


def _is_error_class(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Exception)
