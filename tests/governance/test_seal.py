"""`holdfast reconcile --seal` after a restore: every state of a key, every kind of route, limits, and a kill."""

import hmac
import json
import time
from pathlib import Path

import pytest

from nodes import SIGNED, start_node
from reconciling import ENDPOINT, Shop
from restoring import back_up, restore, start_gateway
from support.processes import Processes
from support.waiting import wait_until
from support.web import Response, call

SCOPED = f"hf1.@{0:032}."
CHILD = "child." + "ab" * 32
BY_USER = 'scope_header = "x-user"\n'
USER_COLUMN = ["--scope-column", "user"]
# By path: the options of a route, and the flags for an export that has the ids as clients sent them.
ROUTES: dict[str, tuple[str, list[str]]] = {
    "plain": ("", []),
    "stored": (BY_USER, ["--key-column", "received"]),
    "sent": (BY_USER + 'upstream_key = "sent"', USER_COLUMN),
    "form": ('key = { field = "id" }', []),
    "body": (BY_USER + 'key = { name = "refund", members = ["/id"] }', ["--key-name", "refund", *USER_COLUMN]),
    "stripe": (
        'endpoint = "POST /stripe"\nwebhook = { sender = "stripe", secret_file = "stripe.secret" }',
        ["--key-name", "stripe", "--scope", "POST /stripe"],
    ),
    "hook": (
        BY_USER + 'webhook = { receiver = "billing", members = ["/id"] }',
        ["--key-name", "billing", "--scope", "POST /hook", *USER_COLUMN],
    ),
}


@pytest.fixture
def shop(holdfast: Path, processes: Processes, tmp_path: Path) -> Shop:
    return Shop(start_node(holdfast, processes, tmp_path / "shop", "--severity", "critical"), tmp_path)


def export(shop: Shop, keys: list[str]) -> None:
    shop.write_effects((key, f"ch_{at}") for at, key in enumerate(keys))


def send(port: int, path: str, name: str, secret: str = "whsec_test") -> Response:
    body, now = json.dumps({"id": name}), int(time.time())
    signature = hmac.new(secret.encode(), f"{now}.{body}".encode(), "sha256").hexdigest()
    headers = {"Content-Type": "application/json", "Idempotency-Key": name, "X-User": f"user {name}"}
    headers["Stripe-Signature"] = f"t={now},v1={signature}"
    if path == "form":
        body, headers = f"id={name}", {"Content-Type": "application/x-www-form-urlencoded"}
    return call("POST", f"http://127.0.0.1:{port}/{path}", body.encode(), headers)


def test_no_kind_of_route_charges_twice(shop: Shop, processes: Processes, bank: tuple[int, list[str]]) -> None:
    upstream, received = bank
    (shop.folder / "stripe.secret").write_text("whsec_test")
    routes = "".join(
        f'[[route]]\npath = "/{path}"\nupstream = ["http://127.0.0.1:{upstream}"]\n{options}\n'
        for path, (options, _) in ROUTES.items()
    )
    exports = dict.fromkeys(ROUTES, "key,effect,user,received\n")

    def pay(when: str) -> None:
        for path in ROUTES:
            name = f"{path}-{when}"
            assert send(gateway, path, name).status == 201
            exports[path] += f"{name},ch_{name},user {name},{received[-1]}\n"

    gateway = start_gateway(shop.node, processes, shop.folder, routes)
    pay("before")
    backup = back_up(shop)
    pay("after")
    shop = restore(shop, processes, backup)
    gateway = start_gateway(shop.node, processes, shop.folder, routes)

    for path, (_, flags) in ROUTES.items():
        shop.effects.write_text(exports[path])
        endpoint = ["--endpoint", f"POST /{path}", "--keep", "*"]
        if flags:
            assert shop.node.run(*shop.seal_command(*endpoint), check=False).returncode == 2, path
        assert shop.seal(*endpoint, *flags)[0] == {"already_done": 1, "sealed": 1}, path
        code = "key-reused" if "--scope" in flags else "replay-unavailable"
        assert send(gateway, path, f"{path}-after").json()["code"] == code, path
    assert len(received) == 2 * len(ROUTES)
    pay("new")

    show = ["ctl", "key", "show", "shop", "stripe:stripe-after", "--scope", "POST /stripe", "--output", "json"]
    record = json.loads(shop.node.run(*show).stdout)["record"]
    assert record["expires_at_unix_ms"] - record["completed_at_unix_ms"] == 31 * 86_400_000


