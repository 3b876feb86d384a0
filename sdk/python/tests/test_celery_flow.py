"""Celery's own features around protected tasks, with a worker in a thread and a broker in memory."""

# pyright: reportMissingTypeStubs=false

from collections.abc import Iterator
from typing import Any, cast

import celery
import pytest
from celery.contrib.testing import worker
from support import LIMIT, new_name

from holdfast_client import Client, NotNow, current_execution
from holdfast_client.celery import idempotent_task


@pytest.fixture
def app() -> Iterator[Any]:
    app: Any = celery.Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.task_default_queue = new_name()
    app.conf.broker_transport_options = {"polling_interval": 0.01}
    app.conf.worker_hijack_root_logger = False
    app.conf.worker_prefetch_multiplier = 0
    with app:
        yield app


@pytest.fixture
def base(client: Client) -> Any:
    """A task that waits for this lease fails its test."""
    return idempotent_task(client, key=str, lease=600)


def working(app: Any) -> Any:
    return cast(Any, worker).start_worker(app, perform_ping_check=False, shutdown_timeout=LIMIT)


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
