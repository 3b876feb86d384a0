"""`holdfast reconcile` on a single node: plans, files as people save them, and applying."""

import base64
import csv
import json
import re
import time
from pathlib import Path

import pytest

from nodes import SIGNED, Node, start_node
from reconciling import MARGIN, Shop
from support.processes import Processes, run
from support.waiting import wait_until


@pytest.fixture
def shop(holdfast: Path, processes: Processes, tmp_path: Path) -> Shop:
    """A tenant whose keys are held when their lease expires. Its first payment was declined."""
    shop = Shop(start_node(holdfast, processes, tmp_path / "shop", "--severity", "critical"), tmp_path)
    shop.complete("declined", status=402)
    return shop


def test_every_finding_is_planned_and_applied_once(shop: Shop) -> None:
    for key in ["paid", "twice", "no-charge"]:
        shop.complete(key)
    shop.complete("refund", endpoint="POST /v1/refunds")
    shop.reserve("running")
    for key in ["failed", "failed-but-charged"]:
        shop.finish("release", key, shop.reserve(key))
    shop.abandon(["crashed-after", "crashed-before"])
    ran = ["paid", "twice", "refund", "failed-but-charged", "crashed-after", "lost"]
    shop.write_effects([*((key, f"ch_{key}") for key in ran), ("paid", "ch_paid"), ("twice", "ch_2")], complete=True)
    for_people = {
        ("twice", "ran_twice", "compensate"),
        ("no-charge", "no_effect", "look"),
        ("running", "no_effect", "look"),
        ("refund", "unknown_key", "look"),
    }

    assert shop.reconcile(*MARGIN) == for_people | {
        ("crashed-after", "unrecorded", "complete"),
        ("failed-but-charged", "unrecorded", "complete"),
        ("lost", "unknown_key", "complete"),
        ("crashed-before", "no_effect", "release"),
    }
    counts, skipped = shop.apply()
    assert counts == {"changed": 3, "skipped": 1, "for_people": 4}
    assert "--confirm-releases 1" in skipped["crashed-before"]
    assert shop.apply("--confirm-releases", "1")[0] == {"changed": 1, "already_done": 3, "for_people": 4}
    assert shop.apply("--confirm-releases", "1")[0] == {"already_done": 4, "for_people": 4}
    assert [(entry["actor"], entry["reason"]) for entry in shop.resolutions()] == [("tester", "a test")] * 4
    assert shop.reconcile(*MARGIN) == for_people

    retries = [shop.reserve(key) for key in ["crashed-after", "failed-but-charged", "lost", "crashed-before"]]
    assert [retry["outcome"] for retry in retries] == ["replay", "mismatch", "mismatch", "granted"]
    stored = retries[0]["envelope"]
    assert (stored["body_base64"], "ch_crashed-after" in json.dumps(stored["headers"])) == ("", True)


def test_only_an_unedited_plan_is_replaced(shop: Shop) -> None:
    shop.write_effects([("lost", "ch_1")])
    assert shop.reconcile() == shop.reconcile() != set()
    for saved in [shop.plan.read_bytes().replace(b"complete,lost", b"look,lost"), b"my notes\n"]:
        shop.plan.write_bytes(saved)
        done = shop.node.run(*shop.command(), check=False)
        assert (done.returncode, "was edited" in done.stderr, shop.plan.read_bytes()) == (2, True, saved)


def test_a_key_is_released_only_with_proof(shop: Shop) -> None:
    shop.abandon(["00123"])
    look, release = {("00123", "no_effect", "look")}, {("00123", "no_effect", "release")}
    shop.write_effects([], complete=True)
    assert shop.reconcile(*MARGIN) == release
    assert shop.reconcile() == look
    assert shop.reconcile("--margin", "1h") == look
    assert shop.reconcile(*MARGIN, "--to", "20m") == set()
    shop.write_effects([("123", "ch_1")], complete=True)
    assert shop.reconcile(*MARGIN) == look | {("123", "unknown_key", "look")}
    shop.write_effects([])
    assert shop.reconcile(*MARGIN) == look

    shop.plan.write_text(shop.plan.read_text().replace("look,", "release,"))
    assert shop.apply("--confirm-releases", "1")[1] == {"00123": "the file declares no complete period"}


