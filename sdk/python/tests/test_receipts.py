"""Receipts of both packages, against one PostgreSQL server. Each language recovers the attempts of the other."""

import asyncio
import base64
import contextlib
import json
import os
import random
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from signal import alarm
from types import SimpleNamespace
from typing import Any, cast

import fastapi
import httpx
import psycopg
import pytest
import receipt_faults
from receipt_faults import LEVELS, check
from receipt_support import (
    AFTER_COMMIT,
    AFTER_RECEIPT,
    AFTER_WORK,
    BEFORE_BEGIN,
    BEFORE_LOCK,
    LANGUAGES,
    Servers,
    Service,
    Shop,
    planted,
)
from support import LIMIT, PACKAGE, REQUEST, background, eventually, free_port, granted, new_name, state_of

from holdfast_client import (
    AsyncClient,
    Checkpoint,
    Envelope,
    Execution,
    FencingToken,
    Request,
    Saga,
    Steps,
    current_execution,
)
from holdfast_client import _receipt_table as table
from holdfast_client._lost_context import warned_at
from holdfast_client.asgi import IdempotencyMiddleware
from holdfast_client.execution import Effects
from holdfast_client.httpx import IdempotentTransport
from holdfast_client.receipts import FencedError, transact

Pair = tuple[Service, Service]
REPOSITORY = PACKAGE.parents[1]
SOAK_OUT = os.environ.get("HOLDFAST_SOAK_OUT")
NO_FENCE = ("(r.epoch, r.sequence) <= ($5, $6)", "true")


@pytest.fixture(scope="module")
def services(shop: Shop) -> Pair:
    return shop.service("python"), shop.service("typescript")


@pytest.fixture(autouse=True)
def without_earlier_warnings() -> None:
    warned_at.clear()


@pytest.fixture(params=LANGUAGES)
def pair(request: pytest.FixtureRequest, services: Pair) -> Iterator[Pair]:
    failed = request.session.testsfailed
    yield services if request.param == "python" else (services[1], services[0])
    if request.session.testsfailed > failed:
        for service in services:
            service.kill()


def test_both_packages_and_the_guide_have_the_same_statements() -> None:
    source = (PACKAGE.parent / "typescript/src/receipt-table.ts").read_text()
    statements = {name: text for name, text in vars(table).items() if name.isupper() and isinstance(text, str)}
    assert dict(re.findall(r"export const (\w+) = `(.*?)`", source, re.DOTALL)) == statements
    assert table.SCHEMA in (REPOSITORY / "docs/guides/receipts.md").read_text()


@pytest.mark.parametrize(
    ("endpoint", "point"),
    [("regrant", AFTER_WORK), ("hold", AFTER_RECEIPT), ("regrant", AFTER_COMMIT), ("hold", AFTER_COMMIT)],
)
def test_a_paused_attempt_neither_blocks_nor_commits_twice(shop: Shop, pair: Pair, endpoint: str, point: int) -> None:
    paused, other = pair
    key = shop.pause(paused, point, endpoint=endpoint)
    if endpoint == "hold":
        assert other.call("recover")[key] == ("completed" if point == AFTER_COMMIT else "released")
    retried, late = other.call("async", key=key, endpoint=endpoint), paused.resume().receive()
    assert ("order" in retried, "order" in late) == (True, point == AFTER_COMMIT)
    check(shop, key, [retried, late])
    headers = shop.db.execute("SELECT headers FROM holdfast_receipts WHERE key = %s", [key]).fetchall()
    assert headers == [([["content-type", "application/json"]],)]


def resume_after_release(shop: Shop, pair: Pair, isolation: str) -> None:
    paused, other = pair
    key = shop.pause(paused, BEFORE_LOCK, isolation=isolation)
    assert other.call("recover")[key] == "released"
    retried, late = other.call("run", key=key, item="pen"), paused.resume().receive()
    check(shop, key, [retried, late])
    assert "FencedError" in late["error"]


@pytest.mark.parametrize("isolation", LEVELS)
def test_a_fence_holds_against_an_older_snapshot(shop: Shop, pair: Pair, isolation: str) -> None:
    resume_after_release(shop, pair, isolation)


