"""When a request runs unprotected after its Reserve has failed, and which resends need no budget."""

import asyncio
import contextlib
import json
import os
import resource
import socket
import threading
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest
import support
from adapters import ADAPTERS, Answer, Script, Service, serve_asgi, serve_wsgi
from simulation import Simulation, in_turn, problem, reply
from support import LIMIT, Received, Response

import holdfast_client as hf
from holdfast_client import StoreError, asgi, wsgi
from holdfast_client._core.gate import Gate
from holdfast_client._core.look import Look, Looks
from holdfast_client._core.runtime import NodeError, RefusedError, Reply, Send, run_blocking
from holdfast_client._core.verdict import Finding
from holdfast_client._core.view import Node
from holdfast_client._io.connections import Network
from holdfast_client._io.tasks import TaskRuntime

pytestmark = pytest.mark.usefixtures("database")

OPEN = hf.Rules(fail="open")
NO_BUDGET = hf.RetryPolicy(budget_share=0, budget_per_second=0)
# The pause is longer than the deadline, so the call ends at once.
UNAVAILABLE: Response = 503, {}, problem("store-unavailable", retry_after_ms=60_000).body
OVERLOADED: Response = 429, {}, problem("overloaded", retry_after_ms=60_000).body
TOO_SLOW: Response = 408, {}, problem("body-timeout", retry_after_ms=1).body
IN_USE: Response = 200, {}, reply({"outcome": "in_use"}).body
NOT_FOUND: Response = 404, {}, b""
DOWN: Response = 503, {}, b"down"
PAGE: Response = 200, {}, b"<html>"
KINDS = pytest.mark.parametrize("kind", ["threads", "tasks"])


def topology(**members: object) -> Response:
    return 200, {}, reply({"partitions": 1, "nodes": [], "leaders": [None], **members}).body


def unused(*, confirmed: bool = False, healthy: bool = False) -> Response:
    return 200, {}, reply({"outcome": "unused", "confirmed": confirmed, "healthy": healthy, "released": False}).body


@contextlib.contextmanager
def proxy(store: str, faults: dict[str, Response | None]) -> Generator[str]:
    """It answers the paths in `faults` itself, and keeps the client from discovering the store."""

    def respond(received: Received) -> Response | None:
        if received.target in faults:
            return faults[received.target]
        return topology(healthy=True) if received.target == "/v1/topology" else support.forward(store, received)

    with support.server(respond) as address:
        yield address


class Shop:
    """Middleware that fails open, with a client that the test configures. Its event loop outlasts the requests."""

    def __init__(self, kind: str, nodes: str, options: Any = None, **settings: Any) -> None:
        self.runs, self.loop = 0, asyncio.new_event_loop() if kind == "tasks" else None
        self.client: Any = (hf.AsyncClient if self.loop else hf.Client)(nodes, tenant=support.new_name(), **settings)
        make: Any = asgi.IdempotencyMiddleware if self.loop else wsgi.IdempotencyMiddleware
        given: dict[str, Any] = {"rules": OPEN, "report_traffic": False, **(options or {})}
        self._app = make(self._asgi if self.loop else self._wsgi, self.client, **given)

    def post(self, *keys: str) -> list[str]:
        """Sends the requests at once, and returns how each has ended."""

        async def gather() -> list[Answer]:
            return await asyncio.gather(*(serve_asgi(self._app, "/", head, b"") for head in heads))

        def serve(head: dict[str, str]) -> Answer:
            return serve_wsgi(self._app, "/", head, b"")

        heads = [{"idempotency-key": key} for key in keys]
        if self.loop:
            answers = self.loop.run_until_complete(gather())
        else:
            with ThreadPoolExecutor(len(keys)) as threads:
                answers = list((threads.map if len(keys) > 1 else map)(serve, heads))
        return [answer.header("idempotency-status") or str(answer.status) for answer in answers]

    def connect(self) -> None:
        connected = self.client.connect()
        if self.loop:
            self.loop.run_until_complete(connected)

    def close(self) -> None:
        if self.loop:
            self.loop.run_until_complete(self.client.aclose())
            self.loop.close()
        else:
            self.client.close()

    def _wsgi(self, _: Any, start: Any) -> list[bytes]:
        self.runs += 1
        start("201 Created", [("content-length", "0")])
        return []

    async def _asgi(self, _scope: Any, _receive: Any, send: Any) -> None:
        self.runs += 1
        await send({"type": "http.response.start", "status": 201, "headers": []})
        await send({"type": "http.response.body"})


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_only_an_unused_key_runs_while_a_node_answers(adapter: str, store: str) -> None:
    faults: dict[str, Response | None] = {}
    with proxy(store, faults) as address, hf.Client(address, tenant=support.new_name()) as client:
        service = Service(adapter, address, client, rules=OPEN)
        service.post(Script(), "paid")
        client.reserve("running", hf.Request("POST", "/", [("content-type", "text/plain")], b"order"))
        faults["/v1/reserve"] = UNAVAILABLE
        assert service.post(Script(), "paid").header("idempotency-status") == "replayed"
        assert b"key-reused" in service.post(Script(), "paid", body=b"other").body
        assert service.post(Script(), "running").status == 503
        assert service.post(Script(), "new").header("idempotency-status") == "unprotected"
    assert len(service.executions) == 2


