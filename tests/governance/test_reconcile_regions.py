"""`holdfast reconcile` after one of three regions was lost under load."""

import itertools
import json
import threading
import time
import uuid
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from nodes import SIGNED, Node
from reconciling import ENDPOINT, MARGIN, Shop
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import free_port

REGIONS = ["eu", "us", "ap"]
MAX_PAYMENTS = 4_000
ORDERS_A_SECOND = 200
CHARGE_SECONDS = 0.1


def start_regions(holdfast: Path, processes: Processes, folder: Path) -> list[Node]:
    """Starts three regions of one node each, and waits until each acts for its home."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in REGIONS]
    file = folder / "regions.toml"
    file.write_text(
        'cluster_id = "reconcile"\npartitions = 2\ntenants = "any"\n'
        + "".join(
            f'[[node]]\nid = {at + 1}\nregion = "{name}"\napi = "{addresses[at]}"\npeer = "127.0.0.1:{free_port()}"\n'
            for at, name in enumerate(REGIONS)
        )
    )
    nodes: list[Node] = []
    run([holdfast, "init", "--data-dir", folder / REGIONS[-1]])
    for at, name in enumerate(REGIONS):
        flags = ["--node-id", str(at + 1), "--data-dir", folder / name, "--health-listen", "127.0.0.1:0"]
        process = processes.start(name, [holdfast, "server", "--region-file", file, *flags])
        nodes.append(Node(holdfast, addresses[at], process))
    for node in nodes:
        wait_until("acting regions", lambda node=node: acting(node) == {(name, name) for name in REGIONS})
    return nodes


def acting(node: Node) -> set[tuple[str, str]]:
    """The homes with their acting regions."""
    listed = node.run("ctl", "homes", "--output", "json", check=False).stdout or '{"homes": []}'
    return {(home["home"], home["acting"]) for home in json.loads(listed)["homes"]}


def pay(shop: Shop, key: str, bank: dict[str, str]) -> bool:
    """Makes one attempt at a payment, as a service does. Returns whether the store has its response."""
    answer = shop.try_post("reserve", key, endpoint=ENDPOINT, fingerprint="aa", lease_ms=3_000)
    if not answer or answer["outcome"] != "granted":
        return bool(answer) and answer["outcome"] == "replay"
    if not (answer["possible_duplicate"] and key in bank):
        assert key not in bank, f"{key} was granted twice without a warning"
        bank[key] = f"ch_{key}"
    envelope: dict[str, object] = {"status": 201, "headers": [], "body_base64": ""}
    return shop.try_post("complete", key, token=answer["token"], envelope=envelope) is not None


@pytest.mark.soak
def test_it_finds_what_was_planted_and_nothing_else(holdfast: Path, processes: Processes, tmp_path: Path) -> None:
    eu, us, ap = (Shop(node, tmp_path) for node in start_regions(holdfast, processes, tmp_path))
    bank: dict[str, str] = {}
    begun: list[str] = []
    numbers, stop = itertools.count(), threading.Event()

    def load(shop: Shop) -> None:
        while not stop.is_set() and len(begun) < MAX_PAYMENTS:
            begun.append(key := f"order-{next(numbers)}")
            pay(shop, key, bank)

    with ThreadPoolExecutor(8) as pool:
        try:
            clients = [pool.submit(load, shop) for shop in [us, ap] * 4]
            wait_until("payments", lambda: len(bank) >= 500)
            eu.node.process.kill()
            assert not any(client.done() for client in clients)
            wait_until("a failover", lambda: {region for _, region in acting(us.node)} == {"us", "ap"})
        finally:
            stop.set()
        for client in clients:
            client.result()

    # No region has a vote on these keys, so they are not in doubt, and can be sealed.
    us.write_effects([*bank.items(), *((f"lost-{at}", f"ch_{at}") for at in range(20))])
    assert {action for key, _, action in us.reconcile() if key.startswith("lost-")} == {"complete"}

    # Clients retry until they have a response, also for the keys whose records the region took with it.
    us.node.run("ctl", "region", "lost", "eu", *SIGNED)

    def retry(key: str) -> None:
        wait_until(f"a response for {key}", lambda: pay(us, key, bank))

    with ThreadPoolExecutor(32) as pool:
        list(pool.map(retry, begun))
    twice, no_effect = begun[:200:10], begun[5:200:10]
    unrecorded, unknown = [f"crashed-{at}" for at in range(10)], [f"lost-{at}" for at in range(10)]
    us.abandon(unrecorded)
    rows = [(key, effect) for key, effect in bank.items() if key not in no_effect]
    us.write_effects([*rows, *((key, f"ch_planted_{key}") for key in twice + unrecorded + unknown)])
    for_people = {(key, "ran_twice", "compensate") for key in twice} | {(key, "no_effect", "look") for key in no_effect}
    missing = {(key, "unrecorded", "complete") for key in unrecorded}
    missing |= {(key, "unknown_key", "complete") for key in unknown}

    assert len(for_people | missing) == 60
    assert us.reconcile() == for_people | missing
    assert ap.reconcile() == for_people | missing
    assert us.apply()[0] == {"changed": 20, "for_people": 40}
    assert ap.apply()[0] == {"already_done": 20, "for_people": 40}
    assert ap.reconcile() == for_people
    assert not any(ap.reserve(key)["outcome"] == "granted" for key in unrecorded + unknown)


@pytest.mark.soak
def test_it_settles_the_orders_of_a_destroyed_region(holdfast: Path, processes: Processes, tmp_path: Path) -> None:
    eu, us, ap = (Shop(node, tmp_path) for node in start_regions(holdfast, processes, tmp_path))
    policy = tmp_path / "policy.toml"
    policy.write_text(f'[policy.charge]\nendpoints = ["{ENDPOINT}"]\nseverity = "critical"\n')
    eu.node.run("ctl", "policy", "apply", policy, *SIGNED)
    keys = [str(uuid.uuid4()) for _ in range(5 * ORDERS_A_SECOND)]
    bank: dict[str, str] = {}

    def attempt(shop: Shop, key: str) -> str:
        """An unchanged service, which cannot read a flag."""
        answer = shop.try_post("reserve", key, endpoint=ENDPOINT, fingerprint="aa", lease_ms=5_000)
        if answer and answer["outcome"] == "granted":
            assert key not in bank, f"{key} runs twice"
            bank[key] = f"ch_{key}"
            time.sleep(CHARGE_SECONDS)
            shop.try_post("complete", key, token=answer["token"], envelope={"status": 201})
        return answer["outcome"] if answer else ""

    def send_all(shop: Shop, pool: ThreadPoolExecutor) -> list[Future[str]]:
        begun = time.monotonic()
        sent: list[Future[str]] = []
        for at, key in enumerate(keys):
            time.sleep(max(0, begun + at / ORDERS_A_SECOND - time.monotonic()))
            sent.append(pool.submit(attempt, shop, key))
        return sent

    with ThreadPoolExecutor(100) as pool:
        send_all(eu, pool)
        eu.reserve(uncharged := str(uuid.uuid4()), lease_ms=5_000)
        eu.node.process.kill()
    keys.append(uncharged)
    wait_until("a failover", lambda: all(region != "eu" for shop in (us, ap) for _, region in acting(shop.node)))

    doubt = json.loads(us.node.run("ctl", "doubt", "--keys", "--output", "json", check=False).stdout)
    listed = {key["key"] for key in doubt["keys"]}
    unanswered = {key for key in list(bank) if attempt(ap, key) != "replay"}
    assert unanswered
    assert listed & bank.keys() == unanswered
    dry_run = json.loads(ap.node.run("ctl", "region", "lost", "eu", "--dry-run", "--output", "json").stdout)
    assert [(row["once_lost"], row["keys"]) for row in dry_run["endpoints"]] == [("outcome_unknown", len(listed))]

    us.write_effects(bank.items())
    assert {key for key, _, action in us.reconcile() if action == "complete"} == unanswered
    assert us.apply()[0]["changed"] == len(unanswered)
    assert us.apply()[0]["already_done"] == len(unanswered)

    us.node.run("ctl", "region", "lost", "eu", *SIGNED)
    held = listed - unanswered
    wait_until("unknown outcomes", lambda: us.states("outcome_unknown").keys() == held)
    us.write_effects(bank.items(), complete=True)
    # The time of a replicated grant is not known, so the file does not prove that it had no effect.
    presumed = held & {key["key"] for key in doubt["keys"] if key["fencing"]["sequence"] == 0}
    assert us.reconcile(*MARGIN) == {(key, "no_effect", "release" if key in presumed else "look") for key in held}
    assert us.apply("--confirm-releases", str(len(presumed)))[0].get("changed", 0) == len(presumed)
    for key in held - presumed:
        us.node.run("ctl", "key", "resolve", us.tenant, key, "--not-executed", *SIGNED)

    with ThreadPoolExecutor(100) as pool:
        assert {retry.result() for retry in send_all(ap, pool)} == {"replay", "granted"}
    assert bank.keys() == set(keys)