def test_the_check_fails_without_the_fence(servers: Servers, tmp_path: Path) -> None:
    with contextlib.closing(Shop(planted(servers, tmp_path, *NO_FENCE))) as shop:
        python, typescript = map(shop.service, LANGUAGES)
        for pair in ((python, typescript), (typescript, python)):
            with pytest.raises(AssertionError, match="has 2 rows"):
                resume_after_release(shop, pair, "read committed")


def test_an_earlier_attempt_does_not_terminate_a_later_one(shop: Shop, pair: Pair) -> None:
    earlier, later = pair
    key = shop.pause(earlier, BEFORE_BEGIN)
    assert later.call("recover")[key] == "released"
    assert "stopped" in later.call("run", key=key, stop_at=AFTER_WORK)
    earlier.resume()
    waits = set[object]()
    waiting = "SELECT xact_start FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    eventually(lambda: waits.update(shop.db.execute(waiting)) or len(waits) > 1 or earlier.has_result())
    result = later.resume().receive()
    check(shop, key, [earlier.receive()])
    assert [result] == shop.orders(key)


def test_a_commit_whose_reply_is_lost(shop: Shop, pair: Pair) -> None:
    (service, other), key = pair, new_name()
    shop.lapse(key, service.call("http", key=key, fail_at=AFTER_COMMIT)["token"])
    assert other.call("recover")[key] == "completed"
    check(shop, key, [])
    key = new_name()
    check(shop, key, [service.call("http", key=key, fail_at=AFTER_COMMIT, again=True)])


def test_failed_work_leaves_no_receipt(shop: Shop, pair: Pair) -> None:
    (service, other), key = pair, new_name()
    result = service.call("http", key=key, sql="SELECT 1/0")
    assert "division" in result["error"]
    shop.lapse(key, result["token"])
    assert (other.call("recover")[key], shop.orders(key)) == ("released", [])


@pytest.mark.parametrize(
    "sql",
    [
        "COMMIT",
        "COMMIT; SELECT 1/0",
        "COMMIT; SELECT pg_terminate_backend(pg_backend_pid())",
        "ROLLBACK; INSERT INTO orders (tenant, key) VALUES ('{}', '{}')",
        "ROLLBACK; INSERT INTO orders (tenant, key) VALUES ('{}', '{}'); COMMIT; SELECT 1/0",
    ],
)
def test_work_that_ends_its_transaction_is_not_repeated(shop: Shop, pair: Pair, sql: str) -> None:
    service, other = pair
    held = new_name()
    regranted = new_name()
    for key, endpoint in ((held, "hold"), (regranted, "regrant")):
        shop.lapse(key, service.call("http", key=key, endpoint=endpoint, sql=sql.format(shop.tenant, key))["token"])
    assert (other.call("recover")[held], state_of(shop.client, held)) == ("failed", "outcome_unknown")
    assert "ended its transaction" in other.call("run", key=regranted, endpoint="regrant")["error"]
    assert len(shop.orders(held)) == len(shop.orders(regranted)) == 1
    # What the guide advises an operator who has undone the effect.
    shop.db.execute("DELETE FROM holdfast_receipts WHERE key = %s AND status IS NULL", [held])
    assert other.call("recover")[held] == "released"


@pytest.mark.parametrize("do", ["run", "async"])
def test_work_writes_nothing_after_its_rollback(shop: Shop, pair: Pair, do: str) -> None:
    key = new_name()
    # The lost session stands for a crash: it leaves no chance to seal the row.
    write = f"""INSERT INTO orders (tenant, key) VALUES ('{shop.tenant}', '{key}'); COMMIT;
        SELECT pg_terminate_backend(pg_backend_pid())"""
    result = pair[0].call(do, key=key, sql="ROLLBACK", next_sql=write)
    assert shop.orders(key) == []
    assert "ended its transaction" in result["error"]
    assert "order" in pair[0].call(do, key=new_name(), sql="SAVEPOINT s; ROLLBACK TO s", next_sql="SELECT 1")


def test_a_receipt_has_the_epoch_of_its_grant(shop: Shop, pair: Pair) -> None:
    key = new_name()
    pair[0].call("run", key=key)
    assert shop.db.execute("SELECT epoch FROM holdfast_receipts WHERE key = %s", [key]).fetchall() == [(1,)]


