"""Celery's own features around protected tasks, with a worker in a thread and a broker in memory."""

# pyright: reportMissingTypeStubs=false

from collections.abc import Iterator
from typing import Any, cast

import celery
import flask
import kombu
import pytest
from celery.contrib.testing import worker
from celery.exceptions import Ignore, Reject
from django.db import transaction
from support import LIMIT, new_name, state_of

from holdfast_client import Client, HoldfastError, NotNow, current_execution
from holdfast_client.celery import idempotent_task


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    drain_events = vars(kombu.Connection)["drain_events"]

    def drain_briefly(connection: object, **_: object) -> object:
        return drain_events(connection, timeout=0.02)

    # A worker would take 2 s to notice a stop or a requeued message.
    monkeypatch.setattr(kombu.Connection, "drain_events", drain_briefly)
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
    return idempotent_task(client, key=str, lease=600)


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
    charge.push_request(id=first.id, called_directly=False)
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


def test_a_duplicate_in_another_queue_is_reported(app: Any, base: Any, caplog: pytest.LogCaptureFixture) -> None:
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
        for queue in (billing, mail):
            assert result_of(handle.apply_async([7], queue=queue)) == first
            assert ("another application or queue" in caplog.text) == (queue == mail)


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
    base = idempotent_task(client, key=str, lease=600, release_for=ConnectionRefusedError)

    @app.task(base=base, shared=False, autoretry_for=(OSError,), default_retry_delay=0)
    def charge(_order: int) -> None:
        flags.append(is_flagged())
        if errors:
            raise errors.pop(0)

    with working(app):
        result_of(charge.delay(7))
    assert flags == [False, False, True]
