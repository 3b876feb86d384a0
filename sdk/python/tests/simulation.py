"""A runtime with scripted nodes and a clock that only the test moves."""

import base64
import json
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from support import REQUEST

from holdfast_client import Checkpoint, Execution, RetryPolicy, StoreError
from holdfast_client._core.caller import Caller, Settings
from holdfast_client._core.grant import GrantState
from holdfast_client._core.runtime import Cancel, Reply, Send, Work, run_blocking
from holdfast_client._core.store import Reservation, Store
from holdfast_client._io.connections import Network
from holdfast_client._io.threads import ThreadRuntime

Script = Callable[[Send], Reply | StoreError]


def reply(fields: dict[str, Any], status: int = 200, **headers: str) -> Reply:
    return Reply(status, {f"holdfast-{name}": value for name, value in headers.items()}, json.dumps(fields).encode())


def problem(code: str, *, definite: bool = True, retry_after_ms: int | None = None, **headers: str) -> Reply:
    delay = {} if retry_after_ms is None else {"retry_after_ms": retry_after_ms}
    return reply(
        {"code": code, "detail": code, "definite": definite, "retryable": bool(delay), **delay}, 503, **headers
    )


def grant(**changes: Any) -> dict[str, Any]:
    times = {"start_within_ms": 2000, "finish_within_ms": 30_000, "lease_ms": 30_000}
    facts = {"token": "t", "fencing": {"epoch": 1, "sequence": 7}, "attempt": 1}
    return {"outcome": "granted", "possible_duplicate": False, "repeated": False, **times, **facts, **changes}


class Simulation(ThreadRuntime):
    """Background work runs at once, timers when `advance` passes them. `sends` omits requests for the topology."""

    def __init__(
        self,
        script: Script,
        nodes: Sequence[str] = "a",
        elsewhere: Sequence[str] = "",
        retry: RetryPolicy | None = None,
    ) -> None:
        super().__init__(Network(None, 2, 512))
        self.script = script
        self.time = 1000.0
        self.sends: list[Send] = []
        self.pauses: list[float] = []
        self.topology: dict[str, Any] = {"partitions": 1, "nodes": [], "leaders": [None]}
        self._timers: dict[object, tuple[float, Work]] = {}
        near, far = [f"http://{node}" for node in nodes], [f"http://{node}" for node in elsewhere]
        self.store = Store(Caller(self, Settings("http", near, far, None, 15, 3, retry or RetryPolicy(), "")))

    def reserve(self, key: str = "k", wait: float = 0.0) -> object:
        return run_blocking(self.store.reserve(Reservation("shop", key, REQUEST, wait=wait))).outcome

    def started(self, key: str = "k") -> GrantState:
        state = self.reserve(key)
        assert isinstance(state, GrantState)
        state.start()
        return state

    def sent(self, member: str) -> list[Any]:
        return [json.loads(send.body or b"{}").get(member) for send in self.sends]

    def nodes(self) -> str:
        return "".join(send.node.removeprefix("http://") for send in self.sends)

    def advance(self, seconds: float) -> None:
        end = self.time + seconds
        while due := [(at, id(name), name) for name, (at, _) in self._timers.items() if at <= end]:
            at, _, name = min(due)
            self.time = max(self.time, at)
            run_blocking(self._timers.pop(name)[1]())
        self.time = max(self.time, end)

    def now(self) -> float:
        return self.time

    async def send(self, send: Send) -> Reply:
        if send.target == "/v1/topology":
            return reply(self.topology)
        self.sends.append(send)
        if isinstance(result := self.script(send), StoreError):
            raise result
        return result

    async def sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.advance(seconds)

    def spawn(self, work: Callable[[], Coroutine[Any, Any, object]], *, is_upkeep: bool = False) -> bool:
        run_blocking(work())
        return True

    def later(self, delay: float, work: Work) -> Cancel:
        name = object()
        self._timers[name] = self.time + delay, work
        return lambda: self._timers.pop(name, None)


def in_turn(*results: Reply | StoreError) -> Script:
    """The last result is repeated."""
    left = list(results)
    return lambda _: left.pop(0) if len(left) > 1 else left[0]


def execution_of(key: str, previous: Checkpoint | None, write: Callable[[Checkpoint], bool]) -> Execution:
    def script(send: Send) -> Reply:
        if send.target == "/v1/reserve":
            stored = previous and {"name": previous.name, "data_base64": base64.b64encode(previous.data).decode()}
            return reply(grant(checkpoint=stored))
        fields = json.loads(send.body or b"")["checkpoint"]
        is_current = write(Checkpoint(fields["name"], base64.b64decode(fields["data_base64"])))
        return reply({"outcome": "checkpointed" if is_current else "stale_token"})

    return Execution(Simulation(script).started(key), {})