def test_the_work_has_its_own_settings(pair: Pair) -> None:
    settings = "(current_setting('lock_timeout'), current_setting('transaction_isolation'))"
    sql = f"SELECT 1 / ({settings} = ('0', 'serializable'))::int"
    assert "order" in pair[0].call("run", key=new_name(), sql=sql, isolation="serializable")


def test_a_receipt_that_is_too_large_still_completes_its_key(shop: Shop, pair: Pair) -> None:
    key = new_name()
    shop.lapse(key, pair[0].call("http", key=key, fail_at=AFTER_COMMIT, padding=2**20)["token"])
    assert pair[1].call("recover")[key] == "completed"


def test_an_old_receipt_does_not_answer_another_request(shop: Shop, services: Pair) -> None:
    keys = [new_name(), new_name()]
    for service, key in zip(services, keys, strict=True):
        assert "order" in service.call("run", key=key, endpoint="brief")
    for service, key in zip(services, keys, strict=True):
        eventually(lambda key=key: state_of(shop.client, key) == "absent")
        shop.lapse(key, granted(shop.client.reserve(key, Request.json("pen"), endpoint="hold")).token)
        assert service.call("recover")[key] == "released"
        assert [service.call("run", key=key, item="pen")] == shop.orders(key)[1:]


def test_the_worker_leaves_keys_that_receipts_cannot_decide(shop: Shop, pair: Pair) -> None:
    worker = pair[0]
    plain, saga, old = (
        granted(shop.client.reserve(new_name(), REQUEST, endpoint=endpoint)) for endpoint in ("plain", "hold", "hold")
    )
    saga.checkpoint(Checkpoint("charged"))
    for grant in (plain, saga, old):
        shop.lapse(grant.key, grant.token)
    assert worker.call("recover", since=time.time() + LIMIT)[old.key] == "skipped"
    assert worker.call("recover", fail_at=BEFORE_LOCK)[old.key] == "failed"
    assert worker.call("recover")[old.key] == "released"
    assert {state_of(shop.client, grant.key) for grant in (plain, saga)} == {"outcome_unknown"}
    for endpoints in ("hold", ["default"], [""]):
        assert "list of names" in worker.call("recover", endpoints=endpoints)["error"]


def test_prune_keeps_the_receipts_of_unfinished_keys(shop: Shop, pair: Pair) -> None:
    (service, worker), old, young = pair, new_name(), new_name()
    for key in (old, young):
        service.call("run", key=key)
    held = shop.pause(service, AFTER_COMMIT)
    aged = "UPDATE holdfast_receipts SET written_at = now() - interval '2 days' WHERE key IN (%s, %s)"
    shop.db.execute(aged, [old, held])
    assert worker.call("prune", older_than=86_400) == {"removed": 1}
    assert worker.call("recover")[held] == "completed"
    assert worker.call("prune", older_than=86_400) == {"removed": 1}
    check(shop, held, [service.resume().receive()])


def attempt(key: str, fencing: str, home: str = "eu", region: str = "eu") -> Any:
    """A flagged execution, as a cluster of several regions grants it."""
    claims = b"\x01\x22\x02%b\x2a\x02%b\x3a\x03\x1a\x01f\x42\x01e" % (home.encode(), region.encode())
    token = f"{fencing}.{base64.urlsafe_b64encode(claims + bytes(16)).decode().rstrip('=')}"
    facts = {"tenant": "regions", "key": key, "token": token, "fencing": FencingToken.parse(fencing)}
    return SimpleNamespace(**facts, _effects=Effects(), possible_duplicate=True, disposition=None, remaining=lambda: 1)


@pytest.mark.parametrize(
    ("first", "second", "is_fenced"),
    [
        ("1.10 eu eu", "1.9 eu eu", True),
        ("2.1 eu us", "1.900 eu eu", True),
        (f"1.{2**64 - 1} eu eu", "2.1 eu us", False),
        ("3.7 eu eu", "1.1 us us", False),
        ("0.9 eu eu", "0.8 eu eu", True),
        ("0.9 eu eu", "0.8 eu us", False),
        ("1.9 eu eu", "0.1 eu eu", False),
    ],
)
def test_tokens_compare_within_one_origin(shop: Shop, first: str, second: str, is_fenced: bool) -> None:
    key, nothing = new_name(), cast(Envelope, None)
    with pytest.raises(TypeError, match="return an Envelope"):
        transact(shop.db, attempt(key, *first.split()), lambda: nothing)
    with pytest.raises(FencedError) if is_fenced else contextlib.nullcontext():
        transact(shop.db, attempt(key, *second.split()), lambda: Envelope(202))
    assert transact(shop.db, attempt(key, *first.split()), lambda: Envelope(201)).status == (201 if is_fenced else 202)


