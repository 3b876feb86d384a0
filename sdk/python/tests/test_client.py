"""Both clients against a real store."""

import asyncio
import json
import os
import threading
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import support
from support import LIMIT, REQUEST, Received, Response, eventually, granted, state_of

import holdfast_client as hf
from holdfast_client import AsyncClient, Client, Envelope, Execution, StoreError

MakeClient = Callable[..., Client]
PAID = Envelope(201, bytes(range(256)), (("link", "<a>"), ("link", "<caf\xe9>")))
ONCE = hf.RetryPolicy(attempts=1)


def test_a_key_from_its_grant_to_its_replay(either: Client) -> None:
    either.connect()
    grant = granted(either.reserve("k", REQUEST))
    grant.start()
    assert (grant.attempt, grant.possible_duplicate, grant.token in repr(grant)) == (1, False, False)
    assert isinstance(either.reserve("k", REQUEST), hf.InProgress)
    assert either.reserve("k", hf.Request.json({"cents": 1})) == hf.Mismatch()
    assert grant.extend(100)
    assert 30 < grant.remaining() <= 100
    assert [grant.complete(PAID).recorded, grant.complete(PAID).recorded] == ["answer", "repeated"]
    replay = either.reserve("k", REQUEST)
    assert isinstance(replay, hf.Replay)
    assert (replay.envelope, replay.fencing) == (PAID, grant.fencing)
    assert not grant.release()


@pytest.mark.parametrize("key", ["..", ".", "a/b?c#d%2F", '"\\'])
def test_lookup_of_keys_that_a_url_would_change(either: Client, key: str) -> None:
    assert either.lookup(key) is None
    granted(either.reserve(key, hf.Digest(b"\x01\x02"))).complete(PAID)
    record = either.lookup(key)
    assert record is not None
    assert (record.key, record.fingerprint, record.envelope) == (key, b"\x01\x02", PAID)


def test_a_lapsed_key_is_claimed_with_its_checkpoint(either: Client) -> None:
    first = granted(either.reserve("k", REQUEST, endpoint="pay"))
    first.start()
    assert first.checkpoint(hf.Checkpoint("charged", b"\xff"))
    assert either.claim("k", "ada") == hf.NotClaimable("held")
    first.extend(0.05)
    eventually(lambda: [key.checkpoint_name for key in either.list_keys(state="unfinished")] == ["charged"])
    claimed = granted(either.claim("k", "ada", lease=30))
    assert (claimed.previous_checkpoint, claimed.endpoint) == (hf.Checkpoint("charged", b"\xff"), "pay")
    assert claimed.fencing > first.fencing
    assert not first.checkpoint(hf.Checkpoint("late"))


def test_only_the_last_claim_resolves_a_key(either: Client) -> None:
    first = granted(either.reserve("k", REQUEST))
    first.start()
    first.extend(0.05)
    eventually(lambda: list(either.list_keys(state="unfinished")))
    earlier = granted(either.claim("k", "ada"))
    assert earlier.release()
    last = granted(either.claim("k", "bob"))
    assert not either.resolve_not_executed(earlier, "ada", "no charge")
    assert last.release()
    assert not either.resolve_not_executed(earlier, "ada", "no charge")
    assert [key.key for key in either.list_keys(state="unfinished")] == ["k"]
    assert either.resolve_not_executed(last, "bob", "no charge")
    assert not granted(either.reserve("k", REQUEST)).possible_duplicate


def test_the_old_filter_for_keys_in_progress_is_refused(either: Client) -> None:
    granted(either.reserve("k", REQUEST))
    assert [key.key for key in either.list_keys_in_progress()] == ["k"]
    with pytest.raises(ValueError, match=r"in_progress.*outcome_unknown"):
        list(either.list_keys(state="held"))


def test_list_watch_and_contract(either: Client) -> None:
    position, seen = either.watch().position, set[str]()
    keys = {f"k{number}" for number in range(7)}
    for key in keys:
        either.run(key, REQUEST, lambda _: PAID, endpoint="POST /a b&c")
    assert {key.key for key in either.list_keys(endpoint="POST /a b&c", page_size=2)} == keys
    assert list(either.list_keys_in_progress()) == []
    while seen != keys:
        changes = either.watch(position)
        position = changes.position
        seen |= {event.key for event in changes.events if event.state == "completed"}
    assert either.watch(position, wait=0.01).events == []
    contract = either.contract("POST /a b&c")
    assert (contract.policy, contract.severity, contract.lease, contract.statuses) == (None, "high", 30, None)


def test_tagged_keys_and_their_children_are_valid(client: Client) -> None:
    key, outcome = client.begin("local", REQUEST)
    assert granted(outcome).key == key
    assert granted(client.reserve(hf.child_key(key, "charge"), REQUEST)).attempt == 1
    assert isinstance(client.begin("unknown-home", REQUEST)[1], StoreError)


