"""The state of a saga as its checkpoint has it. The format is the same in every language."""

import json
import re
from dataclasses import dataclass, field
from typing import Any

from ..model import compact_json

# Of the 8,192 bytes of a checkpoint, the rest stays free for `refused` and `undone`.
_MAX_PROGRESS_BYTES = 7168
_MAX_DETAIL_BYTES = 256


@dataclass(slots=True)
class Entry:
    """A step. `result` is JSON text; `None` while it is unknown whether the step took effect."""

    name: str
    result: bytes | None = None


@dataclass(frozen=True, slots=True)
class Refusal:
    """The decision to undo. `step` is `None` if the function refused."""

    step: str | None
    status: int
    detail: str


@dataclass(slots=True)
class Journal:
    """`input` is JSON text. `undone` counts completed steps from the last one backwards."""

    input: bytes
    steps: list[Entry] = field(default_factory=list[Entry])
    refused: Refusal | None = None
    undone: int = 0

    @classmethod
    def decode(cls, data: bytes) -> Journal:
        """Raises `ValueError` for data of another version or shape."""
        if not data:
            raise ValueError("the checkpoint was erased: check the effects, then claim and complete the key")
        try:
            fields: dict[str, Any] = json.loads(data)
            if type(fields["v"]) is not int or fields["v"] != 1:
                raise ValueError(f"the checkpoint has version {fields['v']!r}, and this client knows 1: update it")
            steps = [
                Entry(_typed(step["name"], str), compact_json(step["result"]) if "result" in step else None)
                for step in _typed(fields["steps"], list)
            ]
            journal = cls(compact_json(fields["input"]), steps, None, _typed(fields.get("undone", 0), int))
            if refused := fields.get("refused"):
                step = None if refused.get("step") is None else _typed(refused["step"], str)
                journal.refused = Refusal(step, _typed(refused["status"], int), _typed(refused["detail"], str))
        except (LookupError, TypeError, AttributeError, RecursionError) as error:
            raise ValueError("the checkpoint is not that of a saga") from error
        if any(step.result is None for step in steps[:-1]) or not 0 <= journal.undone <= len(journal.completed()):
            raise ValueError("the steps of the checkpoint contradict each other")
        return journal

    def encode(self) -> bytes:
        text = self._progress()
        if refused := self.refused:
            step = {} if refused.step is None else {"step": refused.step}
            text += b',"refused":' + compact_json({**step, "status": refused.status, "detail": refused.detail})
        return text + (b',"undone":%d}' % self.undone if self.undone else b"}")

    def fits(self) -> bool:
        return len(self._progress()) + 1 <= _MAX_PROGRESS_BYTES

    def refuse(self, step: str | None, status: int, detail: str) -> None:
        cut = detail.encode(errors="replace")[:_MAX_DETAIL_BYTES].decode(errors="ignore")
        self.refused = Refusal(step, status, re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", cut))
        if self.steps and not self.fits():
            # A later attempt repeats that step under its key, to get the result for its undo.
            self.steps[-1].result = None

    def completed(self) -> list[Entry]:
        """Returns the steps that a refusal has to undo."""
        return [step for step in self.steps if not self.refused or step.name != self.refused.step]

    def _progress(self) -> bytes:
        steps = (
            b'{"name":%s%s}' % (compact_json(step.name), b"" if step.result is None else b',"result":' + step.result)
            for step in self.steps
        )
        return b'{"v":1,"input":%s,"steps":[%s]' % (self.input, b",".join(steps))


def _typed(value: Any, kind: type) -> Any:
    if type(value) is not kind:
        raise TypeError(value)
    return value
