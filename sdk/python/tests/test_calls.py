"""The guarantees of the client's core, with scripted nodes and a simulated clock."""

import json

import pytest
from simulation import Simulation, grant, in_turn, problem, reply
from support import REQUEST

from holdfast_client import Envelope, GrantExpiredError, InDoubt, Mismatch, RetryPolicy, StoreError
from holdfast_client._core import completion, jobs
from holdfast_client._core.ending import Ending
from holdfast_client._core.grant import GrantState, KeepAlive
from holdfast_client._core.runtime import NodeError, Reply, Send, run_blocking
from holdfast_client._core.store import Reservation
from holdfast_client._http.contracts import Contracts

LOST = NodeError("connection-lost", "", False)
DOWN = NodeError("unreachable", "", True)
DENIED = NodeError("unauthenticated", "", True)
MISMATCH = reply({"outcome": "mismatch"})
GRANTED = reply(grant())
EXTENDED = reply({"outcome": "extended", "lease_ms": 30_000})


def failure(simulation: Simulation, wait: float = 0.0) -> StoreError:
    with pytest.raises(StoreError) as raised:
        simulation.reserve(wait=wait)
    return raised.value


def test_resends_share_a_nonce_and_calls_do_not() -> None:
    simulation = Simulation(in_turn(LOST, LOST, MISMATCH))
    assert [simulation.reserve(), simulation.reserve()] == [Mismatch(), Mismatch()]
    first, second, third, next_call = simulation.sent("nonce")
    assert first == second == third != next_call


@pytest.mark.parametrize(
    ("results", "code", "definite", "sends"),
    [
        ([DOWN], "unreachable", True, 4),
        ([LOST, DOWN], "unreachable", False, 4),
        ([DENIED, DOWN], "unauthenticated", True, 4),
        ([DENIED, LOST], "unauthenticated", False, 4),
        ([DENIED, problem("overloaded", retry_after_ms=0)], "overloaded", True, 4),
        ([problem("key-invalid")], "key-invalid", True, 1),
        ([LOST, problem("forbidden")], "forbidden", False, 2),
        ([problem("overloaded", retry_after_ms=0)], "overloaded", True, 4),
        ([problem("outcome-indefinite", definite=False, retry_after_ms=5)], "outcome-indefinite", False, 4),
        ([problem("disk-low", retry_after_ms=10_000)], "disk-low", True, 2),
        ([Reply(502, {}, b"<html>")], "status-foreign", False, 4),
        ([Reply(403, {}, b"<html>")], "status-foreign", True, 1),
        ([reply({"outcome": "of-a-later-version"})], "answer-unknown", False, 1),
        ([Reply(200, {}, b"<html>")], "answer-unknown", False, 1),
    ],
)
def test_failures(results: list[Reply | StoreError], code: str, definite: bool, sends: int) -> None:
    simulation = Simulation(in_turn(*results))
    error = failure(simulation)
    assert (error.code, error.definite, len(simulation.sends)) == (code, definite, sends)


def test_pauses_are_the_requested_delay_plus_a_growing_jitter() -> None:
    simulation = Simulation(in_turn(problem("overloaded", retry_after_ms=700)))
    failure(simulation)
    assert all(0.7 <= pause < 0.7 + most for pause, most in zip(simulation.pauses, [0.1, 0.2, 0.4], strict=True))


def test_a_call_ends_by_its_deadline_plus_its_wait() -> None:
    def silent(send: Send) -> StoreError:
        simulation.time += send.timeout
        return NodeError("deadline-passed", "", False)

    simulation = Simulation(silent, retry=RetryPolicy(attempts=100, max_backoff=0.1))
    failure(simulation, wait=10)
    assert 24.8 < simulation.time - 1000 <= 25.001
    assert simulation.sent("wait_ms")[:2] == [None, None]


def test_only_the_send_after_in_progress_waits() -> None:
    running = reply({"outcome": "in_progress", "retry_after_ms": 5})
    simulation = Simulation(in_turn(running, LOST, running), "ab")
    simulation.reserve(wait=10)
    assert simulation.sent("wait_ms") == [None, 10_000, None, 10_000]
    assert simulation.nodes() in ("aabb", "bbaa")
    assert len(set(simulation.sent("nonce"))) == 1


def test_the_budget_limits_resends_of_all_calls_together() -> None:
    simulation = Simulation(in_turn(DOWN), retry=RetryPolicy(backoff=0))
    for _ in range(1000):
        failure(simulation)
    # The first call began at a sound node, so its three resends needed no budget.
    assert 295 <= len(simulation.sends) - 1000 - 3 <= 300


def test_a_call_leaves_its_region_after_two_nodes_and_takes_no_position_along() -> None:
    simulation = Simulation(in_turn(reply({"outcome": "mismatch"}, epoch="eu/0=1", position="9")), "abc", "x")
    simulation.reserve()
    simulation.sends.clear()
    simulation.script = in_turn(DOWN, DOWN, reply({"outcome": "mismatch"}, epoch="eu/0=1", position="500"), MISMATCH)
    simulation.reserve()
    simulation.reserve()
    first, second, far, healthy = simulation.nodes()
    assert ({first, second, healthy}, far, simulation.pauses) == ({"a", "b", "c"}, "x", [])
    assert simulation.sent("seen") == [9, 9, None, 9]


def test_pages_stay_in_their_region_and_pause_between_sends() -> None:
    simulation = Simulation(in_turn(DOWN), "a", "x")
    for page in (simulation.store.key_page("shop", None, None, None), simulation.store.conflict_page("shop", None)):
        with pytest.raises(StoreError):
            run_blocking(page)
    assert (simulation.nodes(), len(simulation.pauses)) == ("a" * 8, 6)


