"""Waits for an event, with a deadline that fails."""

import time
from collections.abc import Callable


def wait_until[T](what: str, probe: Callable[[], T | None], seconds: float = 120) -> T:
    """Returns the first true result of `probe`. An `OSError`, such as a refused connection, means "not yet"."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            last = probe()
            if last:
                return last
        except OSError as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds} s for {what}; last result: {last!r}")
        time.sleep(0.2)