@pytest.mark.parametrize("blocked", [["/v1/peek"], ["/v1/peek", "/v1/topology"]])
@KINDS
def test_a_completed_key_does_not_run_again_behind_a_proxy_that_blocks_peek(
    kind: str, blocked: list[str], store: str
) -> None:
    faults: dict[str, Response | None] = {}
    with proxy(store, faults) as address, contextlib.closing(Shop(kind, address, retry=NO_BUDGET)) as shop:
        assert shop.post("k") == ["executed"]
        faults |= {"/v1/reserve": None, **dict.fromkeys(blocked, NOT_FOUND)}
        assert (shop.post("k"), shop.runs) == (["503"], 1)


@pytest.mark.parametrize(
    ("reserve", "health", "peek", "end"),
    [
        (None, True, unused(confirmed=True, healthy=True), "unprotected"),
        (None, True, IN_USE, "503"),
        (None, True, None, "503"),
        (None, True, UNAVAILABLE, "503"),
        # A better node is behind the same address.
        (None, True, unused(), "503"),
        (None, False, unused(), "unprotected"),
        (None, False, UNAVAILABLE, "unprotected"),
        (None, False, OVERLOADED, "503"),
        (None, False, TOO_SLOW, "503"),
        # A proxy answers in the node's place.
        (None, False, NOT_FOUND, "503"),
        (None, False, DOWN, "503"),
        (None, False, PAGE, "503"),
        (None, False, None, "503"),
        (None, True, DOWN, "503"),
        (None, None, UNAVAILABLE, "503"),
        (OVERLOADED, True, unused(confirmed=True, healthy=True), "unprotected"),
        (OVERLOADED, True, unused(healthy=True), "503"),
        (OVERLOADED, True, unused(), "503"),
        (OVERLOADED, False, unused(), "unprotected"),
    ],
)
@KINDS
def test_whose_word_counts(
    kind: str, reserve: Response | None, health: bool | None, peek: Response | None, end: str, store: str
) -> None:
    faults = {"/v1/reserve": reserve, "/v1/topology": topology(healthy=health), "/v1/peek": peek}
    with proxy(store, faults) as address, contextlib.closing(Shop(kind, address, retry=NO_BUDGET)) as shop:
        shop.connect()
        assert shop.post("k") == [end]


@pytest.mark.parametrize("answer", [UNAVAILABLE, (503, {}, b"down"), None, "dead", "frozen"])
@KINDS
def test_a_request_runs_in_an_outage_and_in_the_mock_of_one(kind: str, answer: Any) -> None:
    with support.server(lambda _: answer) as mock, socket.create_server(("127.0.0.1", 0)) as frozen:
        ports = {"dead": support.free_port(), "frozen": frozen.getsockname()[1]}
        address = f"localhost:{ports[answer]}" if answer in ("dead", "frozen") else mock
        with contextlib.closing(Shop(kind, address, retry=NO_BUDGET, attempt_timeout=0.1)) as shop:
            assert shop.post("a", "b") == ["unprotected"] * 2


@pytest.mark.parametrize(("answer", "end"), [(UNAVAILABLE, "unprotected"), (OVERLOADED, "503")])
def test_an_outage_may_be_mocked_after_real_calls(answer: Response, end: str, store: str) -> None:
    faults: dict[str, Response | None] = {}
    with proxy(store, faults) as address, contextlib.closing(Shop("threads", address, retry=NO_BUDGET)) as shop:
        shop.connect()
        faults |= {"/v1/reserve": UNAVAILABLE, "/v1/topology": answer, "/v1/peek": UNAVAILABLE}
        assert shop.post("k") == [end]


