"""Celery's own features around protected tasks, with a worker in a thread and a broker in memory."""

# pyright: reportMissingTypeStubs=false

from collections.abc import Iterator
from typing import Any, cast
from unittest.mock import Mock

import celery
import celery.app.base
import flask
import pytest
from celery.contrib.testing import worker
from celery.exceptions import Ignore, Reject, Retry
from django.db import transaction
from kombu.connection import Connection
from kombu.entity import Exchange, Queue
from support import LIMIT, new_name, state_of

from holdfast_client import Client, HoldfastError, NotNow, current_execution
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


@pytest.mark.parametrize("how", ["raise", "autoretry", "retry", "quiet", "reject", "unknown"])
def test_a_task_that_is_not_repeatable_fails_once(app: Any, client: Client, how: str) -> None:
    runs, errors = list[int](), list[Exception]()

    def work(task: Any, order: int) -> None:
        runs.append(order)
        if how in ("raise", "autoretry"):
            raise OSError if how == "autoretry" else ValueError
        if how == "reject":
            raise Reject(requeue=True)
        if how == "unknown":
            cast(Any, current_execution()).disposition = "lapses"
        else:
            task.retry(throw=how != "quiet")

    def on_failure(_task: object, error: Exception, *_: object) -> None:
        errors.append(error)

    options = {"bind": True, "shared": False, "autoretry_for": (OSError,), "default_retry_delay": 0}
    charge = app.task(base=idempotent_task(client, key=str, lease=600), on_failure=on_failure, **options)(work)
    with working(app), pytest.raises(HoldfastError, match=r"release_for.*repeatable"):
        result_of(charge.delay(7))
    causes = {"raise": ValueError, "autoretry": OSError, "unknown": type(None)}
    assert (runs, [type(error.__cause__) for error in errors]) == ([7], [causes.get(how, HoldfastError)])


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
