"""Celery's own features around protected tasks, with a worker in a thread and a broker in memory."""

# pyright: reportMissingTypeStubs=false

import operator
from collections.abc import Iterator
from typing import Any, cast
from unittest.mock import Mock

import celery
import celery.app.base
import flask
import pytest
from celery.contrib.testing import worker
from celery.exceptions import Ignore, OperationalError, Reject, Retry, SoftTimeLimitExceeded
from django.db import transaction
from kombu.connection import Connection
from kombu.entity import Exchange, Queue
from support import LIMIT, eventually, new_name, state_of

import holdfast_client.celery
from holdfast_client import Client, Envelope, Grant, HoldfastError, Limited, NotExecutedError, NotNow, current_execution
from holdfast_client._core import jobs
from holdfast_client.celery import idempotent_task


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    drain_events = vars(Connection)["drain_events"]

    def drain_briefly(connection: object, **_: object) -> object:
        return drain_events(connection, timeout=0.02)

    # A worker would take 2 s to notice a stop or a requeued message.
    monkeypatch.setattr(Connection, "drain_events", drain_briefly)
    app: Any = celery.Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.task_default_queue = new_name()
    app.conf.broker_transport_options = {"polling_interval": 0.01}
    app.conf.worker_hijack_root_logger = False
    app.conf.worker_prefetch_multiplier = 0
    app.conf.worker_timer_precision = 0.02
    with app:
        yield app


@pytest.fixture
def base(client: Client) -> Any:
    """A task that waits for this lease fails its test."""
    return idempotent_task(client, key=str, lease=600, repeatable=True)


def working(app: Any) -> Any:
    return cast(Any, worker).start_worker(app, loglevel="warning", perform_ping_check=False, shutdown_timeout=LIMIT)


def result_of(sent: Any) -> Any:
    return sent.get(timeout=LIMIT / 2, interval=0.01, disable_sync_subtasks=False)


def is_flagged() -> bool:
    execution = current_execution()
    assert execution, "the task runs unprotected"
    return execution.possible_duplicate


def test_not_now_of_an_inner_task_flags_the_outer_one(app: Any, base: Any) -> None:
    flags: list[bool] = []

    @app.task(base=base, shared=False)
    def mail(_order: int) -> bool:
        if len(flags) == 1:
            raise NotNow(0)
        return is_flagged()

    @app.task(base=base, shared=False)
    def charge(order: int) -> bool:
        flags.append(is_flagged())
        return mail(order)

    with working(app):
        assert (result_of(charge.delay(7)), flags) == (False, [False, True])


def test_a_result_that_celery_cannot_write(app: Any, base: Any) -> None:
    results = [{7}]

    @app.task(base=base, shared=False)
    def charge(_order: int) -> object:
        return results.pop()

    assert charge(7) == charge(7) == {7}


def test_the_task_class_of_flask_stays(app: Any, base: Any) -> None:
    runs: list[bool] = []

    class FlaskTask(celery.Task):
        def __init__(self) -> None:
            self.shop = flask.Flask("shop")

        def __call__(self: Any, *args: object, **kwargs: object) -> object:
            with self.shop.app_context():
                return self.run(*args, **kwargs)

    class Cooperative(base):
        def __call__(self, *args: object) -> object:
            return base.__call__(self, *args)

    def charge(task: Any, _order: int) -> list[str]:
        runs.append(is_flagged())
        return [flask.current_app.name, task.request.id]

    app.task_cls = FlaskTask
    subclass = type("Subclass", (base,), {"__call__": FlaskTask.__call__})
    bases = [subclass, base, Cooperative, type("Before", (FlaskTask, base), {}), type("After", (base, FlaskTask), {})]
    options = {"bind": True, "shared": False, "autoretry_for": (OSError,)}
    tasks = [app.task(name=each.__name__, base=each, **options)(charge) for each in bases]
    with working(app):
        for task in tasks:
            first = task.delay(7)
            assert result_of(first) == result_of(task.delay(7)) == task(7) == ["shop", first.id]
            assert task.acks_late
    assert runs == [False] * len(tasks)


@pytest.mark.usefixtures("database")
def test_the_task_class_of_django_stays(app: Any, base: Any, client: Client) -> None:
    app.task_cls = "celery.contrib.django.task:DjangoTask"
    app.conf.task_always_eager = True

    @app.task(name="bill", base=base, shared=False)
    def charge(_order: int) -> None:
        pass

    with transaction.atomic():
        charge.delay_on_commit(7)
        assert state_of(client, "bill:7") == "absent"
    assert state_of(client, "bill:7") == "completed"