def test_positions_never_go_backwards() -> None:
    low, between, high = 2**53 - 3, 2**53 - 2, 2**53 - 1
    replies = (reply({"outcome": "mismatch"}, epoch="eu/0=1", position=str(n)) for n in (low, high, between))
    simulation = Simulation(in_turn(*replies))
    for _ in range(4):
        simulation.reserve()
    assert simulation.sent("seen") == [None, low, high, high]


def test_calls_go_to_the_discovered_leader_and_follow_a_change() -> None:
    simulation = Simulation(in_turn(problem("store-unavailable", retry_after_ms=1000, leader="c"), MISMATCH))
    nodes = [{"node_id": number, "address": name} for number, name in enumerate(["a", "b", "c", "not valid"], 1)]
    simulation.topology |= {"nodes": nodes, "leaders": [2]}
    simulation.reserve()
    simulation.reserve()
    assert (simulation.nodes(), simulation.pauses) == ("bcc", [])


def test_a_grant_is_timed_from_before_its_send() -> None:
    def slow(send: Send) -> Reply:
        simulation.time += delay
        return GRANTED if send.target == "/v1/reserve" else reply({"outcome": "released"})

    simulation, delay = Simulation(slow), 1.5
    state = simulation.reserve()
    assert isinstance(state, GrantState)
    assert state.remaining() == 0.5
    simulation.advance(0.5)
    with pytest.raises(GrantExpiredError):
        state.start()

    delay = 2.0
    error = failure(simulation)
    assert (error.code, error.definite, simulation.sends[-1].target) == ("grant-late", False, "/v1/release")


@pytest.mark.parametrize(("before", "epochs"), [([], ["0", "4"]), ([LOST], ["0", "0"])])
def test_begin_replaces_a_key_in_doubt_only_if_it_was_never_granted(
    before: list[StoreError], epochs: list[str]
) -> None:
    simulation = Simulation(in_turn(*before, reply({"outcome": "in_doubt", "retry_after_ms": 5}, epoch="eu/0=4")))
    key, reserved = run_blocking(
        simulation.store.begin(Reservation("s", simulation.store.mint_key("s", "eu"), REQUEST))
    )
    assert getattr(reserved, "outcome", None) == InDoubt(0.005)
    assert [sent.split(".")[2] for sent in simulation.sent("key")] == epochs
    assert key == simulation.sent("key")[-1]
    assert simulation.store.mint_key("s", "eu").startswith("hf1.eu.4.")


def test_a_lease_is_extended_until_the_work_limit() -> None:
    first = iter([GRANTED, EXTENDED, problem("forbidden")])
    simulation = Simulation(
        lambda send: (
            next(first, None) or reply({"outcome": "extended", "lease_ms": json.loads(send.body or "")["lease_ms"]})
        )
    )
    state = simulation.started()
    KeepAlive(state, 100)
    for _ in range(100):
        simulation.advance(1)
        assert state.remaining() > 17
    simulation.advance(30)
    assert state.remaining() == 0
    assert json.loads(simulation.sends[-1].body or "")["cause"] == "timeout"


def test_a_stale_grant_is_not_extended_again() -> None:
    simulation = Simulation(in_turn(GRANTED, reply({"outcome": "stale_token"})))
    KeepAlive(simulation.started(), 300)
    simulation.advance(300)
    assert len(simulation.sends) == 2


@pytest.mark.parametrize("outage", [200, 400])
def test_an_end_is_retried_for_five_minutes_under_a_live_lease(outage: int) -> None:
    def script(send: Send) -> Reply:
        if send.target != "/v1/end":
            return GRANTED if send.target == "/v1/reserve" else EXTENDED
        assert state.remaining() > 0
        done = reply({"outcome": "stored", "expires_at_unix_ms": 1})
        return problem("unauthenticated") if simulation.time < 1000 + outage else done

    simulation = Simulation(script)
    state = simulation.started()
    ended = run_blocking(completion.end(state, KeepAlive(state, 1), Ending(response=Envelope(201)), 5))
    assert isinstance(ended, StoreError) == (outage > 300)
    assert 0 <= simulation.time - 1000 - min(outage, 300) <= 6


def test_the_outcome_of_a_job_is_stored_alone_if_a_node_refuses_the_size_of_the_request() -> None:
    async def effect(_execution: object) -> Envelope:
        return Envelope(201, b"paid")

    done = reply({"outcome": "completed", "recorded": "answer", "expires_at_unix_ms": 1})
    simulation = Simulation(in_turn(GRANTED, problem("body-too-large"), done))
    result = run_blocking(jobs.run(simulation.store, Reservation("shop", "k", REQUEST), effect, None, 1))
    assert (result.status, simulation.sent("envelope")[-1]["body_base64"]) == ("executed", "")


def test_a_contract_is_renewed_with_its_tag_and_kept_while_the_store_is_away() -> None:
    fields = {"revision": 3, "severity": "low", "stage": "required", "consistency": "home", "fail": "open"}
    fields |= {"on_lapse": "regrant", "lease_ms": 1, "retention_ms": 1, "max_body_bytes": 1}
    first = Reply(200, {"etag": '"3"'}, reply({**fields, "headers": [], "fingerprint_headers": []}).body)
    simulation = Simulation(in_turn(problem("forbidden"), first, Reply(304, {}, b""), problem("forbidden")))
    contracts, revisions = Contracts(simulation.store), list[int | None]()
    for seconds in (0, 0.5, 0.5, 4, 1, 5):
        simulation.advance(seconds)
        contract = run_blocking(contracts.get("shop", "POST /"))
        revisions.append(contract.revision if contract else None)
    assert revisions == [None, None, 3, 3, 3, 3]
    assert [dict(send.headers).get("if-none-match") for send in simulation.sends] == [None, None, '"3"', '"3"']