def test_a_file_with_other_keys_than_the_store_releases_none(shop: Shop) -> None:
    shop.complete("paid")
    shop.abandon(["crashed"])
    child = "child." + "ab" * 32
    for keys, action in [(["paid", "lost"], "release"), (["reference-7"], "look"), (["paid", child], "look")]:
        shop.write_effects([(key, f"ch_{key}") for key in keys], complete=True)
        assert ("crashed", "no_effect", action) in shop.reconcile(*MARGIN), keys


def test_lines_that_no_longer_hold_are_skipped_and_named(shop: Shop) -> None:
    shop.abandon(["claimed", "claimed-and-charged", "settled"])
    shop.write_effects([("claimed-and-charged", "ch_1"), ("retried", "ch_2")], complete=True)
    assert len(shop.reconcile(*MARGIN)) == 4
    for key in ["claimed", "claimed-and-charged"]:
        shop.node.post("/v1/claim", {"tenant": "shop", "key": key, "worker": "w", "lease_ms": 500})
    shop.node.run("ctl", "key", "resolve", "shop", "settled", "--executed-status", "201", *SIGNED)
    shop.complete("retried")
    wait_until("expired leases", lambda: not shop.states("in_progress"))
    before = shop.states()

    counts, skipped = shop.apply("--confirm-releases", "2")
    assert counts == {"skipped": 4}
    assert skipped.keys() == {"claimed", "claimed-and-charged", "settled", "retried"}
    assert shop.states() == before


def test_files_work_as_people_save_them(shop: Shop) -> None:
    shop.abandon(["a-1"])
    plain = "key,effect,response_status,response_body\na-1,ch_1,201,Zoë\n"
    effect = {"key": "a-1", "effect": "ch_1", "response_status": 201, "response_body": "Zoë"}
    titled = 'Kontoauszug für Zoë\r\n\r\nKey;Effect;Response status;Response body;\r\n"a-1"; ch_1;201;Zoë;\r\n;;;;\r\n'
    for saved in [
        plain.encode("utf-8-sig"),
        plain.replace("\n", "\r").replace(",", "|").encode(),
        plain.replace(",", "\t").encode("utf-16"),
        ("sep=:\n" + plain.replace(",", ":")).encode(),
        (titled + "Total;1;;;\r\nPrinted by the bank\r\n").encode(),
        b'{"key": "a-1", "effect": "ch_1", "response_status": 201, "response_body": "Zo\\u00eb"}\n\n',
        json.dumps([effect], indent=2, ensure_ascii=False).encode("utf-16"),
        json.dumps([{**effect, "note": "x" * 200_000}] * 3).encode(),
    ]:
        shop.effects.write_bytes(saved)
        assert shop.reconcile("--keep", "*") == {("a-1", "unrecorded", "complete")}, saved
        assert ",ch_1,201,Zoë," in shop.plan.read_text(encoding="utf-8"), saved

    shop.effects.write_bytes("Auszug für Zoë\nkey;effect;Empfänger\na-1;ch_1;Müller\n".encode("cp1252"))
    assert shop.reconcile("--keep", "*") == {("a-1", "unrecorded", "complete")}
    shop.effects.write_text("Reference,Charge ID\na-1,ch_1\n")
    assert len(shop.reconcile("--key-column", "reference", "--effect-column", "Charge ID")) == 1