@pytest.mark.usefixtures("servers")
def test_both_packages_read_tokens_alike() -> None:
    grants = [attempt("k", "0.8", "eu", "us"), attempt("k", f"2.{2**64 - 1}"), attempt("k", "1.1")]
    grants[2].token = (REPOSITORY / "tests/golden/token-v1.txt").read_text().strip()
    program = """for (const [token, text] of JSON.parse(process.argv[1])) {
        const fencing = require("./index.js").FencingToken.parse(text);
        console.log(require("./receipt-table.js").rowOf({ tenant: "regions", key: "k", token, fencing }).label);
    }"""
    tokens = json.dumps([(grant.token, str(grant.fencing)) for grant in grants])
    labels = subprocess.check_output(["node", "-e", program, tokens], cwd=PACKAGE.parent / "typescript/dist/cjs")
    assert labels.decode().splitlines() == [table.Row(grant).label for grant in grants]


def test_no_work_runs_in_an_open_transaction_or_after_the_lease(shop: Shop) -> None:
    execution = attempt(new_name(), "1.1")
    with shop.db.transaction(), pytest.raises(ValueError, match="commit it first"):
        transact(shop.db, execution, pytest.fail)
    execution.remaining = lambda: 0
    with pytest.raises(FencedError):
        transact(shop.db, execution, pytest.fail)


def test_a_connection_without_an_encoding_is_told_what_to_set(servers: Servers) -> None:
    with (
        psycopg.connect(servers.database, client_encoding="sql_ascii") as db,
        pytest.raises(TypeError, match="client_encoding=utf8"),
    ):
        transact(db, attempt(new_name(), "1.1"), pytest.fail)


def test_work_in_a_pipeline_is_not_taken_for_ended(shop: Shop) -> None:
    def work() -> Envelope:
        shop.db.cursor().executemany("SELECT %s", [[1], [2]])
        [(status,)] = shop.db.execute("SELECT 201")
        return Envelope(status)

    for mode in (contextlib.nullcontext, shop.db.pipeline):
        with mode():
            assert transact(shop.db, attempt(new_name(), "1.1"), work).status == 201


def test_a_receipt_within_a_step_leaves_the_key_of_a_running_saga_to_lapse(shop: Shop) -> None:
    def effect(execution: Execution) -> Envelope:
        def order(steps: Steps, _: None) -> Envelope:
            steps.step("order", lambda _: transact(shop.db, execution, lambda: Envelope(201)).status)
            return Envelope.json(201, execution.disposition)

        return Saga("order", order).run(None, execution)

    assert shop.client.run(new_name(), REQUEST, effect).envelope.parse_json() == "lapses"


def receipts_of(shop: Shop, key: str) -> list[int]:
    return [status for (status,) in shop.db.execute("SELECT status FROM holdfast_receipts WHERE key = %s", [key])]


def test_a_receipt_follows_work_into_an_executor(
    shop: Shop, servers: Servers, caplog: pytest.LogCaptureFixture
) -> None:
    key = new_name()

    def write() -> int:
        return transact(shop.db, current_execution(), lambda: Envelope(201)).status

    async def order() -> int:
        return await asyncio.get_running_loop().run_in_executor(None, write)

    async def main() -> None:
        app = fastapi.FastAPI()
        app.post("/")(order)
        async with AsyncClient(servers.store) as client:
            caller = httpx.AsyncClient(transport=httpx.ASGITransport(IdempotencyMiddleware(app, client)))
            for headers in ({"idempotency-key": key}, {}):
                assert (await caller.post("http://shop.test/", headers=headers)).json() == 201

    # The request without a key runs beside an execution, and is not taken for a part of it.
    beside = threading.Thread(target=lambda: asyncio.run(main()))
    shop.client.run(new_name(), REQUEST, lambda _: beside.start() or beside.join() or Envelope(204))
    assert (receipts_of(shop, key), caplog.text) == ([201], "")