def test_a_requested_retry_runs_at_once(app: Any, base: Any) -> None:
    flags: dict[str, list[bool]] = {}

    def work(task: Any, how: str) -> object:
        flags.setdefault(how, []).append(is_flagged())
        if len(flags[how]) > 1:
            return "paid"
        if how == "autoretry":
            raise OSError
        if how == "reject":
            raise Reject(requeue=True)
        if how == "replace":
            return task.replace(task.si(how))
        if how == "released":
            cast(Any, current_execution()).disposition = "released"
        task.retry(throw=how != "quiet")

    charge = app.task(base=base, bind=True, shared=False, autoretry_for=(OSError,), default_retry_delay=0)(work)
    with working(app):
        charge.delay("quiet")
        for how in ("retry", "autoretry", "reject", "replace", "released"):
            assert result_of(charge.delay(how)) == "paid"
        assert result_of(charge.delay("quiet")) == "paid"
    assert charge.apply(["eager"]).result == "paid"
    assert flags == {how: [False, how != "released"] for how in flags}


def test_a_quiet_retry_completes_only_a_key_that_it_leaves(app: Any, base: Any, client: Client) -> None:
    def work(task: Any, page: int) -> int:
        task.retry([2], throw=False)
        return page

    export = app.task(name="export", base=base, bind=True, shared=False)(work)
    assert [export.apply([page]).result for page in (1, 2)] == [1, 2]
    assert [state_of(client, f"export:{page}") == "completed" for page in (1, 2)] == [True, False]


def test_a_replaced_task_is_complete(app: Any, base: Any, client: Client) -> None:
    def deliver(order: int) -> str:
        return f"parcel {order}"

    def work(task: Any, order: int) -> object:
        return task.replace(ship.s(order))

    ship = app.task(shared=False)(deliver)
    charge = app.task(name="bill", base=base, bind=True, shared=False)(work)
    with working(app):
        first = charge.delay(7)
        assert (result_of(first), state_of(client, "bill:7")) == ("parcel 7", "completed")
    charge.push_request(id=first.id, called_directly=False, delivery_info={"routing_key": app.conf.task_default_queue})
    with pytest.raises(Ignore):
        charge(7)
    charge.request.replaced_task_nesting = 2
    with pytest.raises(HoldfastError, match="its own replacement"):
        charge(7)


def test_a_chain_does_not_get_none_for_a_large_result(app: Any, base: Any) -> None:
    def render(_order: int) -> str:
        return "x" * 400_000

    def measure(text: str | None) -> int:
        return len(text or "")

    first = app.task(base=base, shared=False)(render)
    second = app.task(shared=False)(measure)
    with working(app):
        assert result_of((first.s(7) | second.s()).delay()) == 400_000
        with pytest.raises(Exception, match="ReplayUnavailable"):
            result_of((first.s(7) | second.s()).delay())
        assert result_of((first.s(7) | second.si("own")).delay()) == 3
        assert result_of(first.delay(7)) is None


def test_a_task_in_a_second_queue_fails(app: Any, base: Any) -> None:
    billing = new_name()
    mail = new_name()
    app.conf.task_queues = {billing: {"routing_key": billing}, mail: {"routing_key": mail}}

    @app.task(base=base, shared=False)
    def handle(_event: int) -> str:
        return new_name()

    @app.task(base=base, shared=False)
    def audit(_event: int) -> str:
        return new_name()

    with working(app):
        first = result_of(handle.apply_async([7], queue=billing))
        assert result_of(audit.apply_async([7], queue=billing)) != first
        assert result_of(handle.apply_async([7], queue=billing)) == first
        with pytest.raises(HoldfastError, match="shared_keys"):
            result_of(handle.apply_async([7], queue=mail))


def test_a_task_of_another_application_fails(app: Any, base: Any) -> None:
    @app.task(base=base, shared=False)
    def handle(_event: int) -> str:
        return new_name()

    with working(app):
        app.main = "billing"
        result_of(handle.delay(7))
        app.main = "mail"
        with pytest.raises(HoldfastError, match="shared_keys"):
            result_of(handle.delay(7))


