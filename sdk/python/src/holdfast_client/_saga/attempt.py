"""One attempt of a saga: it replays the journal, runs what is left, and undoes after a refusal."""

import inspect
import json
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from .._core.jobs import is_pending
from .._core.runtime import log
from .._http import problems
from ..errors import NotNow, Refused, StoreError
from ..execution import STEP, Execution, Step, bound, effects_of
from ..model import Checkpoint, Disposition, Envelope, compact_json
from .journal import Entry, Journal

type Do = Callable[[Step], Awaitable[object]]
type Undo = Callable[[Step, Any], Awaitable[object]]
type Write = Callable[[Checkpoint], Awaitable[bool]]

_MAX_STEP_NAME_BYTES = 128
_TOO_LARGE = "the state of the operation is too large for a checkpoint"
_SUSPENDED = "a step cannot be completed now: retry with the same key to continue the operation"
_SECOND = (
    "a request or job runs one saga, once, because a second would share the step keys and the checkpoint of the first: "
    "run each as a job with a child key, as in client.run_saga(execution.child(name), saga, input)"
)
_NOT_UNDONE = (
    "a step was refused, and the steps in standing could not be undone: do not send the request again, "
    "and contact the operator of the service"
)


def as_async[**P, T](function: Callable[P, T]) -> Callable[P, Awaitable[T]]:
    """Wraps a blocking function for the core. The result never suspends."""

    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        result = function(*args, **kwargs)
        if inspect.iscoroutine(result):
            # Ignored, it would count as an effect that was executed or undone.
            result.close()
            raise TypeError("a blocking call got an async function: use AsyncClient and AsyncSaga")
        return result

    return call


@dataclass(frozen=True, slots=True)
class _Completed:
    name: str
    result: bytes
    undo: Undo | None


