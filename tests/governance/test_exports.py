"""`holdfast reconcile` with exports as providers write them: with declined and keyless rows, too old, or cut off."""

import json
import shlex
import time
from pathlib import Path

import pytest

from nodes import start_node
from reconciling import ENDPOINT, MARGIN, Shop
from restoring import back_up, restore, start_gateway
from support.guides import shell_blocks
from support.processes import Processes
from support.web import Response, call

CHILD = "child." + "ab" * 32
STRIPE_HEADER = "id,Created date (UTC),Amount,Description,Status,Card CVC Status,idempotency_key (metadata)\r\n"


@pytest.fixture
def shop(holdfast: Path, processes: Processes, tmp_path: Path) -> Shop:
    """A tenant with the completed key `paid`."""
    shop = Shop(start_node(holdfast, processes, tmp_path / "shop", "--severity", "critical"), tmp_path)
    shop.complete("paid")
    return shop


def try_seal(shop: Shop, *flags: str) -> tuple[int, str]:
    done = shop.node.run(*shop.seal_command(*flags), check=False)
    return done.returncode, done.stderr


def test_no_paid_order_runs_again_and_no_declined_one_is_reported_as_paid(
    shop: Shop, processes: Processes, bank: tuple[int, list[str]]
) -> None:
    upstream, received = bank
    route = f'[[route]]\npath = "/v1/charges"\nupstream = ["http://127.0.0.1:{upstream}"]\n'

    def pay(key: str) -> Response:
        return call("POST", f"http://127.0.0.1:{gateway}/v1/charges", b"", {"Idempotency-Key": key})

    # The backup has these without an outcome, so their retries get whatever response is recorded.
    for key in ["running-paid", "running-declined"]:
        request = {"method": "POST", "path": "/v1/charges"}
        grant = shop.node.post("/v1/reserve", {"tenant": "shop", "key": key, "endpoint": ENDPOINT, "request": request})
        shop.finish("extend", key, grant, lease_ms=50)
    shop = restore(shop, processes, back_up(shop))
    lost = {"lost": "Paid", "refunded": "Refunded", "pending": "Pending", "second-card": "Paid"}
    rows = [("paid", "Paid"), ("running-paid", "Paid"), ("", "Paid"), *lost.items()]
    rows += [(key, "Failed") for key in ["running-declined", "declined", "second-card"]]
    now = time.strftime("%F %T", time.gmtime())
    lines = (f'ch_{at},{now},"1,200.00","Tea,\nmilk",{status},fail,{key}\r\n' for at, (key, status) in enumerate(rows))
    shop.effects.write_text(STRIPE_HEADER + "".join(lines))
    known = shop.states().keys()

    code, printed = try_seal(shop, "--key-column", "idempotency_key (metadata)", "--effect-column", "id")
    assert (code, '"status"' in printed, "--skip-keyless" in printed) == (2, True, True)
    (recipe,) = (block for block in shell_blocks("guides/reconciliation.md") if "(metadata)" in block)
    _, *words = shlex.split(recipe.replace("\\\n", ""))
    words[words.index("--effects") + 1] = str(shop.effects)
    words[words.index("--lost-at") + 1] = now.replace(" ", "T") + "Z"
    predicted = json.loads(shop.node.run(*words, "--output", "json").stdout)
    assert (shop.states().keys(), shop.resolutions()) == (known, [])
    words.remove("--dry-run")
    report = json.loads(shop.node.run(*words, "--output", "json").stdout)
    assert report["tables"] == predicted["tables"]
    assert 'Skipped rows by status: "failed" in 3 rows.' in report["notes"]

    gateway = start_gateway(shop.node, processes, shop.folder, route)
    assert [pay(key).json()["sealed"] for key in lost] == [True] * len(lost)
    assert pay("running-paid").json()["code"] == "replay-unavailable"
    assert pay("running-declined").json()["code"] == "outcome-unknown"
    assert pay("declined").headers["idempotency-status"] == "executed"
    assert received == ["declined"]