def test_applications_share_keys_on_request(app: Any, client: Client) -> None:
    @app.task(base=idempotent_task(client, key=str, shared_keys=True), shared=False)
    def handle(_event: int) -> str:
        return new_name()

    with working(app):
        app.main = "billing"
        first = result_of(handle.delay(7))
        app.main = "invoices"
        assert result_of(handle.delay(7)) == first


def test_release_for_sees_the_error_behind_an_automatic_retry(app: Any, client: Client) -> None:
    errors, flags = [ConnectionRefusedError(), TimeoutError()], list[bool]()
    base = idempotent_task(client, key=str, lease=600, repeatable=True, release_for=ConnectionRefusedError)

    @app.task(base=base, shared=False, autoretry_for=(OSError,), default_retry_delay=0)
    def charge(_order: int) -> None:
        flags.append(is_flagged())
        if errors:
            raise errors.pop(0)

    with working(app):
        result_of(charge.delay(7))
    assert flags == [False, False, True]


@pytest.fixture
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holdfast_client.celery, "_MAX_COUNTDOWN", 0.1)


@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize(
    "how", ["raise", "autoretry", "retry", "quiet", "requeue", "reject", "ignore", "replace", "unknown", "mutate"]
)
def test_a_held_task_runs_after_the_verdict(app: Any, client: Client, how: str) -> None:
    retries, waits, failures = list[int](), list[Exception](), list[object]()
    errors = {"raise": ValueError(), "autoretry": OSError(), "requeue": Reject(requeue=True), "reject": Reject()}
    errors |= {"ignore": Ignore(), "mutate": ValueError()}

    def work(task: Any, order: dict[str, int]) -> object:
        retries.append(task.request.retries)
        if len(retries) > 1:
            return order
        if how == "mutate":
            order.clear()
        if how in errors:
            raise errors[how]
        if how == "replace":
            return task.replace(task.si(order))
        if how == "unknown":
            cast(Any, current_execution()).disposition = "lapses"
            return None
        return task.retry(throw=how != "quiet")

    def on_retry(_task: object, error: Exception, *_: object) -> None:
        waits.append(error)

    def on_failure(_task: object, error: Exception, *_: object) -> None:
        failures.append(error)

    base = idempotent_task(client, key=operator.itemgetter("id"), lease=1)
    options = {"bind": True, "shared": False, "autoretry_for": (OSError,), "default_retry_delay": 0, "max_retries": 0}
    charge = app.task(name="bill", base=base, on_retry=on_retry, on_failure=on_failure, **options)(work)
    with working(app):
        sent = charge.delay({"id": 7})
        eventually(lambda: failures or sum("OutcomeUnknown" in str(error) for error in waits) > 1)
        assert (sent.state, retries, failures) == ("RETRY", [0], [])
        assert client.resolve_not_executed(eventually(lambda: claimed(client, "bill:7")), "test", "test")
        assert (result_of(sent), retries, failures) == ({"id": 7}, [0, 0], [])


def claimed(client: Client, key: str) -> Grant | None:
    claim = client.claim(key, "test")
    return claim if isinstance(claim, Grant) else None


