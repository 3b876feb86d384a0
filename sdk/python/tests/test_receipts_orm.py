"""Receipts within the transactions of SQLAlchemy and Django."""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any, cast

import psycopg
import pytest
import sqlalchemy
from django import test, urls
from django.db import connections, models, transaction
from psycopg.conninfo import conninfo_to_dict
from receipt_support import AFTER_WORK, Servers, Shop
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from support import example, new_name

from holdfast_client import Envelope, Execution, Request, Result, current_execution
from holdfast_client.django import to_response
from holdfast_client.receipts import SCHEMA, atransact, transact


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str]
    key: Mapped[str]


class Orm:
    """One order, written with either ORM."""

    def __init__(self, shop: Shop, db: Any, atomic: Callable[[], Any], add: Callable[..., object]) -> None:
        self.shop = shop
        self.db = db
        self.atomic = atomic
        self.key = new_name()
        self._add = add

    def work(self) -> Envelope:
        self._add(tenant=self.shop.tenant, key=self.key)
        return Envelope.json(201, "100% paid")

    def order(self, execution: Execution | None) -> Envelope:
        return transact(self.db, execution, self.work)

    def order_within(self, execution: Execution) -> Envelope:
        with self.atomic():
            return self.order(execution)

    def run(self, effect: Callable[[Execution], Envelope]) -> Result:
        return self.shop.client.run(self.key, Request.json("book"), effect, endpoint="regrant", lease=600)

    def crash_after(self, effect: Callable[[Execution], object]) -> None:
        def crash(execution: Execution) -> Envelope:
            try:
                effect(execution)
            finally:
                self.shop.lapse(self.key, execution.token)
            raise InterruptedError

        with pytest.raises(InterruptedError):
            self.run(crash)

    def send(self, statement: str) -> None:
        if isinstance(self.db, Session):
            self.db.flush()
            self.db.execute(sqlalchemy.text(statement))
        else:
            self.db.cursor().execute(statement)

    def count(self) -> int:
        return len(self.shop.orders(self.key))


def url_of(servers: Servers) -> str:
    return servers.database.replace("postgresql:", "postgresql+psycopg:")


@pytest.fixture
def alchemy(servers: Servers, shop: Shop) -> Iterator[Orm]:
    def add(**columns: str) -> None:
        session.add(Order(**columns))

    with Session(sqlalchemy.create_engine(url_of(servers), poolclass=sqlalchemy.NullPool)) as session:
        yield Orm(shop, session, session.begin, add)


@functools.cache
def django_model() -> Any:
    meta = type("Meta", (), {"app_label": "shop", "db_table": "orders"})
    columns: dict[str, Any] = {"tenant": models.TextField(), "key": models.TextField()}
    return type("Order", (models.Model,), {"__module__": __name__, "Meta": meta, **columns})


@pytest.fixture
def django(servers: Servers, shop: Shop, database: object, monkeypatch: pytest.MonkeyPatch) -> Iterator[Orm]:
    known: Any = connections
    own = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "OPTIONS": conninfo_to_dict(servers.database)}
    monkeypatch.setitem(known.settings, "shop", known.settings["default"] | own)
    with contextlib.closing(known["shop"]) as db:
        yield Orm(shop, db, lambda: transaction.atomic("shop"), django_model().objects.using("shop").create)


@pytest.fixture(params=["alchemy", "django"])
def orm(request: pytest.FixtureRequest) -> Orm:
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize("is_joined", [False, True])
def test_the_retry_of_a_crash_gets_the_receipt(orm: Orm, is_joined: bool) -> None:
    effect = orm.order_within if is_joined else orm.order
    orm.crash_after(effect)
    assert orm.count() == 1
    assert (orm.run(effect), orm.count()) == (Result(Envelope.json(201, "100% paid"), "executed"), 1)


def test_work_without_an_execution_is_committed(orm: Orm) -> None:
    assert (orm.order(None).status, orm.count()) == (201, 1)


def test_a_success_that_was_rolled_back_is_not_stored(orm: Orm) -> None:
    def effect(execution: Execution) -> Envelope:
        with contextlib.suppress(OSError), orm.atomic():
            orm.order(execution)
            raise OSError
        with orm.atomic():
            return Envelope(201)

    assert (orm.run(effect).status, orm.count()) == ("unknown", 0)