@pytest.mark.parametrize("severity", ["critical", "high"])
def test_a_key_in_any_state_is_protected_or_named(
    holdfast: Path, processes: Processes, tmp_path: Path, severity: str
) -> None:
    shop = Shop(start_node(holdfast, processes, tmp_path / "shop", "--severity", severity), tmp_path)
    shop.complete("paid")
    shop.finish("release", "released", shop.reserve("released"))
    shop.abandon(["lapsed"])
    shop.reserve("running-for-long")
    shop.reserve("refund", endpoint="POST /v1/refunds")
    grants = {key: shop.reserve(key) for key in ["saga", "suspended", "running"]}
    for key in ["saga", "suspended"]:
        shop.finish("checkpoint", key, grants[key], checkpoint={"name": "charged", "data_base64": ""})
    shop.finish("release", "suspended", grants["suspended"])
    shop.finish("extend", "saga", grants["saga"], lease_ms=50)
    shop.finish("extend", "running", grants["running"], lease_ms=2_500)
    # What a killed run leaves: seals that are in progress, or whose lease has ended.
    for key, lease_ms in [("running-seal", 2_500), ("lapsed-seal", 50)]:
        request = {"tenant": "shop", "key": key, "endpoint": ENDPOINT, "fingerprint": b"holdfast reconcile".hex()}
        shop.finish("extend", key, shop.node.post("/v1/reserve", request), lease_ms=lease_ms)
    shop = restore(shop, processes, back_up(shop), severity)
    replayed, refused = ["paid", "lapsed", "running"], ["lost", "released", "running-seal", "lapsed-seal"]
    named = ["running-for-long", "refund", "saga", "suspended", CHILD, SCOPED + "lost", '"quoted"']

    export(shop, replayed + refused + named)
    predicted = shop.seal("--dry-run")
    counts, unprotected = shop.seal()
    assert predicted[1].keys() >= set(named) - {"suspended"}
    assert counts == {"already_done": 1, "sealed": 2, "completed": 4, "unprotected": len(named)}
    assert unprotected.keys() == set(named)
    assert [shop.reserve(key)["outcome"] for key in replayed + refused] == ["replay"] * 3 + ["mismatch"] * 4
    export(shop, replayed + refused)
    assert shop.seal()[0] == {"already_done": 7}
    assert [(entry["actor"], entry["reason"]) for entry in shop.resolutions()] == [("tester", "a test")] * 3


def test_an_export_without_a_common_key_is_refused_with_the_cause(shop: Shop) -> None:
    shop.complete(SCOPED + "paid")
    shop.complete("refund", endpoint="POST /v1/refunds")
    before = shop.states()
    for keys, flags, cause in [
        (["paid", "lost"], [], "--scope-column"),
        (["paid"], USER_COLUMN, "the header lacks `user`"),
        ([CHILD], [], "child key"),
        ([SCOPED + "lost"], [], "begin before the backup"),
        (["refund", "lost"], [], "POST /v1/refunds"),
        (["lost"], ["--endpoint", "POST /charges"], "--tenant and --endpoint"),
        ([], [], "no effects"),
    ]:
        export(shop, keys)
        done = shop.node.run(*shop.seal_command(*flags), check=False)
        assert done.returncode == 2
        assert cause in done.stderr
    assert shop.states() == before


def test_a_plan_seals_no_key_of_a_form_that_the_endpoint_does_not_store(shop: Shop) -> None:
    shop.complete(SCOPED + "declined", status=402)
    export(shop, ["lost", CHILD])
    assert shop.reconcile() == {("lost", "unknown_key", "look"), (CHILD, "unknown_key", "look")}
    assert "does not protect: 2" in shop.node.run("reconcile", "--apply", shop.plan, *SIGNED).stderr


def test_a_quota_fails_the_run_and_a_rate_delays_it(shop: Shop) -> None:
    shop.node.run("ctl", "tenant", "create", "shop", "--max-keys", "10", *SIGNED)
    shop.complete("paid")
    export(shop, ["paid", *(f"lost-{at}" for at in range(100))])
    counts, unprotected = shop.seal()
    assert counts["unprotected"] == len(unprotected) > 0
    assert not unprotected.keys() & shop.states().keys()

    shop.node.run("ctl", "tenant", "set", "shop", "--max-keys", "1000", "--keys-per-second", "40", *SIGNED)
    assert shop.seal()[0] == {"already_done": 101 - len(unprotected), "sealed": len(unprotected)}


def test_killed_and_run_again_it_seals_all_with_one_audit_entry(shop: Shop, processes: Processes) -> None:
    # The rate keeps the run from ending before the kill.
    shop.node.run("ctl", "tenant", "create", "shop", "--keys-per-second", "20", *SIGNED)
    shop.complete("paid")
    keys = ["paid", *(f"lost-{at}" for at in range(600))]
    export(shop, keys)
    for stored in [2, 10]:
        sealing = processes.start("seal", [shop.node.program, *shop.seal_command("--address", shop.node.address)])
        wait_until("the marker, and then some seals", lambda stored=stored: len(shop.states()) >= stored)
        assert sealing.running
        sealing.kill()

    shop.node.run("ctl", "tenant", "set", "shop", "--keys-per-second", "100000", *SIGNED)
    assert not shop.seal()[1]
    states = shop.states()
    assert (len(states.keys() - keys), len(states), set(states.values())) == (1, len(keys) + 1, {"completed"})
    assert len(shop.resolutions()) == 1
    assert shop.reconcile() == set()