@pytest.mark.usefixtures("short_pauses")
def test_a_held_task_is_replayed_after_the_verdict_and_its_chain_goes_on(
    app: Any, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    def charge(_order: int) -> str:
        raise OSError("the bank hung up")

    def mail(receipt: str) -> str:
        return f"mailed {receipt}"

    first = app.task(name="bill", base=idempotent_task(client, key=str, lease=1), shared=False)(charge)
    second = app.task(shared=False)(mail)
    with working(app):
        sent = (first.s(7) | second.s()).delay()
        eventually(lambda: claimed(client, "bill:7")).complete(Envelope.json(200, "receipt"))
        assert result_of(sent) == "mailed receipt"
    [logged] = [record.exc_info[1] for record in caplog.records if record.name == "holdfast" and record.exc_info]
    assert isinstance(cast(Any, logged).__cause__, OSError)
    with pytest.raises(HoldfastError, match=r"OSError.*release_for.*repeatable"):
        first.apply([8]).get()


def test_the_pauses_of_a_held_task_grow_to_five_minutes(app: Any, client: Client) -> None:
    def work(_order: int) -> None:
        raise OSError

    charge = app.task(name="charge", base=idempotent_task(client, key=str, lease=1), shared=False)(work)
    charge.apply_async = publish = Mock()
    countdowns, headers = list[float](), {"own": "header"}
    for _ in range(9):
        charge.push_request(id="a", args=[7], kwargs={}, called_directly=False, **headers)
        with pytest.raises(Retry):
            charge(7)
        headers = publish.call_args.kwargs["headers"]
        countdowns.append(publish.call_args.kwargs["countdown"])
        eventually(lambda: state_of(client, "charge:7") == "outcome_unknown")
    assert (countdowns, headers["own"]) == ([4, 8, 16, 32, 64, 128, 256, 300, 300], "header")


@pytest.mark.parametrize("error", [SoftTimeLimitExceeded(), NotExecutedError(Limited("attempts", 1))])
def test_a_task_that_has_not_begun_keeps_its_message(
    app: Any, base: Any, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "run", Mock(side_effect=error))

    def work(_order: int) -> None:
        pytest.fail("the task was executed")

    charge = app.task(name="charge", base=base, shared=False)(work)
    charge.apply_async = publish = Mock()
    charge.push_request(id="a", args=[7], kwargs={}, called_directly=False)
    with pytest.raises(Retry):
        charge(7)
    publish.assert_called_once()


def test_a_retry_that_the_broker_does_not_take_keeps_its_message(app: Any, base: Any) -> None:
    def work(task: Any, _order: int) -> None:
        task.retry()

    charge = app.task(name="charge", base=base, bind=True, shared=False)(work)
    charge.apply_async = Mock(side_effect=OperationalError)
    charge.push_request(id="a", args=[7], kwargs={}, called_directly=False)
    with pytest.raises(Reject) as raised:
        charge(7)
    assert raised.value.requeue


def test_a_task_that_has_done_nothing_or_goes_on_under_another_key_is_retried(app: Any, client: Client) -> None:
    runs: list[int] = []

    def work(task: Any, page: int) -> int:
        runs.append(page)
        if len(runs) == 1:
            raise ConnectionRefusedError
        if page == 1:
            task.retry([2])
        return page

    base = idempotent_task(client, key=str, lease=600, release_for=ConnectionRefusedError)
    options = {"bind": True, "shared": False, "autoretry_for": (OSError,), "default_retry_delay": 0}
    export = app.task(name="export", base=base, **options)(work)
    with working(app):
        assert (result_of(export.delay(1)), runs) == (2, [1, 1, 2])
    assert list(client.list_keys(state="unfinished")) == []


@pytest.mark.parametrize("routing_key", ["shop.default", "shop.mail", "shop.orders.eu"])
@pytest.mark.parametrize("has_route", [False, True])
def test_a_delayed_task_keeps_its_route_with_quorum_queues(
    app: Any, base: Any, routing_key: str, has_route: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange, published = Exchange("shop", "topic"), list[Any]()
    bindings = {"default": "shop.default", "mail": "shop.mail", "orders": "shop.orders.*"}
    app.conf.task_queues = [Queue(name, exchange, pattern) for name, pattern in bindings.items()]
    app.conf.task_default_queue = "default"
    if has_route:
        app.conf.task_routes = {"charge": {"exchange": "shop", "exchange_type": "topic", "routing_key": "shop.default"}}

    def publish(*_: object, **options: Any) -> None:
        published.append(options)

    def work(_order: int) -> str:
        if len(published) < 6:
            raise NotNow(5)
        return "paid"

    def deliver(exchange: str, routing_key: str) -> object:
        delivery = {"exchange": exchange, "routing_key": routing_key}
        charge.push_request(id="a", args=[7], kwargs={}, called_directly=False, delivery_info=delivery)
        return charge(7)

    monkeypatch.setattr(celery.app.base, "detect_quorum_queues", Mock(return_value=(True, "default")))
    monkeypatch.setattr(app.amqp, "send_task_message", publish)
    charge = app.task(name="charge", base=base, shared=False)(work)
    delayed = ".".join([*f"{5:028b}", routing_key])
    for delivery in [("shop", routing_key), *[("celery_delayed_delivery", delayed)] * 5]:
        with pytest.raises(Retry):
            deliver(*delivery)
    assert {(each["exchange"].name, each["routing_key"]) for each in published} == {("celery_delayed_27", delayed)}
    assert deliver("celery_delayed_delivery", delayed) == deliver("shop", routing_key) == "paid"