@pytest.mark.parametrize(
    ("failure", "heard_ago", "is_heard_later", "wait", "is_open"),
    [
        (NodeError, 1, True, 2, False),
        (NodeError, 1, False, 2, True),
        (NodeError, 3, False, 0, True),
        (RefusedError, 1, False, 0, True),
    ],
)
def test_silence_has_to_last_for_a_time_limit_unless_nothing_listens(
    failure: type[NodeError], heard_ago: float, is_heard_later: bool, wait: float, is_open: bool
) -> None:
    class Limited(Simulation):
        async def send(self, send: Send) -> Reply:
            if send.target != "/v1/peek":
                raise failure("unreachable", "", True)
            self.sends.append(send)
            return reply({"outcome": "in_use"})

        async def sleep(self, seconds: float) -> None:
            # Shorter ones are the pauses of the look.
            if seconds > 0.1:
                await super().sleep(seconds)
                node.heard_at = self.time if is_heard_later else node.heard_at

    simulation = Limited(in_turn())
    caller, trail = simulation.store.caller, Mock(body={"tenant": "shop", "key": "k"}, failing_since=simulation.time)
    (node,) = caller.view.nodes()
    node.heard_at = simulation.time - heard_ago
    assert run_blocking(Gate(caller, trail, is_overload=False).judge()) is is_open
    assert (sum(simulation.pauses), len(simulation.sends)) == (wait, is_heard_later)


def test_a_look_that_began_before_a_node_was_heard_does_not_open_the_gate() -> None:
    simulation = Simulation(in_turn(reply({"outcome": "in_use"})))
    caller, trail = simulation.store.caller, Mock(body={"tenant": "shop", "key": "k"}, failing_since=simulation.time)
    (node,) = caller.view.nodes()
    hung, node.heard_at = Look(simulation.time - 2), simulation.time - 1
    hung.finding, hung.is_over = Finding.SILENT, True
    find, earlier = caller.looks.find, [hung]
    caller.looks.find = lambda node: earlier.pop() if earlier else find(node)
    assert run_blocking(Gate(caller, trail, is_overload=False).judge()) is False


@KINDS
def test_a_look_finds_that_nothing_listens(kind: str) -> None:
    with contextlib.closing(Shop(kind, f"localhost:{support.free_port()}", retry=NO_BUDGET)) as shop:
        assert shop.post("k") == ["unprotected"]
        assert shop.client._store.caller.view.nodes()[0].last_look.finding is Finding.REFUSED


def test_a_look_is_renewed_for_a_call_that_began_to_fail_during_it() -> None:
    async def ask(*_: object) -> bool:
        if node.last_look is None:
            await asyncio.Event().wait()
        renewed.set()
        return True

    async def look_twice() -> None:
        looks = Looks(TaskRuntime(Network(None, 2, 512)), 0.12, ask)
        looks.start_early(node)
        looks.start_early(node)
        await asyncio.wait_for(renewed.wait(), 30)

    node, renewed = Node("http://a"), asyncio.Event()
    asyncio.run(look_twice())


def test_a_renewal_gets_past_connections_that_hang() -> None:
    async def ask(*_: object) -> bool:
        connections.append(None)
        if len(connections) <= 9:
            await asyncio.Event().wait()
        return True

    async def renew() -> Finding | None:
        runtime, node, ended = TaskRuntime(Network(None, 2, 512)), Node("http://a"), asyncio.Event()
        last = node.last_look = Look(runtime.now())
        # A finding stands for as long as its look has taken, and this one must not.
        last.finding, last.ended_at = Finding.SILENT, last.began_at
        look = Looks(runtime, 0.5, ask).find(node)
        look.waiters.add(ended.set)
        await ended.wait()
        return look.finding

    connections: list[None] = []
    assert asyncio.run(renew()) is Finding.HEALTHY


@pytest.mark.parametrize(
    ("nodes", "is_healthy", "connections", "drops_others"),
    [(1, True, 1, False), (1, False, 8, False), (2, True, 1, True), (2, False, 8, False)],
)
def test_a_look_goes_on_until_a_node_is_healthy_and_keeps_the_connections_to_a_direct_address(
    nodes: int, is_healthy: bool, connections: int, drops_others: bool
) -> None:
    class Counting(Simulation):
        async def send(self, send: Send) -> Reply:
            opened.append(send.needs_new_connection)
            return await super().send(send)

    opened, simulation = list[bool](), Counting(in_turn())
    simulation.drop_connections = dropped = Mock()
    listed = [{"node_id": node_id, "address": "a"} for node_id in range(nodes)]
    simulation.topology |= {"nodes": listed, "healthy": is_healthy}
    caller = simulation.store.caller
    run_blocking(caller.refresh())
    finding = caller.looks.find(caller.view.nodes()[0]).finding
    assert finding is (Finding.HEALTHY if is_healthy else Finding.UNHEALTHY)
    assert (sum(opened), dropped.called) == (connections, drops_others)