def test_work_in_an_executor_does_not_get_the_receipt_of_other_work(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    def write(status: int) -> int:
        return transact(shop.db, current_execution(), lambda: Envelope(status)).status

    def effect(_: Execution) -> Envelope:
        with ThreadPoolExecutor(1) as pool:
            assert list(pool.map(write, (201, 202))) == [201, 202]
        assert write(203) == 203
        return Envelope(204)

    shop.client.run(new_name(), REQUEST, effect)
    assert "writes no receipt" in caplog.text


def test_a_thread_without_its_execution_is_reported(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    def work() -> None:
        transact(shop.db, current_execution(), lambda: Envelope(201))
        bank = httpx.MockTransport(lambda _: httpx.Response(201))
        httpx.Client(transport=IdempotentTransport(bank)).post("http://bank.test/")

    thread = threading.Thread(target=work)
    shop.client.run(new_name(), REQUEST, lambda _: thread.start() or thread.join() or Envelope(204))
    assert "writes no receipt" in caplog.text
    assert "gets a random key" in caplog.text


def test_the_guide_runs_as_written(servers: Servers, tmp_path: Path) -> None:
    ports, database = [free_port(), free_port()], servers.database.replace("user=shop", "user=guide")
    text = (REPOSITORY / "docs/guides/receipts.md").read_text()
    text = text.replace("3000", str(ports[1])).replace("127.0.0.1:7400", servers.store)
    for code, name in re.findall(r"```(?:python|js)\n(\S+ (\S+)\n.*?)```", text, re.DOTALL):
        (tmp_path / name).write_text(code)
    modules, package = tmp_path / "node_modules", servers.sdk / "typescript"
    modules.mkdir()
    (modules / "holdfast-client").symlink_to(package)
    for name in ("express", "pg"):
        (modules / name).symlink_to(package / "node_modules" / name)
    environment = {**os.environ, "DATABASE_URL": database, "PYTHONDONTWRITEBYTECODE": ""}
    flask = [sys.executable, "-m", "flask", "--app", "shop", "run", "--port", str(ports[0])]
    with psycopg.connect(database, autocommit=True) as db, httpx.Client(trust_env=False, timeout=LIMIT) as caller:
        db.execute(re.findall(r"```sql\n(.*?)```", text, re.DOTALL)[0])
        for command, port in zip((flask, ["node", "shop.mjs"]), ports, strict=True):
            log, key = tmp_path / "log", {"idempotency-key": new_name()}
            with background(command, log, cwd=tmp_path, env=environment):
                eventually(lambda log=log: re.search("Running on|listening", log.read_text()))
                url = f"http://127.0.0.1:{port}/orders"
                first, retry, keyless = (caller.post(url, json={"item": "pen"}, headers=h) for h in (key, key, {}))
            assert (first.status_code, first.headers["content-type"]) == (201, "application/json")
            assert first.json() == retry.json() == {"order": keyless.json()["order"] - 1}
        for command in ([sys.executable, "worker.py"], ["node", "worker.mjs"]):
            subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=LIMIT)
        assert db.execute("SELECT status FROM holdfast_receipts").fetchall() == [(201,), (201,)]


def test_random_kills(servers: Servers, tmp_path: Path) -> None:
    seed = int(os.environ.get("SEED") or random.randrange(10**6))
    sys.stdout.write(f"SEED={seed}\n")
    if not SOAK_OUT:
        receipt_faults.run(servers, seed, 1)
        return
    alarm(3600)

    def run(servers: Servers) -> Counter[str]:
        with ThreadPoolExecutor() as lanes:
            return sum(lanes.map(receipt_faults.run, [servers] * 2, (seed, seed + 1), (250, 250)), Counter[str]())

    figures: dict[str, object] = {"seed": seed, **dict(sorted(run(servers).items()))}
    for name, bug, symptom in (
        ("without the fence", NO_FENCE, "has 2 rows"),
        ("without termination", ("pg_terminate_backend(pid)", "pid"), "waits for an operator"),
    ):
        with pytest.raises(AssertionError, match=symptom) as failure:
            run(planted(servers, tmp_path / name, *bug))
        figures[name] = str(failure.value).partition(":")[0]
    Path(SOAK_OUT, "receipts.json").write_text(json.dumps(figures, indent=2) + "\n")
