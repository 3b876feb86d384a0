"""The execution of a protected request or job, as the application sees it."""

import contextlib
import weakref
from collections.abc import Generator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Literal

from ._core.grant import GrantState
from ._http.step_keys import StepKeys
from .keys import child_key, quote_key
from .model import Checkpoint, Disposition, FencingToken

__all__ = ["Execution", "Step", "current_execution", "current_step"]


TRACING_HEADERS = ("correlation-id", "traceparent", "tracestate")
EXECUTION: ContextVar[Execution | None] = ContextVar("holdfast_execution", default=None)
STEP: ContextVar[_StepScope | None] = ContextVar("holdfast_step", default=None)
SUBMISSION: ContextVar[Submission | None] = ContextVar("holdfast_submission", default=None)
# Unlike a `WeakSet`, a set can be copied while other threads change it.
_executions: set[weakref.ref[Execution]] = set()


def current_execution() -> Execution | None:
    """Returns the execution of the running request or job; `None` if it is executed unprotected."""
    if submission := SUBMISSION.get():
        submission.wants_execution = True
    return EXECUTION.get()


def current_step() -> Step | None:
    """Returns the running step of a saga, or that of an enclosing `Execution.step`."""
    scope = STEP.get()
    return scope.step if scope and scope.is_running() else None


def is_any_running() -> bool:
    return any((execution := reference()) and not execution.is_finished for reference in _executions.copy())


@contextlib.contextmanager
def bound[T](variable: ContextVar[T], value: T) -> Generator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


@dataclass(slots=True, eq=False)
class Submission:
    """One function that a request or job has passed to a thread pool."""

    execution: Execution | None
    wants_execution: bool = False
    """It has called `current_execution`, which returns `None` there. Without that, its `None` is explicit."""


@dataclass(frozen=True, slots=True)
class Step:
    """One call of another service. `key` is its idempotency key, the same in every attempt."""

    name: str
    key: str
    fencing: FencingToken | None
    tracing: Mapping[str, str] = field(repr=False)

    @property
    def headers(self) -> dict[str, str]:
        """The headers to send: key, fencing token, and the caller's correlation id and trace."""
        fencing = {"holdfast-fencing-token": str(self.fencing)} if self.fencing else {}
        return {"idempotency-key": quote_key(self.key), **fencing, **self.tracing}


@dataclass(slots=True)
class Effects:
    """What the helpers of this package have seen an execution do.

    Attributes:
        received: The statuses with which other services have answered it.
        calls: Whether the call with each default key is in flight or has succeeded.
        has_receipt: `transact` has returned, so the receipt can decide the key after a failure.
        is_lapse_implied: A failed `transact` has set the disposition `lapses`, and the application had set none.
        step_keys: The keys of each step that it has called, by the first one. Empty in the first attempt.
        saga: How far its saga is, if one has begun.
    """

    received: set[int] = field(default_factory=set[int])
    calls: dict[str, bool] = field(default_factory=dict[str, bool])
    has_receipt: bool = False
    is_lapse_implied: bool = False
    step_keys: dict[str, StepKeys] = field(default_factory=dict[str, StepKeys])
    saga: Literal["running", "ended"] | None = None


def effects_of(execution: Execution) -> Effects:
    return execution._effects  # pyright: ignore[reportPrivateUsage]


@dataclass(slots=True)
class _StepScope:
    """Tasks that are created in a step keep it after its block, so that their keys do not depend on timing."""

    step: Step
    execution: Execution | None
    parent: str | None
    """The key of which that of the step is a child."""
    is_in_block: bool = True
    calls: dict[str, bool] = field(default_factory=dict[str, bool])
    """As in `Effects`, for the calls of this block."""

    def is_running(self) -> bool:
        return self.is_in_block or (self.execution is not None and not self.execution.is_finished)


def parent_key(execution: Execution) -> str:
    """Returns the key from which a step that begins now derives its own."""
    outer = STEP.get()
    return outer.step.key if outer else execution.key


@contextlib.contextmanager
def in_step(step: Step, execution: Execution | None) -> Generator[None]:
    scope = _StepScope(step, execution, execution and parent_key(execution))
    try:
        with bound(STEP, scope):
            yield
    finally:
        scope.is_in_block = False


class GrantFacts:
    """What `Grant`, `AsyncGrant` and `Execution` state about a grant.

    Attributes:
        token: Names the grant in every call to the store.
        fencing: For the target of the effect, which refuses a token below one that it has seen for the key.
        attempt: The number of this attempt, from 1.
        possible_duplicate: An earlier attempt may have been executed: look for its effect first.
        holds: If this attempt ends without an outcome, the key is held: no retry runs until it is resolved.
        previous_checkpoint: The last checkpoint of earlier attempts.
        lease: The whole lease, in seconds.
    """

    def __init__(self, state: GrantState) -> None:
        self._state = state
        self.tenant = state.tenant
        self.key = state.key
        self.token = state.granted.token
        self.fencing = state.granted.fencing
        self.attempt = state.granted.attempt
        self.possible_duplicate = state.granted.possible_duplicate
        self.holds = state.granted.holds
        self.previous_checkpoint = state.granted.checkpoint
        self.lease = state.granted.lease

    def remaining(self) -> float:
        """Returns the seconds until the grant has to be started; once started, finished or extended."""
        return self._state.remaining()

    def child(self, step: str) -> str:
        """Returns the key for the call of another service in one step."""
        return child_key(self.key, step)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} attempt={self.attempt} fencing={self.fencing}>"


class Execution(GrantFacts):
    """A started grant whose lease is extended, and whose outcome is recorded, for the application.

    Attributes:
        disposition: Set it if the application knows more than the status of its response shows: `stored`, `released`
            (nothing was executed) or `lapses` (the outcome is unknown).
        grace: With `lapses`: for how many seconds work that was requested elsewhere may continue. No retry runs before.
    """

    def __init__(self, state: GrantState, tracing: Mapping[str, str]) -> None:
        super().__init__(state)
        self._tracing = tracing
        self._effects = Effects()
        self._bridge = state.runtime.bridge()
        self.disposition: Disposition | None = None
        self.grace = 0.0
        _executions.add(weakref.ref(self, _executions.discard))

    @property
    def is_finished(self) -> bool:
        """The execution has ended, with any outcome. What still runs, such as a background task, is outside of it."""
        return self._state.is_finished

    def checkpoint(self, checkpoint: Checkpoint) -> bool:
        """Stores a checkpoint for the next attempt. False: the grant is stale, so stop. Raises `StoreError`."""
        return self._bridge.call_from_thread(lambda: self._state.checkpoint(checkpoint))

    async def acheckpoint(self, checkpoint: Checkpoint) -> bool:
        """`checkpoint` for `async def`."""
        return await self._bridge.call_from_task(lambda: self._state.checkpoint(checkpoint))

    def propagate(self, step: str) -> dict[str, str]:
        """Returns the headers for the call of another service in one step."""
        return self._step(step).headers

    @contextlib.contextmanager
    def step(self, name: str) -> Generator[Step]:
        """Names the call in the `with` block: the httpx transport and the requests adapter send the step's headers.

        Inside another step, the key is a child of that step's key.
        """
        step = self._step(name)
        with in_step(step, self):
            yield step

    def _step(self, name: str) -> Step:
        return Step(name, child_key(parent_key(self), name), self.fencing, self._tracing)
