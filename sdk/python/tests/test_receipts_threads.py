"""Several transactions in one request of Flask, some of them in a thread pool."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from unittest.mock import Mock

import flask
import psycopg
import pytest
from receipt_support import Servers, Shop
from support import LIMIT, REQUEST, example, new_name

from holdfast_client import Envelope, Execution, current_execution
from holdfast_client._lost_context import warned_at
from holdfast_client.flask import protect
from holdfast_client.receipts import ReceiptWorker, transact

Find = Callable[[], Execution | None]
either_argument = pytest.mark.parametrize("find", [current_execution, lambda: None], ids=["current", "none"])


class Checkout:
    """The requests of one key. `/orders` is `critical`, `/regranted` has `regrant`, and other paths have no policy."""

    def __init__(self, servers: Servers, shop: Shop, pool: ThreadPoolExecutor) -> None:
        self.pool = pool
        self._database = servers.database
        self._shop = shop
        self._key = new_name()
        self._token = ""

    def write(self, item: str, find: Find = current_execution, before: Callable[[], object] = object) -> bytes:
        def work() -> Envelope:
            before()
            db.execute("INSERT INTO orders (key, item) VALUES (%s, %s)", [self._key, item])
            return Envelope(201, item.encode())

        with psycopg.connect(self._database) as db:
            return transact(db, find(), work).body

    def post(self, handler: Callable[[], bytes], status: int = 201, path: str = "/orders") -> tuple[int, str]:
        def view() -> tuple[bytes, int]:
            execution = current_execution()
            assert execution
            self._token = execution.token
            return handler(), status

        app = flask.Flask(__name__)
        protect(app, self._shop.client)
        app.post(path)(view)
        response = app.test_client().post(path, headers={"idempotency-key": self._key}, buffered=True)
        return response.status_code, response.text

    def recover(self) -> str:
        self._shop.lapse(self._key, self._token)
        since = datetime.fromtimestamp(0, UTC)
        worker = ReceiptWorker(self._shop.client, "test", endpoints=["POST /orders", "POST /plain"], since=since)
        return next(each.status for each in worker.recover(self._shop.db) if each.key == self._key)

    def items(self) -> list[str]:
        rows = self._shop.db.execute("SELECT item FROM orders WHERE key = %s ORDER BY item", [self._key])
        return [item for (item,) in rows]


@pytest.fixture
def checkout(servers: Servers, shop: Shop) -> Iterator[Checkout]:
    warned_at.clear()
    with ThreadPoolExecutor(1) as pool:
        yield Checkout(servers, shop, pool)


@either_argument
def test_all_transactions_of_a_function_run(checkout: Checkout, find: Find, caplog: pytest.LogCaptureFixture) -> None:
    def write_all() -> bytes:
        return b"".join(checkout.write(item, find) for item in "abc")

    assert checkout.post(lambda: checkout.pool.submit(write_all).result()) == (201, "abc")
    assert checkout.items() == ["a", "b", "c"]
    assert "writes no receipt" in caplog.text


def test_none_takes_no_receipt(checkout: Checkout) -> None:
    checkout.post(lambda: checkout.pool.submit(checkout.write, "audit", lambda: None).result(), 500)
    assert checkout.recover() == "released"


def test_the_only_transaction_keeps_its_receipt(checkout: Checkout) -> None:
    checkout.post(lambda: checkout.pool.submit(checkout.write, "order").result(), 500)
    assert (checkout.recover(), checkout.post(pytest.fail)) == ("completed", (201, "order"))


@either_argument
@pytest.mark.parametrize("path", ["/orders", "/regranted"])
def test_the_order_after_an_audit_has_the_receipt(checkout: Checkout, find: Find, path: str) -> None:
    def handler() -> bytes:
        checkout.pool.submit(checkout.write, "audit", find).result()
        return checkout.write("order")

    assert checkout.post(handler, 500, path) == (500, "order")
    if path == "/orders":
        assert checkout.recover() == "completed"
    assert (checkout.post(handler, 201, path), checkout.items().count("order")) == ((201, "order"), 1)


@either_argument
def test_a_failed_order_is_not_completed_by_its_audit(checkout: Checkout, find: Find) -> None:
    def handler() -> bytes:
        checkout.pool.submit(checkout.write, "audit", find).result()
        return checkout.write("order", before=lambda: 1 / 0)

    checkout.post(handler)
    assert (checkout.recover(), checkout.items()) == ("released", ["audit"])


def test_an_order_waits_for_a_running_audit(checkout: Checkout, shop: Shop) -> None:
    has_begun = threading.Event()

    def outlast_the_lock_timeout() -> None:
        has_begun.set()
        shop.db.execute("SELECT pg_sleep(0.4)")

    def handler() -> bytes:
        checkout.pool.submit(checkout.write, "audit", before=outlast_the_lock_timeout)
        assert has_begun.wait(LIMIT)
        return checkout.write("order")

    assert (checkout.post(handler), checkout.items()) == ((201, "order"), ["audit", "order"])


def test_a_second_call_raises(checkout: Checkout) -> None:
    def handler() -> bytes:
        first = checkout.write("a")
        with pytest.raises(RuntimeError, match="a second time"):
            checkout.write("b")
        return first

    assert (checkout.post(handler), checkout.items()) == ((201, "a"), ["a"])


@pytest.mark.parametrize(
    ("fails", "recovery"), [("in it", "released"), ("after it", "completed"), ("by 500", "completed")]
)
def test_without_a_policy_the_worker_recovers_a_failure(checkout: Checkout, fails: str, recovery: str) -> None:
    def handler() -> bytes:
        written = checkout.write("order", before=lambda: 1 / (fails != "in it"))
        assert fails != "after it"
        return written

    assert (checkout.post(handler, 500, "/plain")[0], checkout.recover()) == (500, recovery)
    retry = checkout.post(lambda: checkout.write("order"), 201, "/plain")
    assert (retry, checkout.items()) == ((201, "order"), ["order"])


def test_the_example_of_a_pool_writes_a_receipt(servers: Servers, shop: Shop) -> None:
    place, key = example("../receipts.md", "pooled.py", servers.store)["place"], new_name()
    notify = Mock()

    def work() -> Envelope:
        shop.db.execute("INSERT INTO orders (tenant, key) VALUES (%s, %s)", [shop.tenant, key])
        return Envelope(201)

    with ThreadPoolExecutor() as pool:
        result = shop.client.run(key, REQUEST, lambda _: place(pool, shop.db, work, notify))
    assert (result.status, notify.call_count, len(shop.orders(key))) == ("executed", 1, 1)
    assert shop.db.execute("SELECT status FROM holdfast_receipts WHERE key = %s", [key]).fetchall() == [(201,)]
