"""Sagas: operations of several steps, which are undone in reverse order if a later one is refused.

The function of a saga runs again in every attempt, and gets the recorded results of completed steps. It must call the
same steps in the same order for the same input and results, and have all its effects in steps.
"""

import re
from collections.abc import Awaitable, Callable

from ._core.runtime import run_blocking
from ._saga.attempt import SagaAttempt, as_async
from .execution import Execution, Step, current_execution
from .model import Envelope

__all__ = ["AsyncSaga", "AsyncSteps", "Saga", "Steps"]


class Steps:
    """What the function of a `Saga` runs its steps with."""

    def __init__(self, attempt: SagaAttempt) -> None:
        self._attempt = attempt

    def step[T](self, name: str, do: Callable[[Step], T], undo: Callable[[Step, T], object] | None = None) -> T:
        """Runs `do`, unless an earlier attempt has. Returns its result, after a round trip through JSON.

        `do` and `undo` may be repeated, each time with the same `Step.key`. They raise `Refused` if they cannot
        succeed, and `NotNow` or anything else if they may later. `name` is unique within the saga.
        """
        return run_blocking(self._attempt.step(name, as_async(do), as_async(undo) if undo else None))


class AsyncSteps:
    """What the function of an `AsyncSaga` runs its steps with, one at a time."""

    def __init__(self, attempt: SagaAttempt) -> None:
        self._attempt = attempt

    async def step[T](
        self, name: str, do: Callable[[Step], Awaitable[T]], undo: Callable[[Step, T], Awaitable[object]] | None = None
    ) -> T:
        """See `Steps.step`."""
        return await self._attempt.step(name, do, undo)


class _Named:
    def __init__(self, name: str) -> None:
        if not re.fullmatch(r"[A-Za-z0-9._-]{1,59}", name):
            raise ValueError(f"{name!r} is not the name of a saga: use 1 to 59 of A-Z a-z 0-9 . _ -")
        self.name = name
        self.checkpoint_name = f"saga:{name}"


class Saga[Input](_Named):
    """A named function of steps and an input, which is a JSON value. It returns the response to store."""

    def __init__(self, name: str, function: Callable[[Steps, Input], Envelope]) -> None:
        super().__init__(name)
        self._function = function

    def run(self, input: Input, execution: Execution | None = None) -> Envelope:
        """Runs or continues the saga, by default in the current execution. Answer the request with the result.

        Raises `RuntimeError` if a saga has already begun in that execution.
        """
        return self._run(input, _required(execution))

    def resume(self, execution: Execution) -> Envelope:
        """Continues the saga from the checkpoint of an execution, which has the input."""
        return self._run(None, _with_checkpoint(execution))

    def _run(self, input: object, execution: Execution) -> Envelope:
        attempt = SagaAttempt(self.checkpoint_name, execution, as_async(execution.checkpoint))

        async def function(input: Input) -> Envelope:
            return self._function(Steps(attempt), input)

        return run_blocking(attempt.run(function, input))


class AsyncSaga[Input](_Named):
    """`Saga` for asyncio. Both kinds continue each other's checkpoints."""

    def __init__(self, name: str, function: Callable[[AsyncSteps, Input], Awaitable[Envelope]]) -> None:
        super().__init__(name)
        self._function = function

    async def run(self, input: Input, execution: Execution | None = None) -> Envelope:
        """See `Saga.run`."""
        return await self._run(input, _required(execution))

    async def resume(self, execution: Execution) -> Envelope:
        """See `Saga.resume`."""
        return await self._run(None, _with_checkpoint(execution))

    async def _run(self, input: object, execution: Execution) -> Envelope:
        attempt = SagaAttempt(self.checkpoint_name, execution, execution.acheckpoint)
        return await attempt.run(lambda input: self._function(AsyncSteps(attempt), input), input)


def _required(execution: Execution | None) -> Execution:
    execution = execution or current_execution()
    if execution is None:
        raise RuntimeError('a saga needs an execution: give its endpoint the stage "strict", or use run_saga')
    return execution


def _with_checkpoint(execution: Execution) -> Execution:
    if execution.previous_checkpoint is None:
        raise ValueError("the execution has no checkpoint to continue from: call run with the input")
    return execution