def test_a_with_block_releases_only_an_unstarted_grant(client: Client) -> None:
    with (
        granted(client.reserve("unstarted", REQUEST)) as unstarted,
        granted(client.reserve("started", REQUEST)) as grant,
    ):
        grant.start()
    assert [state_of(client, key) for key in ("unstarted", "started")] == ["released", "held"]
    with pytest.raises(hf.GrantExpiredError):
        unstarted.start()


def test_concurrent_runs_execute_once(either: Client) -> None:
    attempts: list[int] = []

    def effect(execution: Execution) -> Envelope:
        assert hf.current_execution() is execution
        attempts.append(execution.attempt)
        return PAID

    def run(_: int) -> hf.Result:
        return either.run("k", REQUEST, effect, wait=30)

    with ThreadPoolExecutor(16) as threads:
        results = list(threads.map(run, range(16)))
    assert attempts == [1]
    assert sorted(result.status for result in results) == ["executed"] + ["replayed"] * 15
    assert {result.envelope for result in results} == {PAID}
    with pytest.raises(hf.NotExecutedError) as raised:
        either.run("k", hf.Request.json("another"), effect)
    assert raised.value.outcome == hf.Mismatch()


def test_run_keeps_the_key_for_longer_than_its_lease(either: Client) -> None:
    def effect(_: Execution) -> Envelope:
        assert isinstance(either.reserve("k", REQUEST, endpoint="default", wait=2), hf.InProgress)
        return PAID

    assert either.run("k", REQUEST, effect, lease=1.5).status == "executed"


@pytest.mark.parametrize(("error", "state"), [(hf.NotNow(), "released"), (ValueError(), "held")])
def test_an_effect_that_raises(either: Client, error: Exception, state: str) -> None:
    def effect(_: Execution) -> Envelope:
        raise error

    with pytest.raises(type(error)):
        either.run("k", REQUEST, effect)
    assert state_of(either, "k") == state


def test_a_job_that_raises_reports_the_type_of_its_exception(
    make_client: MakeClient, store: str, caplog: pytest.LogCaptureFixture
) -> None:
    def effect(_: Execution) -> Envelope:
        raise LookupError("ada@example.com")

    tenant = support.new_name()
    with pytest.raises(LookupError):
        make_client(store, tenant=tenant).run("order-7", REQUEST, effect)
    with urllib.request.urlopen(f"http://{store.removeprefix('http://')}/v1/keys/{tenant}/order-7") as record:
        assert json.load(record)["cause"] == "exception LookupError"
    assert [line.partition(" key=")[2] for line in caplog.messages] == ["'order-7' cause='exception LookupError'"]


@pytest.mark.parametrize(("body", "header"), [(1_200_000, 0), (3_000_000, 0), (0, 1_000_000)])
def test_a_result_that_is_too_large_is_not_executed_again(either: Client, body: int, header: int) -> None:
    large = Envelope(201, bytes(body), [("link", "a" * header)])
    assert either.run("k", REQUEST, lambda _: large) == hf.Result(large, "executed")
    with pytest.raises(hf.NotExecutedError) as raised:
        either.run("k", REQUEST, lambda _: PAID)
    assert raised.value.outcome == hf.ReplayUnavailable(201)


def test_a_lost_response_returns_the_same_grant(make_client: MakeClient, store: str) -> None:
    reserves: list[Received] = []

    def lose_first(received: Received) -> Response | None:
        response = support.forward(store, received)
        reserves.extend([received] if received.target == "/v1/reserve" else [])
        return None if reserves == [received] else response

    with support.server(lose_first) as proxy:
        grant = granted(make_client(proxy).reserve("k", REQUEST))
    assert (grant.repeated, grant.attempt, len(reserves)) == (True, 1, 2)


def test_failures_of_connections(make_client: MakeClient, store: str) -> None:
    closed, done = f"127.0.0.1:{support.free_port()}", threading.Event()

    def stall(_: Received) -> None:
        done.wait(LIMIT)

    with support.server(lambda _: None) as breaking, support.server(stall) as silent:
        cases = [
            (closed, "unreachable", True),
            (breaking, "connection-lost", False),
            (silent, "deadline-passed", False),
        ]
        for node, code, definite in cases:
            client = make_client(node, retry=ONCE, attempt_timeout=0.3 if node == silent else 10)
            with pytest.raises(StoreError) as raised:
                client.reserve("k", REQUEST)
            assert (raised.value.code, raised.value.definite) == (code, definite)
        done.set()
        assert granted(make_client([closed, breaking], elsewhere=store).reserve("k", REQUEST)).attempt == 1