def test_a_bad_line_is_named_and_nothing_is_written_or_applied(shop: Shop, node: Node) -> None:
    for saved, message in [
        (b"title\r\nkey,effect\r\na,1\r\n1.23E+15,2\r\n", "bank.csv, line 4: a spreadsheet has changed `key`"),
        (b"key,effect,response_status,response_body\na,1,200,Zo\xeb\n", "line 2: `response_body` is"),
        (b"Schl\xfcssel,effect\n", "line 1 is not UTF-8"),
        ("key,effect\n".encode("utf-16-be"), "UTF-16 without a byte-order mark"),
        (b"PK\x03\x04\x14\x00\x00\x00", "save it as CSV"),
        (b"key,effect\n" + b"x" * 300_000, "line 2: it has over 262144 bytes"),
        (b"", "header with the columns `key` and `effect`"),
    ]:
        shop.effects.write_bytes(saved)
        done = shop.node.run(*shop.command(), check=False)
        assert (done.returncode, shop.plan.exists()) == (2, False)
        assert message in done.stderr

    shop.write_effects([("a", "ch_1"), ("b", "ch_2")])
    shop.reconcile()
    plan = shop.plan.read_text()
    for target, text, flags, message in [
        (shop.node, plan.replace("complete,b", "complet,b"), [], 'line 9: "complet" is no action'),
        (shop.node, plan.replace("complete,b", "complete,a"), [], "another line also changes the key a"),
        (shop.node, plan, ["--confirm-releases", "1"], "the plan has 0"),
        (node, plan, [], "the plan was made for the cluster"),
    ]:
        shop.plan.write_text(text)
        done = target.run("reconcile", "--apply", shop.plan, *SIGNED, *flags, check=False)
        assert done.returncode == 2
        assert message in done.stderr
    assert shop.states() == {"declined": "completed"}


def test_keys_survive_a_plan_that_a_spreadsheet_saved_again(shop: Shop) -> None:
    keys = ["-a", "=b+1", "'c", "@d", '"e', "f,g;h", "007"]
    shop.abandon(keys)
    shop.write_effects((key, "=1+1") for key in keys)
    assert {key for key, _, _ in shop.reconcile()} == set(keys)
    with shop.plan.open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.reader(file))
    report = shop.node.run(*shop.command("--output", "csv", "--lines"), check=False).stdout.splitlines()
    assert len(report) == 1 + len(keys)
    assert not [cell for row in [*rows, *csv.reader(report)] for cell in row if cell.startswith(("=", "+", "-", "@"))]

    edited = [[*row[:6], "202", "später", row[8]] if row[0] == "complete" else row for row in rows]
    with shop.plan.open("w", encoding="cp1252", newline="") as file:
        csv.writer(file, delimiter=";").writerows(row + [""] * (9 - len(row)) for row in edited)
    assert "not UTF-8" in shop.node.run("reconcile", "--apply", shop.plan, *SIGNED, check=False).stderr
    shop.plan.write_bytes(shop.plan.read_bytes().decode("cp1252").encode())
    assert shop.apply()[0] == {"changed": len(keys)}
    assert {base64.b64decode(shop.replay(key)["body_base64"]).decode() for key in keys} == {"später"}


def test_killed_while_it_applies_and_run_again_it_ends_the_same(shop: Shop, processes: Processes) -> None:
    completed, released, sealed = ([f"k{at}-{kind}" for at in range(30)] for kind in "abc")
    shop.abandon(completed + released)
    shop.write_effects([(key, f"ch_{key}") for key in completed + sealed], complete=True)
    assert len(shop.reconcile(*MARGIN)) == 90
    apply = ["reconcile", "--address", shop.node.address, "--apply", shop.plan, *SIGNED, "--confirm-releases", "30"]
    applying = processes.start("apply", [shop.node.program, *apply])
    wait_until("a seal in progress", lambda: shop.states("in_progress"))
    applying.kill()

    counts, _ = shop.apply("--confirm-releases", "30")
    assert counts["changed"] + counts.get("already_done", 0) == 90
    expected = dict.fromkeys(["declined", *completed, *sealed], "completed") | dict.fromkeys(released, "released")
    assert shop.states() == expected
    assert sorted(entry["target"] for entry in shop.resolutions()) == sorted(
        f"key shop/{key}" for key in completed + released + sealed
    )


