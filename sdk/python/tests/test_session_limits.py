"""A session serves what single requests served: slow links, a proxy that changes the token, and short deadlines."""

import asyncio
import math
from typing import Any, cast

import pytest
from scripted_node import ScriptedNode, until
from support import LIMIT, new_name
from test_sessions import client_of, failures, lookups, open_session, with_node

from holdfast_client import AsyncClient, Request, RetryPolicy
from holdfast_client._core.runtime import Reply

MEDIUM, LARGE = (Request("POST", "/", body=bytes(size)) for size in (45_000, 100_000))
UNAUTHENTICATED = {"code": "unauthenticated", "detail": "", "definite": True, "retryable": False}


@with_node
async def test_large_calls_wait_for_no_answer_and_small_ones_pass_them(node: ScriptedNode) -> None:
    async with client_of(node) as client:
        await open_session(node, client)
        node.holds, large = True, asyncio.gather(*(client.reserve(new_name(), LARGE) for _ in range(8)))
        await until(lambda: len(node.held) == 8)
        node.answer_all()
        await large
        node.taken.clear()
        await asyncio.gather(client.reserve("large", LARGE), client.reserve("small", Request("POST", "/")))
        assert [call.line["body"]["key"] for call in node.taken] == ["small", "large"]


@with_node
async def test_a_call_in_a_silent_session_needs_no_budget_although_its_node_answers_elsewhere(
    node: ScriptedNode,
) -> None:
    async with AsyncClient(node.address, attempt_timeout=0.4, retry=RetryPolicy(budget_per_second=0)) as client:
        await open_session(node, client)
        caller = cast(Any, client)._store.caller
        while caller.try_resend():
            pass
        node.holds, call = True, asyncio.ensure_future(client.lookup("k"))
        await until(lambda: node.held)
        node.holds = False
        while not call.done():
            caller.view.nodes()[0].record_reply(Reply(200, {}, b""), math.inf, caller.runtime.now())
            await asyncio.wait([call], timeout=0.01)
        assert await call is None


@with_node
async def test_calls_that_expire_before_the_socket_takes_them_are_never_sent(node: ScriptedNode) -> None:
    node.limits = {"max_in_flight": 1024, "max_new_calls": 896}
    async with client_of(node, 1) as client:
        await open_session(node, client)
        node.holds, answered = True, lookups(client, 1)
        await until(lambda: node.held)
        link = cast(asyncio.Transport, node.sessions[0].transport)
        link.pause_reading()
        calls = asyncio.gather(*(client.reserve(new_name(), MEDIUM) for _ in range(400)), return_exceptions=True)
        # An answer after the calls have begun keeps the session from counting as silent.
        asyncio.get_running_loop().call_later(0.01, node.answer_all)
        ends: list[Any] = await calls
        await answered
        link.resume_reading()
        await client.lookup("last")
    assert failures(ends) == {("deadline-passed", True), ("deadline-passed", False)}
    assert sum(call.method == "reserve" for call in node.taken) == sum(not end.definite for end in ends)


@pytest.mark.parametrize("is_mended", [True, False])
@with_node
async def test_a_call_that_is_unauthenticated_in_a_session_is_resent_once_outside_it(
    node: ScriptedNode, is_mended: bool
) -> None:
    async with client_of(node) as client:
        await open_session(node, client)
        node.holds, calls = True, lookups(client, 10)
        await until(lambda: len(node.held) == 10)
        while not asyncio.ensure_future(calls).done():
            for call in [node.held.pop() for _ in list(node.held)]:
                is_refused = call.writer is node.sessions[0] or not is_mended
                call.answer(401, UNAUTHENTICATED) if is_refused else call.answer()
            await asyncio.sleep(0.002)
        ends = await calls
        assert ends == [None] * 10 if is_mended else failures(ends) == {("unauthenticated", True)}
        assert len(node.taken) == 3 + 20
        await until(node.sessions[0].is_closing)


@pytest.mark.parametrize("max_connections", [None, 100])
@with_node
async def test_calls_with_a_short_deadline_do_not_wait_for_a_session(
    node: ScriptedNode, max_connections: int | None
) -> None:
    node.holds = True
    node.may_open.clear()
    async with client_of(node, deadline=LIMIT, max_connections=max_connections) as client:
        calls = lookups(client, 20)
        await until(lambda: len(node.held) == 20 and node.upgrades)
        node.may_open.set()
        await until(lambda: node.sessions)
        node.answer_all()
        assert await calls == [None] * 20
        await client.lookup("k")
        assert node.taken[-1].line
