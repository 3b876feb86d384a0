"""When `AsyncClient` opens a session, how it obeys the node's limits, and when it gives a session up."""

import asyncio
import functools
import inspect
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest
from scripted_node import ScriptedNode, scripted_node, until, write_line
from support import LIMIT, REQUEST, granted, new_name

from holdfast_client import AccessToken, AsyncClient, Envelope, Request, RetryPolicy, StoreError
from holdfast_client._core.places import Bulkhead, Place, Places, Room
from holdfast_client._core.view import Node
from holdfast_client._io import clock
from holdfast_client._io.http1 import ProtocolError
from holdfast_client._io.session import LineSplitter

ONCE = RetryPolicy(attempts=1)
REFUSED = "client-overloaded", True, 0.01
OVERLOADED = {"code": "overloaded", "detail": "busy", "definite": True, "retryable": True, "retry_after_ms": 200}


def with_node(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Runs a test on a new event loop, and passes it a scripted node before its fixtures."""

    async def run(fixtures: dict[str, Any]) -> None:
        async with scripted_node() as node:
            await test(node, **fixtures)

    blocking: Any = functools.wraps(test)(lambda **fixtures: asyncio.run(run(fixtures)))  # pyright: ignore
    blocking.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return blocking


def client_of(node: ScriptedNode, timeout: float = LIMIT, deadline: float = 2 * LIMIT, **settings: Any) -> AsyncClient:
    return AsyncClient(node.address, retry=ONCE, attempt_timeout=timeout, deadline=deadline, **settings)


def lookups(client: AsyncClient, count: int) -> Awaitable[list[Any]]:
    return asyncio.gather(*(client.lookup(new_name()) for _ in range(count)), return_exceptions=True)


async def open_session(node: ScriptedNode, client: AsyncClient) -> None:
    node.holds, calls = True, lookups(client, 3)
    await until(lambda: len(node.held) == 3)
    node.answer_all()
    assert await calls == [None] * 3


def failures(ends: Sequence[Any]) -> set[tuple[str, bool]]:
    return {(end.code, end.definite) for end in ends}


@pytest.fixture
def skip_time(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Moves the client's clock on at once, as a process sees it that was frozen or blocked."""

    def skip(seconds: float) -> None:
        before = clock.now
        monkeypatch.setattr(clock, "now", lambda: before() + seconds)

    return skip


@with_node
async def test_the_opening_of_a_session_does_not_make_a_reserve_too_late(
    node: ScriptedNode, skip_time: Callable[[float], None]
) -> None:
    node.holds, node.upgrade = True, "ignore"
    async with client_of(node, deadline=LIMIT + 1) as client:
        reserves = asyncio.gather(*(client.reserve(new_name(), REQUEST) for _ in range(9)), return_exceptions=True)
        await until(lambda: len(node.held) == 2 and node.upgrades)
        skip_time(0.6 * LIMIT)
        node.answer_all()
        assert not [end for end in await reserves if isinstance(end, Exception)]


@pytest.mark.parametrize("turns", range(8))
@with_node
async def test_nor_does_an_answer_that_comes_some_turns_of_the_loop_after_the_opening(
    node: ScriptedNode, skip_time: Callable[[float], None], turns: int
) -> None:
    node.holds = True
    node.may_open.clear()
    async with client_of(node, deadline=LIMIT + 1) as client:
        reserves = asyncio.gather(*(client.reserve(new_name(), REQUEST) for _ in range(9)), return_exceptions=True)
        await until(lambda: len(node.held) == 2 and node.upgrades)
        skip_time(0.6 * LIMIT)
        node.may_open.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        node.answer_all()
        assert not [end for end in await reserves if isinstance(end, Exception)]


@with_node
async def test_few_calls_open_no_session_and_a_burst_opens_one(node: ScriptedNode) -> None:
    async with client_of(node) as client:
        for _ in range(3):
            assert await lookups(client, 2) == [None] * 2
        assert not node.upgrades
        assert await lookups(client, 1000) == [None] * 1000
        await client.lookup("k")
    assert (len(node.upgrades), node.taken[-1].line["body"]) == (1, {"tenant": "default", "key": "k"})
    assert len(node.connections) <= 4
    await until(node.sessions[0].is_closing)


@pytest.mark.parametrize("upgrade", ["refuse", "close", "ignore"])
@with_node
async def test_without_a_session_calls_use_all_connections_for_a_minute(
    node: ScriptedNode, upgrade: str, skip_time: Callable[[float], None]
) -> None:
    async with client_of(node, 1 if upgrade == "ignore" else LIMIT) as client:
        node.upgrade = upgrade
        assert await lookups(client, 20) == [None] * 20
        await until(lambda: any(connection.is_closing() for connection in node.connections))
        node.holds, calls = True, lookups(client, 20)
        await until(lambda: len(node.held) >= 20)
        await client.connect()
        assert (len(node.held), len(node.upgrades)) == (20, 1)
        node.answer_all()
        assert await calls == [None] * 20
        node.upgrade = "accept"
        skip_time(60)
        await open_session(node, client)
    assert len(node.sessions) == 1


@with_node
async def test_new_calls_obey_a_lowered_limit_in_their_order_and_a_completion_passes_them(node: ScriptedNode) -> None:
    async with client_of(node) as client:
        await open_session(node, client)
        write_line(node.sessions[0], max_new_calls=2)
        grant: Any = granted(await client.reserve("paid", REQUEST))
        node.holds, calls = True, [asyncio.create_task(client.lookup(str(number))) for number in range(5)]
        completion = asyncio.create_task(grant.complete(Envelope(204)))
        await until(lambda: len(node.held) >= 3)
        assert [call.line["body"]["key"] for call in node.held] == ["0", "1", "paid"]

        # The node still works on a call whose caller has left.
        calls[0].cancel()
        await asyncio.wait([calls.pop(0)])
        extension = asyncio.create_task(grant.extend())
        await until(lambda: len(node.held) >= 4)
        assert [call.method for call in node.held[3:]] == ["extend"]
        node.held.pop().answer(200, {"outcome": "stale_token"})
        node.held.pop(0).answer()
        await until(lambda: len(node.held) == 3)
        write_line(node.sessions[0], max_new_calls=56)
        await until(lambda: len(node.held) == 5)
        assert [call.line["body"]["key"] for call in node.held] == ["1", "paid", "2", "3", "4"]
        node.answer_all()
        await asyncio.gather(completion, extension, *calls)


@pytest.mark.parametrize("end", [b"", b"<html>\n"])
@with_node
async def test_the_end_of_a_session_fails_only_its_written_calls(node: ScriptedNode, end: bytes) -> None:
    async with client_of(node) as client:
        node.limits["max_new_calls"] = 2
        await open_session(node, client)
        node.holds, written, waiting = True, lookups(client, 2), lookups(client, 10)
        await until(lambda: len(node.held) == 2)
        node.holds = False
        node.sessions[0].write(end) if end else node.sessions[0].close()
        assert failures(await written) == {("connection-lost", False)}
        assert await waiting == [None] * 10


@with_node
async def test_a_silent_session_is_replaced_and_one_that_answers_others_is_kept(node: ScriptedNode) -> None:
    async with client_of(node, 1) as client:
        await open_session(node, client)
        node.holds, hung = True, lookups(client, 1)
        await until(lambda: node.held)
        node.holds = False
        await client.lookup("k")
        assert failures(await hung) == {("deadline-passed", False)}
        node.held, node.holds = [], True
        assert failures(await lookups(client, 1)) == {("deadline-passed", False)}
        assert node.held.pop().line
        await until(node.sessions[0].is_closing)
        await open_session(node, client)
    assert len(node.sessions) == 2


@with_node
async def test_the_nodes_own_failure_at_the_time_limit_is_a_timeout(node: ScriptedNode) -> None:
    async with client_of(node, 1) as client:
        await open_session(node, client)
        node.holds, hung = True, lookups(client, 1)
        await until(lambda: node.held)
        node.held.pop().answer(503, {**OVERLOADED, "code": "outcome-indefinite", "definite": False})
        # The answer is read when the time limit has passed, and before the client's timer.
        time.sleep(1)  # noqa: ASYNC251 - the application blocks its loop
        assert failures(await hung) == {("deadline-passed", False)}
        await until(node.sessions[0].is_closing)


@with_node
async def test_a_session_that_its_node_is_closing_gets_no_further_call_and_loses_none(node: ScriptedNode) -> None:
    async with client_of(node) as client:
        await open_session(node, client)
        node.holds, first, second = True, lookups(client, 1), lookups(client, 1)
        await until(lambda: len(node.held) == 2)
        write_line(node.sessions[0], closing=True)
        node.holds = False
        node.held.pop(0).answer()
        assert await first == await lookups(client, 1) == [None]
        assert not node.taken[-1].line
        node.answer_all()
        assert await second == [None]
        await until(node.sessions[0].is_closing)


@with_node
async def test_calls_beyond_a_passed_max_connections_are_refused_in_a_session(node: ScriptedNode) -> None:
    async with client_of(node, max_connections=8) as client:
        await open_session(node, client)
        grant: Any = granted(await client.reserve("paid", REQUEST))
        node.holds, calls = True, lookups(client, 20)
        await until(lambda: node.held)
        # Calls that start together are written together.
        assert len(node.held) == 8
        completion = asyncio.create_task(grant.complete(Envelope(204)))
        await until(lambda: len(node.held) == 9)
        node.answer_all()
        ends, _ = await calls, await completion
    assert ends[:8] == [None] * 8
    assert [end and (end.code, end.definite, end.retry_after) for end in ends[8:]] == [REFUSED] * 12


@with_node
async def test_a_burst_within_a_passed_max_connections_is_sent_at_once(node: ScriptedNode) -> None:
    node.holds = True
    async with client_of(node, max_connections=100) as client:
        calls = lookups(client, 50)
        await until(lambda: len(node.held) == 50)
        node.answer_all()
        assert await calls == [None] * 50


def test_a_burst_that_fits_into_max_connections_only_at_each_node_is_not_sent_at_once() -> None:
    bulkhead, node = Bulkhead(100), Node("http://node")
    calls = {Places(2, bulkhead=bulkhead): [Place(node, False) for _ in range(50)] for _ in range(3)}
    for places, waiting in calls.items():
        for place in waiting:
            places.enter(place)
    for places in calls:
        places.use_session(Room(1024, 896))
    assert 6 < sum(place.room is not None for waiting in calls.values() for place in waiting) <= 100


@with_node
async def test_a_passed_max_connections_does_not_make_a_reserve_too_late(
    node: ScriptedNode, skip_time: Callable[[float], None]
) -> None:
    node.limits = {"max_in_flight": 1024, "max_new_calls": 896}
    async with client_of(node, deadline=LIMIT, max_connections=100) as client:
        await open_session(node, client)
        node.holds = True
        reserves = asyncio.gather(*(client.reserve(new_name(), REQUEST) for _ in range(150)), return_exceptions=True)
        await until(lambda: node.held)
        skip_time(0.6 * LIMIT)
        node.answer_all()
        assert not [end for end in await reserves if isinstance(end, Exception)]


@with_node
async def test_a_first_burst_above_a_passed_max_connections_waits_and_is_served(node: ScriptedNode) -> None:
    node.limits = {"max_in_flight": 1024, "max_new_calls": 896}
    async with client_of(node, max_connections=100) as client:
        await open_session(node, client)
        assert await lookups(client, 180) == [None] * 180


@with_node
async def test_a_client_that_is_used_after_it_was_closed_has_all_its_connections(node: ScriptedNode) -> None:
    async with client_of(node) as client:
        await client.lookup("k")
    node.holds, calls = True, lookups(client, 8)
    await until(lambda: len(node.held) == 8)
    node.answer_all()
    assert await calls == [None] * 8


@pytest.mark.parametrize("is_call_left", [False, True])
@with_node
async def test_a_session_that_may_be_forgotten_gets_no_call(
    node: ScriptedNode, is_call_left: bool, skip_time: Callable[[float], None]
) -> None:
    async with client_of(node, 20) as client:
        await open_session(node, client)
        if is_call_left:
            node.holds, call = True, asyncio.create_task(client.lookup("k"))
            await until(lambda: node.held)
            node.holds = not call.cancel()
            await asyncio.wait([call])
        skip_time(20 if is_call_left else 30)
        await client.lookup("k")
        assert not node.taken[-1].line
        await until(node.sessions[0].is_closing)


@with_node
async def test_a_new_token_gets_a_new_session_and_the_old_one_finishes_its_calls(node: ScriptedNode) -> None:
    token = AccessToken("hfat_" + "A" * 43)
    async with client_of(node, token=token) as client:
        await open_session(node, client)
        node.holds, old = True, lookups(client, 1)
        await until(lambda: node.held)
        held = node.held.pop()
        token.replace("hfat_" + "B" * 43)
        await open_session(node, client)
        assert [b"Bearer hfat_B" in head for head in node.upgrades] == [False, True]
        held.answer()
        assert await old == [None]
        await until(node.sessions[0].is_closing)


@pytest.mark.parametrize("has_session", [False, True])
@pytest.mark.parametrize("iterations", [1, 4])
@with_node
async def test_a_blocked_loop_uses_up_no_time_limit(
    node: ScriptedNode, has_session: bool, iterations: int, skip_time: Callable[[float], None]
) -> None:
    async with client_of(node, 5) as client:
        if has_session:
            await open_session(node, client)
        node.holds, calls = True, lookups(client, 100)
        for _ in range(iterations):
            await asyncio.sleep(0)
        skip_time(20)
        # The loop runs timers in their order, and that of the client is due twice before this one.
        await asyncio.sleep(0.21)
        node.answer_all()
        assert await calls == [None] * 100
    assert {call.line["timeout_ms"] for call in node.taken if call.line} == {5000}


@with_node
async def test_an_answer_that_has_arrived_is_read_before_the_deadline_is_checked(node: ScriptedNode) -> None:
    async with client_of(node, deadline=0.5) as client:
        await open_session(node, client)
        node.holds, calls = True, lookups(client, 3)
        await until(lambda: len(node.held) == 3)
        # The client's timer becomes due behind this callback, in the same iteration of the loop.
        asyncio.get_running_loop().call_later(0, lambda: (node.answer_all(), time.sleep(0.5)))
        time.sleep(0.11)  # noqa: ASYNC251 - the application blocks its loop
        assert await calls == [None] * 3


@pytest.mark.parametrize("seconds", [10, 200])
@with_node
async def test_lease_and_certainty_depend_on_when_a_call_is_written(
    node: ScriptedNode, seconds: int, skip_time: Callable[[float], None]
) -> None:
    async with client_of(node, deadline=65) as client:
        await open_session(node, client)
        reserve = asyncio.create_task(client.reserve("k", REQUEST))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        skip_time(seconds)
        if seconds < 65:
            assert granted(await reserve).remaining() > 50
            assert node.taken[-1].line["timeout_ms"] <= 55_000
        else:
            assert failures(await asyncio.gather(reserve, return_exceptions=True)) == {("deadline-passed", True)}
            assert len(node.taken) == 3


@with_node
async def test_a_problem_in_a_session_is_the_error_of_a_single_request(node: ScriptedNode) -> None:
    async with client_of(node) as client:
        node.holds, calls = True, lookups(client, 3)
        await until(lambda: len(node.held) == 3)
        for call in node.held:
            call.answer(429, OVERLOADED)
        assert {(type(end), end.args) for end in await calls} == {(StoreError, ("overloaded", "busy", True, 0.2))}


@with_node
async def test_a_call_that_would_end_the_session_is_a_single_request(node: ScriptedNode) -> None:
    async with client_of(node) as client:
        await open_session(node, client)
        not_a_number: Any = float("nan")
        await client.reserve("k", Request("POST", "/", body=bytes(1536 * 1024)))
        await client.reserve("k", REQUEST, endpoint=not_a_number)
        await client.reserve("k", REQUEST)
        assert [bool(call.line) for call in node.taken[3:]] == [False, False, True]


def test_invalid_calls_fail_as_single_requests_do(store: str) -> None:
    async def errors(client: AsyncClient) -> list[tuple[str, bool]]:
        calls = [
            client.reserve("k", REQUEST, endpoint="\ud800"),
            client.reserve("k", REQUEST, lease=-1),
            client.lookup("k", tenant=""),
            *map(client.lookup, ("", "\n", "k" * 300, "k" * 2000)),
        ]
        ends: list[Any] = [(await asyncio.gather(call, return_exceptions=True))[0] for call in calls]
        return [(end.code, end.definite) for end in ends]

    async def compare() -> None:
        async with AsyncClient(store, retry=ONCE, attempt_timeout=LIMIT) as client:
            alone = await errors(client)
            assert await lookups(client, 200) == [None] * 200
            assert await errors(client) == alone

    asyncio.run(compare())


def test_each_event_loop_has_a_session_of_its_own(store: str) -> None:
    async def burst() -> list[Any]:
        return await lookups(client, 100)

    client = AsyncClient(store, retry=ONCE, attempt_timeout=LIMIT)
    assert [asyncio.run(burst()) for _ in range(3)] == [[None] * 100] * 3


def test_lines_do_not_depend_on_how_their_bytes_arrive() -> None:
    for seed in range(300):
        rng, splitter = random.Random(seed), LineSplitter()
        pieces = [bytes(rng.choices(b"ab\r\n\xff", k=rng.randrange(9))) for _ in range(rng.randrange(20))]
        assert [line for piece in pieces for line in splitter.feed(piece)] == b"".join(pieces).split(b"\n")[:-1], seed


def test_a_line_has_the_size_limit_of_a_response() -> None:
    splitter, piece = LineSplitter(), bytes(1024 * 1024)
    assert not any(splitter.feed(piece) for _ in range(64))
    with pytest.raises(ProtocolError, match="has over"):
        splitter.feed(b"x")
