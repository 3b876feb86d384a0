"""The driver's HTTP server, to which handlers and saga steps report their effects. It is also the store's check."""

import asyncio
from collections import defaultdict
from typing import Protocol

from . import wire
from .processes import free_port
from .values import Object

CHECK_PATH = "/check"


class Observer(Protocol):
    """Records the effects of one case, and scripts the answers."""

    async def observe(self, report: Object) -> Object:
        """Returns the answer to the report of a handler or step."""
        ...


class Ledger:
    """Passes each report to the observer of its case, or to `default`. A report without a case has it as its key."""

    def __init__(self, default: Observer | None = None) -> None:
        self.port = free_port()
        self.observers: dict[str, Observer] = {}
        self._default = default
        self._gates: list[asyncio.Event] = []
        self._questions: defaultdict[str, asyncio.Future[Object]] = defaultdict(asyncio.Future)
        self._verdicts: defaultdict[str, asyncio.Future[Object]] = defaultdict(asyncio.Future)

    async def start(self) -> asyncio.Server:
        """Starts to listen, until the listener is closed or the event loop ends."""
        return await wire.serve(self._handle, self.port)

    def path_of(self, gate: asyncio.Event) -> str:
        """Returns a path whose GET is answered once the event is set."""
        self._gates.append(gate)
        return f"/wait/{len(self._gates) - 1}"

    async def wait(self, path: str) -> None:
        """Waits for the event of a path."""
        await self._gates[int(path.removeprefix("/wait/"))].wait()

    async def report(self, report: Object) -> Object:
        """Returns the answer to a report."""
        execution: Object = report.get("execution") or {}
        observer = self.observers.get(report.get("case") or execution.get("key", ""), self._default)
        return await observer.observe(report) if observer else {"status": 500, "headers": [], "throw": True}

    async def answer_question(self, key: str, answer: Object) -> Object:
        """Gives this answer to every question about a key. Returns the first question, once the store has asked it."""
        self._verdicts[key].set_result(answer)
        return await self._questions[key]

    async def _ask(self, question: Object) -> Object:
        if not (first := self._questions[question["key"]]).done():
            first.set_result(question)
        return await self._verdicts[question["key"]]

    async def _handle(self, request: wire.Request, writer: asyncio.StreamWriter) -> None:
        if request.target == CHECK_PATH:
            answer = await self._ask(request.json())
        else:
            answer = await (self.wait(request.target) if request.method == "GET" else self.report(request.json()))
        if not writer.is_closing():
            writer.write(wire.json_response(answer or {}).encode())