def test_a_failure_stops_seals_and_plans_until_every_status_is_chosen(shop: Shop) -> None:
    shop.effects.write_text("key,effect,Status\npaid,1,Paid\nrefunded,2,Refunded\ndeclined,3,Failed\n")
    for command in [shop.seal_command, shop.command]:
        for flags in [
            (),
            ("--keep", "Status=Paid", "--skip", "Status=Failed"),
            ("--keep", "*", "--skip", "Status=Faild"),
        ]:
            assert shop.node.run(*command(*flags), check=False).returncode == 2, flags
    assert (shop.states(), shop.plan.exists()) == ({"paid": "completed"}, False)
    assert shop.reconcile("--keep", "Status=*", "--skip", "Status=Failed") == {("refunded", "unknown_key", "complete")}


def test_a_kept_row_of_a_failed_payment_stops_a_seal_and_is_a_warning_of_a_plan(shop: Shop) -> None:
    shop.effects.write_text("key,effect,Status\npaid,1,Received\nrefused,2,Received\nrefused,2,Refused\n")
    for command, stops in [(shop.seal_command, True), (shop.command, False)]:
        done = shop.node.run(*command("--keep", "Status=Received", "--skip", "Status=Refused"), check=False)
        assert (done.returncode == 2, "follows a kept one" in done.stderr) == (stops, True), done.stderr
    assert shop.states() == {"paid": "completed"}


def test_one_run_names_all_problems(shop: Shop) -> None:
    text = "effect,amount,key\nch_1,5,paid\n" + "fee,1,\n" * 50 + 'ch_2,"5\n"x,damaged\nch_3,5,lost\nTRAILER,53\n'
    shop.effects.write_text(text)
    code, printed = try_seal(shop)
    assert (code, len(printed.splitlines())) == (2, 4)
    assert all(part in printed for part in ["line 3:", "49 more lines", "line 53:", "line 56:", "--keep '*'"]), printed
    shop.effects.write_text(text.replace('"x', '"'))
    flags = ["--skip-keyless", "--skip", "effect=TRAILER", "--keep", "effect=*"]
    assert shop.seal(*flags)[0] == {"already_done": 1, "sealed": 2}


def test_a_row_without_a_key_prevents_releases_unless_it_is_known_to_be_no_effect(shop: Shop) -> None:
    shop.abandon(["crashed"])
    rows = [{"effect": "ch_1", "type": "charge", "metadata": {"order": "paid"}}, {"effect": "fee_1", "type": "fee"}]
    shop.effects.write_text(json.dumps(rows, indent=2) + "\n" + shop.declaration(2))
    for flags, action in [
        (["--skip-keyless", "--keep", "*"], "look"),
        (["--skip", "type=fee", "--keep", "type=charge"], "release"),
    ]:
        assert shop.reconcile(*MARGIN, "--key-column", "metadata.order", *flags) == {("crashed", "no_effect", action)}


def test_an_export_that_ends_too_early_is_noticed(shop: Shop) -> None:
    timed = ["--time-column", "created", "--time-offset", "+01:00", "--lost-at", "2024-11-24T08:00:00Z"]
    old = "created,effect,key\n2024-11-24 08:00:00,ch_1,paid\n"
    whole = old + "2024-11-24 08:59:00,ch_2,lost-17\n"
    shop.effects.write_text(old)
    code, printed = try_seal(shop, "--keep", "*")
    assert (code, "newer than the backup" in printed) == (2, True)
    assert try_seal(shop, *timed)[0] == 1
    for text in [whole, whole.rstrip(), whole.replace("2024-11-24", "24 Nov 2024")]:
        shop.effects.write_text(text)
        code, printed = try_seal(shop, *timed)
        assert (code, "warning" in printed) == (0, False)


def test_an_operator_confirms_a_form_of_keys_that_the_store_lacks(shop: Shop) -> None:
    others = [CHILD, f"hf1.@{0:032}.lost", '"quoted"']
    shop.write_effects((key, "ch_1") for key in ["paid", *others])
    assert ["--confirm-key" in why for why in shop.seal()[1].values()] == [True] * 3
    assert try_seal(shop, "--confirm-key", "misspelt")[0] == 2
    assert {key for key, _, action in shop.reconcile("--confirm-key", CHILD) if action == "complete"} == {CHILD}
    assert shop.seal("--confirm-key", CHILD, "--dry-run")[1].keys() == set(others[1:])
    assert shop.seal(*(f"--confirm-key={key}" for key in others))[0] == {"already_done": 1, "sealed": 3}