class SagaAttempt:
    """Once a step has failed, the outcome is decided: later steps raise, and the function's response is ignored."""

    def __init__(self, checkpoint_name: str, execution: Execution, write: Write) -> None:
        self._checkpoint_name = checkpoint_name
        self._execution = execution
        self._write_checkpoint = write
        self._journal = Journal(b"null")
        self._completed: list[_Completed] = []
        self._suspension: NotNow | None = None
        self._is_in_step = False
        self._is_over = False

    async def run(self, function: Callable[[Any], Awaitable[Envelope]], input: object) -> Envelope:
        """Returns the response, and sets the disposition of the execution."""
        effects = effects_of(self._execution)
        if effects.saga:
            raise RuntimeError(_SECOND)
        # A handler may stop waiting for the saga. Stored, its response would end the key with half of the steps done.
        effects.saga, self._execution.disposition = "running", "lapses"
        disposition: Disposition = "stored"
        with bound(STEP, None):
            try:
                self._journal = self._load(input)
                response = await self._conclude(await self._call(function))
            except Exception as error:
                response = problems.Refusal("saga-suspended", _SUSPENDED, self._suspend(error).retry_after).response(
                    None
                )
                # A step that still runs must not meet the next attempt.
                disposition = "lapses" if self._is_in_step else "released"
        effects.saga, self._execution.disposition = "ended", disposition
        return response

    async def step(self, name: str, do: Do, undo: Undo | None) -> Any:
        if self._suspension:
            raise self._suspension
        if self._is_in_step or self._is_over:
            error = RuntimeError("steps run one at a time, within the function of their saga: await each one")
            raise self._suspend(error) from error
        self._is_in_step = True
        try:
            return json.loads(await self._step(name, do, undo))
        except Refused:
            raise
        except BaseException as error:
            suspension = self._suspend(error)
            if suspension is error or not isinstance(error, Exception):
                raise
            raise suspension from error
        finally:
            self._is_in_step = False

    def _load(self, input: object) -> Journal:
        previous = self._execution.previous_checkpoint
        if previous is None:
            return Journal(compact_json(input))
        if previous.name != self._checkpoint_name:
            raise ValueError(f"the key has the checkpoint {previous.name!r}, not {self._checkpoint_name!r}")
        return Journal.decode(previous.data)

    async def _call(self, function: Callable[[Any], Awaitable[Envelope]]) -> object:
        try:
            return await function(json.loads(self._journal.input))
        except Refused as refusal:
            return refusal
        except Exception:
            if not self._has_reached_refusal():
                raise
        finally:
            self._is_over = True

    async def _conclude(self, ending: object) -> Envelope:
        journal = self._journal
        if self._suspension:
            raise self._suspension
        if self._is_in_step:
            raise RuntimeError("the function of a saga ended while a step was running: await each step")
        if len(self._completed) < len(journal.completed()):
            raise RuntimeError("the function of a saga ended before it passed all recorded steps")
        if isinstance(ending, Refused) and not journal.refused:
            journal.refuse(None, ending.status, ending.detail)
        if journal.refused:
            return await self._undo()
        if not isinstance(ending, Envelope):
            raise TypeError(f"the function of a saga returned {type(ending).__name__}: return an Envelope")
        return ending

    async def _step(self, name: str, do: Do, undo: Undo | None) -> bytes:
        journal, position = self._journal, len(self._completed)
        if journal.refused and self._has_reached_refusal():
            raise Refused(journal.refused.detail, journal.refused.status)
        self._check_name(name)
        if position == len(journal.steps):
            journal.steps.append(Entry(name))
            if not journal.fits():
                journal.steps.pop()
                journal.refuse(name, 500, _TOO_LARGE)
                raise Refused(_TOO_LARGE, 500)
        entry = journal.steps[position]
        if entry.name != name:
            raise RuntimeError(f"step {position + 1} is {name!r}, and the checkpoint has {entry.name!r}")
        result = entry.result
        if result is None and journal.refused and (undo is None or journal.undone):
            # The result did not fit, and no undo needs it.
            self._completed.append(_Completed(name, b"null", undo))
            raise Refused(journal.refused.detail, journal.refused.status)
        if result is None:
            result = await self._do(name, do)
            if not journal.refused:
                entry.result = result
        self._completed.append(_Completed(name, result, undo))
        return result

    async def _do(self, name: str, do: Do) -> bytes:
        await self._write()
        try:
            with self._execution.step(name) as step:
                return compact_json(await do(step))
        except Refused as refusal:
            if self._journal.refused:
                raise RuntimeError(f"the completed step {name!r} was refused when it was repeated") from refusal
            self._journal.refuse(name, refusal.status, refusal.detail)
            raise

    async def _undo(self) -> Envelope:
        journal = self._journal
        assert journal.refused is not None
        # An input that does not fit has no checkpoint, and no step to undo.
        if journal.fits():
            await self._write()
        standing = self._completed[: len(self._completed) - journal.undone]
        while standing:
            last = standing[-1]
            if last.undo:
                try:
                    with self._execution.step(f"undo:{last.name}") as step:
                        if is_pending(await last.undo(step, json.loads(last.result))):
                            raise TypeError(f"the undo of {last.name!r} returned work that has not finished")
                except Refused:
                    log.error("an undo was refused: saga=%s step=%s", self._checkpoint_name, last.name)
                    members = {"standing": [completed.name for completed in standing]}
                    return problems.Refusal("compensation-failed", _NOT_UNDONE, members=members).response(None)
            standing.pop()
            journal.undone += 1
            if last.undo:
                await self._write()
        refused = journal.refused
        members = {} if refused.step is None else {"step": refused.step}
        return problems.Refusal("saga-refused", refused.detail, members=members, status=refused.status).response(None)

    async def _write(self) -> None:
        """Also proves that the grant is current. Without that proof nothing more may run."""
        try:
            is_current = await self._write_checkpoint(Checkpoint(self._checkpoint_name, self._journal.encode()))
        except StoreError as error:
            log.warning("the checkpoint of a saga was not stored: %s", error)
            raise NotNow from error
        if not is_current or self._execution.remaining() == 0 or self._suspension:
            raise NotNow

    def _has_reached_refusal(self) -> bool:
        return self._journal.refused is not None and len(self._completed) >= len(self._journal.completed())

    def _check_name(self, name: str) -> None:
        if not 0 < len(name.encode()) <= _MAX_STEP_NAME_BYTES or re.search(r"^undo:|[\x00-\x1f\x7f-\x9f]", name):
            raise ValueError(f"{name!r} is not a step name: use 1 to 128 printable bytes, without the prefix undo:")
        if any(completed.name == name for completed in self._completed):
            raise ValueError(f"the step {name!r} has run already: add a number to its name")

    def _suspend(self, error: BaseException) -> NotNow:
        if self._suspension is None:
            if not isinstance(error, NotNow):
                log.error("a saga is suspended after an error: saga=%s", self._checkpoint_name, exc_info=error)
            self._suspension = error if isinstance(error, NotNow) else NotNow()
        return self._suspension