@pytest.mark.parametrize("statement", ["SELECT 1/0", "ROLLBACK TO earlier", "ROLLBACK"])
def test_a_commit_without_the_receipt_stores_nothing(
    orm: Orm, statement: str, caplog: pytest.LogCaptureFixture
) -> None:
    def effect(execution: Execution) -> Envelope:
        with orm.atomic():
            orm.send("SAVEPOINT earlier")
            response = orm.order(execution)
            with contextlib.suppress(Exception):
                orm.send(statement)
        return response

    assert (orm.run(effect).status, orm.count()) == ("unknown", 0)
    assert "receipt was not committed" in caplog.text


def test_a_receipt_is_found_after_a_local_search_path(orm: Orm) -> None:
    def effect(execution: Execution) -> Envelope:
        with orm.atomic():
            orm.send("SET search_path = public")
            orm.send("SET LOCAL search_path = shop")
            return orm.order(execution)

    assert (orm.run(effect).status, orm.count()) == ("executed", 1)


@pytest.mark.parametrize("mode", ["conditional_savepoint", "create_savepoint"])
@pytest.mark.parametrize("begins", [False, True])
@pytest.mark.parametrize("commits", [False, True])
def test_a_session_in_the_transaction_of_its_connection(
    alchemy: Orm, mode: Any, begins: bool, commits: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def effect(execution: Execution) -> Envelope:
        order = Order(tenant=execution.tenant, key=execution.key)
        with alchemy.db.bind.connect() as connection:
            connection.exec_driver_sql("SET search_path = shop")
            session = Session(connection, join_transaction_mode=mode)
            with session, session.begin() if begins else contextlib.nullcontext():
                response = transact(session, execution, lambda: session.add(order) or Envelope(201))
            if commits:
                connection.commit()
        return response

    assert (alchemy.run(effect).status, alchemy.count()) == (("executed", 1) if commits else ("unknown", 0))
    assert ("receipt was not committed" in caplog.text) != commits


def test_a_function_in_a_pool_repeats_its_transaction(alchemy: Orm) -> None:
    def order_twice() -> Envelope:
        with contextlib.suppress(OSError), alchemy.atomic():
            alchemy.order(current_execution())
            raise OSError
        with alchemy.atomic():
            alchemy.order(current_execution())
            return alchemy.order(current_execution())

    with ThreadPoolExecutor() as pool:
        assert (alchemy.run(lambda _: pool.submit(order_twice).result()).status, alchemy.count()) == ("executed", 2)


@pytest.mark.parametrize(("divisor", "status"), [(1, "executed"), (0, "unknown")])
def test_the_commit_of_an_async_session_is_checked(alchemy: Orm, servers: Servers, divisor: int, status: str) -> None:
    async def order(execution: Execution) -> Envelope:
        engine = create_async_engine(url_of(servers), poolclass=sqlalchemy.NullPool)
        async with AsyncSession(engine) as session, session.begin():
            response = await atransact(session, execution, lambda: asyncio.sleep(0, Envelope(201)))
            with contextlib.suppress(Exception):
                await session.execute(sqlalchemy.text(f"SELECT 1/{divisor}"))
        return response

    assert alchemy.run(lambda execution: asyncio.run(order(execution))).status == status


def test_failed_work_is_undone_although_the_caller_commits(orm: Orm) -> None:
    def effect(execution: Execution) -> None:
        with orm.atomic(), pytest.raises(ValueError, match="within"):
            transact(orm.db, execution, lambda: orm.work() and orm.order(execution))

    orm.crash_after(effect)
    assert (orm.count(), orm.run(orm.order).status, orm.count()) == (0, "executed", 1)


def test_a_paused_attempt_is_ended_from_within_a_transaction(orm: Orm) -> None:
    orm.shop.pause(orm.shop.service("typescript"), AFTER_WORK, key=orm.key, endpoint="regrant")
    assert (orm.run(orm.order_within).status, orm.count()) == ("executed", 1)


@pytest.mark.parametrize("rolls_back", [False, True])
def test_work_that_commits_its_session_is_not_repeated(alchemy: Orm, rolls_back: bool) -> None:
    def work() -> Envelope:
        if rolls_back:
            alchemy.db.rollback()
        response = alchemy.work()
        alchemy.db.commit()
        return response

    def effect(execution: Execution) -> None:
        with pytest.raises(RuntimeError, match="ended its transaction"):
            transact(alchemy.db, execution, work)

    for _ in range(2):
        alchemy.crash_after(effect)
    assert alchemy.count() == (0 if rolls_back else 1)


def test_work_writes_nothing_after_a_statement_that_rolls_back(orm: Orm) -> None:
    def work() -> Envelope:
        orm.send("ROLLBACK")
        response = orm.work()
        orm.send("COMMIT")
        return response

    def effect(execution: Execution) -> None:
        with pytest.raises(RuntimeError, match="ended its transaction"):
            transact(orm.db, execution, work)

    orm.crash_after(effect)
    with pytest.raises(RuntimeError, match="ended its transaction"):
        orm.run(orm.order)
    assert orm.count() == 0
    assert (orm.order(None).status, orm.count()) == (201, 1)


def test_a_failed_flush_leaves_the_key_to_its_retry(alchemy: Orm) -> None:
    def effect(execution: Execution) -> None:
        with pytest.raises(Exception, match="out of range"):
            transact(alchemy.db, execution, lambda: alchemy.db.add(Order(id=2**40)) or alchemy.work())

    alchemy.crash_after(effect)
    assert (alchemy.run(alchemy.order).status, alchemy.count()) == ("executed", 1)


def test_a_receipt_leaves_the_lock_timeout_of_the_caller(alchemy: Orm) -> None:
    def effect(execution: Execution) -> Envelope:
        with alchemy.atomic():
            alchemy.order(execution)
            return Envelope.json(200, alchemy.db.scalar(sqlalchemy.text("SHOW lock_timeout")))

    alchemy.crash_after(alchemy.order)
    assert alchemy.run(effect).envelope.parse_json() == "0"


def test_an_async_session(alchemy: Orm, servers: Servers) -> None:
    async def order(execution: Execution) -> Envelope:
        async def work() -> Envelope:
            await session.execute(sqlalchemy.select(1))
            session.add(Order(tenant=execution.tenant, key=execution.key))
            return Envelope(201)

        async with AsyncSession(create_async_engine(url_of(servers), poolclass=sqlalchemy.NullPool)) as session:
            await session.execute(sqlalchemy.select(1))
            return await atransact(session, execution, work)

    alchemy.crash_after(lambda execution: asyncio.run(order(execution)))
    assert (alchemy.run(lambda execution: asyncio.run(order(execution))).status, alchemy.count()) == ("executed", 1)


def test_the_bare_connection_of_a_session_is_reported(alchemy: Orm, caplog: pytest.LogCaptureFixture) -> None:
    transact(alchemy.db.connection().connection.driver_connection, None, alchemy.work)
    assert "pass the Session" in caplog.text


def test_get_or_create_under_atomic_requests(django: Orm) -> None:
    def work() -> Envelope:
        order, _ = django_model().objects.using("shop").get_or_create(tenant=django.shop.tenant, key=django.key)
        return Envelope.json(201, {"order": order.id})

    def view(_request: object) -> Any:
        assert django.db.in_atomic_block
        return to_response(transact(django.db, current_execution(), work))

    routes: Any = ModuleType("routes")
    routes.urlpatterns = [urls.path("", view)]
    with test.override_settings(ROOT_URLCONF=routes, HOLDFAST={"client": django.shop.client}):
        for status in ("executed", "replayed"):
            response = cast(Any, test.Client()).post("/", headers={"idempotency-key": django.key})
            assert (response["idempotency-status"], [response.json()]) == (status, django.shop.orders(django.key))


def test_the_example(alchemy: Orm, servers: Servers) -> None:
    place = example("../receipts.md", "orders.py", servers.store)["place"]
    result = alchemy.run(lambda _: place(alchemy.db, Order(tenant=alchemy.shop.tenant, key=alchemy.key)))
    assert [result.envelope.parse_json()] == alchemy.shop.orders(alchemy.key)


def test_asyncpg_is_refused_before_the_work(servers: Servers, shop: Shop) -> None:
    url, key = url_of(servers).replace("+psycopg", "+asyncpg"), new_name()
    calls: list[Execution | None] = []

    async def order(execution: Execution | None) -> Envelope:
        async def work() -> Envelope:
            calls.append(execution)
            session.add(Order(tenant=shop.tenant, key=key))
            await session.flush()
            return Envelope(201)

        async with AsyncSession(create_async_engine(url, poolclass=sqlalchemy.NullPool)) as session:
            return await atransact(session, execution, work)

    with pytest.raises(TypeError, match=r"asyncpg: use postgresql\+psycopg"):
        shop.client.run(key, Request.json("book"), lambda execution: asyncio.run(order(execution)), endpoint="regrant")
    # Without a receipt, any driver works.
    asyncio.run(order(None))
    assert (calls, len(shop.orders(key))) == ([None], 1)


@pytest.fixture(scope="module")
def restricted_tables(servers: Servers) -> None:
    """Tables of receipts that the login reads only in the role `clerk`, or with the setting `app.tenant`."""
    with psycopg.connect(servers.database, user="postgres") as db:
        db.execute(f"""
            CREATE ROLE clerk; ALTER ROLE shop NOINHERIT; GRANT clerk TO shop;
            GRANT USAGE ON SCHEMA shop TO clerk; GRANT ALL ON shop.orders, shop.orders_id_seq TO clerk;
            CREATE SCHEMA plain AUTHORIZATION clerk; CREATE SCHEMA partitioned AUTHORIZATION clerk;
            CREATE SCHEMA secured AUTHORIZATION shop;
            SET ROLE clerk;
            SET search_path = plain; {SCHEMA};
            SET search_path = partitioned; {SCHEMA} PARTITION BY LIST (tenant);
            CREATE TABLE others PARTITION OF holdfast_receipts DEFAULT;
            SET ROLE shop;
            SET search_path = secured; {SCHEMA};
            ALTER TABLE holdfast_receipts ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
            CREATE POLICY own ON holdfast_receipts USING (tenant = current_setting('app.tenant', true))""")


@pytest.mark.usefixtures("restricted_tables")
@pytest.mark.parametrize("schema", ["plain", "partitioned", "secured"])
@pytest.mark.parametrize("last", ["SELECT 1", "SELECT 1/0", "ROLLBACK TO earlier"])
def test_rights_that_end_with_the_transaction(orm: Orm, schema: str, last: str) -> None:
    def effect(execution: Execution) -> Envelope:
        with orm.atomic():
            orm.send(f"SET LOCAL app.tenant = '{execution.tenant}'" if schema == "secured" else "SET LOCAL ROLE clerk")
            orm.send(f"SET LOCAL search_path = {schema}, shop")
            orm.send("SAVEPOINT earlier")
            response = orm.order(execution)
            with contextlib.suppress(Exception):
                orm.send(last)
        return response

    if last == "SELECT 1":
        assert orm.run(effect).status == "executed"
        assert (orm.run(effect).status, orm.count()) == ("replayed", 1)
    else:
        assert (orm.run(effect).status, orm.count()) == ("unknown", 0)


@pytest.mark.usefixtures("restricted_tables")
def test_a_local_role_in_an_async_session(alchemy: Orm, servers: Servers) -> None:
    async def order(execution: Execution) -> Envelope:
        engine = create_async_engine(url_of(servers), poolclass=sqlalchemy.NullPool)
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(sqlalchemy.text("SET LOCAL ROLE clerk; SET LOCAL search_path = plain"))
            return await atransact(session, execution, lambda: asyncio.sleep(0, Envelope(201)))

    assert alchemy.run(lambda execution: asyncio.run(order(execution))).status == "executed"


def test_a_borrowed_receipt_that_was_removed_stores_nothing(alchemy: Orm) -> None:
    def effect(execution: Execution) -> Envelope:
        with ThreadPoolExecutor() as pool, alchemy.atomic(), contextlib.suppress(ZeroDivisionError):
            pool.submit(lambda: alchemy.order(current_execution())).result()
            transact(alchemy.db, execution, lambda: Envelope(1 // 0))
        return Envelope(201)

    assert alchemy.run(effect).status == "unknown"