def test_one_run_applies_more_lines_than_its_report_names(shop: Shop) -> None:
    keys = [f"order-{at}" for at in range(1_010)]
    shop.abandon(keys)
    shop.write_effects((key, f"ch_{key}") for key in keys)
    shop.reconcile()
    assert shop.apply()[0] == {"changed": 1_010}
    assert shop.states("completed").keys() == {"declined", *keys}
    assert len(shop.resolutions()) == 1_010
    assert shop.apply()[0] == {"already_done": 1_010}


@pytest.mark.soak
def test_a_short_export_of_a_long_period_still_completes_its_keys(shop: Shop) -> None:
    load = ["--session", "--concurrency=256", "--warmup=0s", "--body-bytes=16", "--replay-share=0", "--attempts=4"]
    address = ["--address", shop.node.address, "--tenant", shop.tenant]
    run([shop.node.program, "bench", *address, "--cycles=105000", *load], seconds=900)
    for key in ["paid", "zz-invoice-000123"]:
        shop.complete(key, endpoint="POST /bench")
    shop.write_effects((key, f"ch_{key}") for key in ["paid", "lost", "ZZ-INVOICE-00"])
    flags = ["--endpoint", "POST /bench", "--from", "1d", "--effects", shop.effects, "--plan", shop.plan]
    run([shop.node.program, "reconcile", *address, *flags], check=False, seconds=900)
    counts, _ = shop.apply()
    assert (counts["changed"], shop.reserve("lost")["outcome"]) == (1, "mismatch")
    assert counts["for_people"] > 100_000


@pytest.mark.soak
def test_ten_million_effects_take_256_mib(shop: Shop, processes: Processes, soak_out: Path) -> None:
    rows, stored = 10_000_000, 200_000
    load = ["--session", "--concurrency", "256", "--warmup", "0s", "--body-bytes", "16", "--replay-share", "0"]
    shop.node.run("bench", "--cycles", str(stored), *load)
    keys = list(Shop(shop.node, shop.folder, "bench").states())
    with shop.effects.open("w") as file:
        file.write("key,effect\n")
        file.writelines(f"{key},ch_{at:020}\n" for at, key in enumerate(keys))
        # Keys that the store lacks are the worst case: each is a line of the plan. The factor shuffles them.
        file.writelines(f"order-{at * 0x9E3779B97F4A7C15:030x},ch_{at:020}\n" for at in range(len(keys), rows))

    scope = ["--address", shop.node.address, "--tenant", "bench", "--endpoint", "POST /bench", "--from", "30m"]
    files = ["--effects", shop.effects, "--plan", shop.plan, "--output", "json"]
    began = time.monotonic()
    comparing = processes.start("reconcile", [shop.node.program, "reconcile", *scope, *files])
    peak_kib = 0

    def has_ended() -> bool:
        # The resource usage of a child would include the memory of this process before `exec`.
        nonlocal peak_kib
        found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{comparing.child.pid}/status").read_text())
        peak_kib = int(found[1]) if found else peak_kib
        return not comparing.running

    wait_until("the plan", has_ended, seconds=1_800)
    assert comparing.child.returncode == 1
    findings = json.loads(comparing.log())["tables"]["findings"]["rows"]
    figures = {
        "effects": rows,
        "stored_keys": len(keys),
        "seconds": round(time.monotonic() - began, 1),
        "peak_rss_mib": round(peak_kib / 1024, 1),
        "effects_bytes": shop.effects.stat().st_size,
        "plan_bytes": shop.plan.stat().st_size,
    }
    (soak_out / "reconcile.json").write_text(json.dumps(figures, indent=2))
    assert findings[0]["keys"] == len(keys) >= stored
    assert sum(row["keys"] for row in findings) == rows
    assert 0 < peak_kib <= 256 * 1024