def test_a_full_default_executor_is_no_outage(store: str) -> None:
    with proxy(store, {}) as address, ThreadPoolExecutor(1) as executor:
        shop, is_done = Shop("tasks", address.replace("127.0.0.1", "localhost"), retry=NO_BUDGET), threading.Event()
        assert shop.loop
        shop.loop.set_default_executor(executor)
        with contextlib.closing(shop):
            assert shop.post("k") == ["executed"]
            executor.submit(is_done.wait, LIMIT)
            ends = shop.post("k")
            is_done.set()
    assert ends == ["replayed"]


@KINDS
def test_requests_share_one_look_that_gets_past_dead_ways(kind: str, store: str) -> None:
    def respond(received: Received) -> Response | None:
        if received.target == "/v1/reserve" and is_broken:
            together.wait(LIMIT)
            return None
        if received.target != "/v1/topology":
            return support.forward(store, received)
        looks.extend([1] if is_broken else [])
        return (502, {}, b"") if 0 < len(looks) <= 3 else topology(healthy=True)

    keys, is_broken, looks, together = list("abcd"), False, list[int](), threading.Barrier(4)
    with support.server(respond) as address, contextlib.closing(Shop(kind, address, retry=NO_BUDGET)) as shop:
        assert shop.post(*keys) == ["executed"] * 4
        is_broken = True
        assert shop.post(*keys) == ["replayed"] * 4
        assert len(looks) <= 5


@pytest.mark.parametrize(("kind", "lack"), [("threads", "files"), ("tasks", "files"), ("threads", "threads")])
def test_a_forked_worker_without_files_or_threads_runs_no_key_again(kind: str, lack: str, store: str) -> None:
    def work() -> list[str]:
        shop.loop = shop.loop and asyncio.new_event_loop()
        first = shop.post("k")
        if lack == "files":
            resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
        else:
            threading.Thread.start = Mock(side_effect=RuntimeError("can't start new thread"))
            shop.client._store.caller.view.nodes()[0].url = f"http://127.0.0.1:{support.free_port()}"
        return first + shop.post("k")

    # This proxy closes each connection, so every call needs a new one.
    with (
        proxy(store, {}) as address,
        contextlib.closing(Shop(kind, address, retry=NO_BUDGET)) as shop,
    ):
        assert shop.post("before") == ["executed"]
        assert in_fork(work) == ["executed", "503"]


def in_fork(work: Callable[[], list[str]]) -> list[str]:
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            os.write(writing, json.dumps(work()).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as result:
        os.waitpid(child, 0)
        return json.load(result)


@pytest.mark.parametrize("code", ["unreachable", "connection-lost", "deadline-passed"])
def test_only_calls_that_began_at_a_sound_node_return_to_it_without_budget(code: str) -> None:
    def fail(_: Send) -> Reply | StoreError:
        simulation.time += 0.001
        return NodeError(code, "", False)

    simulation = Simulation(in_turn(reply({"outcome": "mismatch"})), retry=hf.RetryPolicy(budget_per_second=0))
    simulation.reserve()
    simulation.script = fail
    while simulation.store.caller.try_resend():
        pass
    for sends in (4, 1):
        simulation.sends.clear()
        with pytest.raises(StoreError):
            simulation.reserve()
        assert len(simulation.sends) == sends


def test_a_call_needs_no_budget_although_the_resend_of_another_on_its_silent_connection_was_answered() -> None:
    def time_out(_: Send) -> StoreError:
        simulation.time += 2.9
        simulation.script = in_turn(reply({"outcome": "mismatch"}))
        return NodeError("deadline-passed", "", False)

    def outlast_another(_: Send) -> StoreError:
        simulation.script = time_out
        simulation.reserve("other")
        return NodeError("deadline-passed", "", False)

    simulation = Simulation(outlast_another, retry=hf.RetryPolicy(budget_per_second=0))
    while simulation.store.caller.try_resend():
        pass
    assert simulation.reserve() == hf.Mismatch()