def test_waiting_reserves_cannot_block_a_completion(make_client: MakeClient, store: str) -> None:
    is_waiting = threading.Event()

    def observe(received: Received) -> Response | None:
        if b"wait_ms" in received.body:
            is_waiting.set()
        return support.forward(store, received)

    with support.server(observe) as proxy, ThreadPoolExecutor(1) as threads:
        client = make_client(proxy, max_connections=1, retry=hf.RetryPolicy(attempts=8, backoff=0.02))
        grant = granted(client.reserve("k", REQUEST))
        waiting = threads.submit(client.reserve, "k", REQUEST, wait=30)
        assert is_waiting.wait(LIMIT)
        with pytest.raises(StoreError, match="client-overloaded"):
            client.lookup("k")
        grant.complete(PAID)
        assert isinstance(waiting.result(), hf.Replay)


def test_the_request_for_the_topology_takes_none_of_max_connections(make_client: MakeClient, store: str) -> None:
    is_asked, may_answer = threading.Event(), threading.Event()

    def hold_topology(received: Received) -> Response | None:
        if received.target == "/v1/topology":
            is_asked.set()
            assert may_answer.wait(LIMIT)
        return support.forward(store, received)

    with support.server(hold_topology) as proxy:
        client = make_client(proxy, max_connections=1, retry=hf.RetryPolicy(attempts=1))
        try:
            assert client.lookup("k") is None
            assert is_asked.wait(LIMIT)
            assert client.lookup("k") is None
        finally:
            may_answer.set()


def test_a_cancelled_reserve_releases_its_grant(client: Client, store: str) -> None:
    async def cancel() -> None:
        async with AsyncClient(store, tenant=client.tenant) as other:
            task = asyncio.create_task(other.reserve("k", REQUEST))
            await asyncio.sleep(0)
            task.cancel()

    asyncio.run(cancel())
    assert state_of(client, "k") == "released"


def test_an_async_client_serves_one_loop_after_the_other(store: str) -> None:
    client = AsyncClient(store, retry=ONCE)
    assert [asyncio.run(client.lookup(support.new_name())) for _ in range(3)] == [None] * 3


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_children_use_connections_and_timers_of_their_own(client: Client) -> None:
    def work(name: str) -> None:
        def effect(execution: Execution) -> Envelope:
            for number in range(20):
                assert client.run(
                    f"{name}-{number}", REQUEST, lambda e: Envelope(200, e.key.encode())
                ).envelope.body == (f"{name}-{number}".encode())
            assert isinstance(client.reserve(name, REQUEST, endpoint="default", wait=2), hf.InProgress)
            return PAID

        assert client.run(name, REQUEST, effect, lease=1.5).status == "executed"

    def fork_within_an_execution(_: Execution) -> Envelope:
        children: list[int] = []
        for name in "ab":
            if (pid := os.fork()) == 0:
                try:
                    work(name)
                    os._exit(0)
                finally:
                    os._exit(1)
            children.append(pid)
        work("parent")
        return Envelope.json(200, [os.waitpid(pid, 0)[1] for pid in children])

    assert client.run("outer", REQUEST, fork_within_an_execution).envelope.parse_json() == [0, 0]


@pytest.mark.parametrize(
    ("nodes", "settings"),
    [
        ("", {}),
        ("host:99999", {}),
        ("user:secret@host:1", {}),
        ("https://a:1,http://b:1", {}),
        ("a:1", {"token": "password"}),
        ("a:1", {"deadline": 0}),
    ],
)
def test_invalid_settings(nodes: str, settings: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"address|TLS|token|deadline"):
        Client(nodes, **settings)


def test_compensate_closes_a_real_conflict_once(tmp_path: Path) -> None:
    with support.holdfast(tmp_path, "demo", "--serve", "--delay", "2ms") as eu, Client(eu, tenant="eu") as client:
        first = granted(client.reserve("k", REQUEST, repeatable=True))
        first.start()
        first.extend(0.05)
        granted(client.reserve("k", REQUEST, wait=30, repeatable=True)).complete(PAID)
        assert first.complete(Envelope(201, b"again")).recorded == "late"
        [conflict] = eventually(lambda: [found for found in client.list_conflicts() if found.ran])
        assert {conflict.answer, *conflict.ran} == {PAID, Envelope(201, b"again")}

        def undo(found: hf.Conflict) -> bool:
            step = hf.current_step()
            return step is not None and step.key == found.id

        forgets_to_return: Any = print
        assert [done.status for done in client.compensate("ada", forgets_to_return)] == ["failed"]
        assert [done.status for done in client.compensate("bob", undo)] == ["skipped"]
        assert [done.status for done in client.compensate("ada", undo)] == ["compensated"]
        eventually(lambda: client.compensate("ada", undo) == [])
