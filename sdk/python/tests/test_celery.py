"""Celery with a real Redis and real workers. With `HOLDFAST_SOAK_OUT` it has 1,000 jobs."""

# pyright: reportMissingTypeStubs=false

import contextlib
import hashlib
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import celery
import pytest
import redis
from celery.exceptions import Reject
from support import LIMIT, PACKAGE, background, eventually, example, free_port, resolve_all

from holdfast_client import Client, Digest, Envelope, HoldfastError, NotExecutedError, NotNow, current_execution
from holdfast_client.celery import idempotent_task

SOAK_OUT = os.environ.get("HOLDFAST_SOAK_OUT")
ROUNDS, JOBS_PER_ROUND, WORKERS, LEASE = (20, 50, 2, 6) if SOAK_OUT else (1, 16, 1, 2)


class Queue:
    """The broker, as a producer and as an observer. The id of a task is the name of its job, unless it is a copy."""

    def __init__(self, port: int) -> None:
        self.url = f"redis://127.0.0.1:{port}"
        self.app: Any = celery.Celery(broker=self.url, set_as_current=False)
        self.sent: set[str] = set()
        self.jobs: dict[str, str] = {}
        self.redis: Any = redis.Redis(host="127.0.0.1", port=port)
        self.events: list[list[Any]] = []

    def send(self, kind: str, task: str = "job", copy_of: str | None = None) -> str:
        name = f"{task}-{len(self.sent)}"
        self.sent.add(name)
        self.jobs.setdefault(copy_of or name, kind)
        self.app.send_task(task, (copy_of or name, kind), task_id=name)
        return name

    def seen(self, *kinds: str) -> set[str]:
        self.events += map(json.loads, self.redis.lrange("events", len(self.events), -1))
        return {event[1] for event in self.events if event[0] in kinds}

    def wait(self, names: set[str], *kinds: str) -> None:
        with contextlib.suppress(AssertionError):
            eventually(lambda: names <= self.seen(*kinds))
        missing = names - self.seen(*kinds)
        assert not missing, f"not {kinds}: {missing}, after {[event for event in self.events if event[1] in missing]}"

    def pass_visibility_timeout(self) -> None:
        """Delivers all unacknowledged messages again, with the function that a worker calls only every 100 s."""
        options = {"visibility_timeout": 0, "unacked_mutex_key": "test-mutex"}
        with self.app.connection_for_write(transport_options=options) as connection:
            connection.default_channel.qos.restore_visible(num=None, interval=1)

    def violations(self) -> dict[str, str]:
        effects = [event[1:] for event in self.events if event[0] == "effect"]
        unflagged = Counter(job for job, is_flagged in effects if not is_flagged)
        lost = self.jobs.keys() - {job for job, _ in effects}
        return dict.fromkeys(lost, "lost") | {job: "twice" for job, runs in unflagged.items() if runs > 1}


@pytest.fixture
def queue(tmp_path: Path) -> Iterator[Queue]:
    port, log = free_port(), tmp_path / "redis.log"
    with background(["redis-server", "--bind", "127.0.0.1", "--port", str(port)], log, cwd=tmp_path):
        eventually(lambda: "Ready to accept" in log.read_text())
        queue = Queue(port)
        with queue.app, queue.redis:
            yield queue


def one_round(queue: Queue, restart_workers: Callable[[], None]) -> None:
    faults = ["not-now", "crash"] if SOAK_OUT else ["not-now"]
    plain = [queue.send("plain") for _ in range(JOBS_PER_ROUND - 4 - len(faults))]
    queue.wait({queue.send("killed-before"), queue.send("killed-after")}, "waiting")
    # Celery loses a message that a worker has taken from Redis, and not yet noted as unacknowledged.
    queue.wait(queue.sent, "received")
    restart_workers()
    slow = queue.send("slow")
    queue.wait({slow}, "waiting")
    queue.pass_visibility_timeout()
    queue.send("fails", "retried")
    for kind in faults:
        queue.send(kind)
    for job in plain[-5:]:
        queue.send("plain", copy_of=job)
    queue.wait({slow}, "RETRY", "SUCCESS", "FAILURE")
    queue.redis.rpush(f"resume:{slow}", 1)
    queue.wait(queue.sent, "SUCCESS", "FAILURE")


def test_no_job_is_lost_or_repeated_without_a_flag(queue: Queue, client: Client, store: str, tmp_path: Path) -> None:
    command = [sys.executable, str(PACKAGE / "tests/celery_worker.py"), queue.url, store, client.tenant, str(LEASE)]
    started, environment = time.monotonic(), {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    with contextlib.ExitStack() as workers:

        def restart_workers() -> None:
            workers.close()
            # Until Redis has seen their connections end, it hands messages to the dead workers.
            eventually(lambda: all(peer["cmd"] != "brpop" for peer in queue.redis.client_list()))
            for number in range(WORKERS):
                workers.enter_context(background(command, tmp_path / f"worker-{number}.log", env=environment))

        restart_workers()
        planted = {queue.send("killed-before", "hasty"): "lost", queue.send("killed-after", "bare"): "twice"}
        queue.wait(set(planted), "waiting")
        for _ in range(ROUNDS):
            signal.alarm(int(2 * LIMIT))
            one_round(queue, restart_workers)
        reused = queue.send("other arguments", copy_of="job-2")
        queue.wait({reused}, "SUCCESS", "FAILURE")
    assert queue.violations() == planted
    assert queue.seen("FAILURE") == {reused}
    assert "Mismatch" in queue.redis.get(f"celery-task-meta-{reused}").decode()
    assert sum(key.state == "completed" for key in client.list_keys()) == ROUNDS * JOBS_PER_ROUND
    if SOAK_OUT:
        events = [event for event in queue.events if event[1] not in planted]
        figures = {
            "jobs": Counter(kind for job, kind in queue.jobs.items() if job not in planted),
            "workers_killed": ROUNDS * WORKERS,
            "events": Counter(event[0] for event in events),
            "flagged_effects": sum(event[0] == "effect" and event[2] for event in events),
            "seconds": round(time.monotonic() - started),
        }
        Path(SOAK_OUT, "celery.json").write_text(json.dumps(figures, indent=2) + "\n")


def test_a_task_that_throws_or_is_killed_runs_after_the_verdict(
    queue: Queue, client: Client, store: str, tmp_path: Path
) -> None:
    command = [sys.executable, str(PACKAGE / "tests/celery_worker.py"), queue.url, store, client.tenant, str(LEASE)]
    with background(command, tmp_path / "worker.log"):
        names = {queue.send("fails", "held"), queue.send("crash", "held"), queue.send("slow", "limited")}
        eventually(lambda: len(list(client.list_keys(state="outcome_unknown"))) == len(names))
        resolve_all(client)
        queue.wait(names, "SUCCESS")
    assert queue.seen("FAILURE") == set()
    assert {queue.redis.get(f"runs:{name}") for name in names} == {b"2"}


def test_waiting_keeps_retries_and_message(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def busy(_order: int) -> None:
        raise NotNow(3600)

    def publish(*_: object, **options: Any) -> None:
        published.append((options["retries"], options["countdown"]))
        raise ConnectionError

    app: Any = celery.Celery(broker="memory://", set_as_current=False)
    task, published = app.task(base=idempotent_task(client, key=str), shared=False)(busy), list[object]()
    with pytest.raises(NotNow):
        task(7)
    monkeypatch.setattr(task, "apply_async", publish)
    task.push_request(id="a", args=[7], kwargs={}, retries=2, called_directly=False)
    with pytest.raises(Reject) as raised:
        task(7)
    assert (raised.value.requeue, published) == (True, [(2, 300)])


def test_an_unknown_outcome_is_not_raised_as_nothing_done(client: Client) -> None:
    app: Any = celery.Celery(set_as_current=False)

    @app.task(base=idempotent_task(client, key=str), shared=False)
    def unsure(order: int) -> None:
        execution = current_execution()
        assert execution
        execution.disposition = "lapses"

    with pytest.raises(HoldfastError, match="unknown"):
        unsure(time.time_ns())


@pytest.mark.parametrize("receiver", ["called_directly", "is_eager", "chain", "callbacks", "chord"])
def test_an_erased_result_is_not_passed_on_as_none(client: Client, receiver: str) -> None:
    def charge(_order: int) -> None:
        pytest.fail("the task was executed")

    erased = Envelope(200, b"", [("holdfast-replay-unavailable", "size-exceeded"), ("holdfast-withheld", "erased")])
    client.run("charge:7", Digest(hashlib.sha256(b"7").digest()), lambda _: erased)
    app: Any = celery.Celery(broker="memory://", set_as_current=False)
    task = app.task(name="charge", base=idempotent_task(client, key=str, payload=int), shared=False)(charge)
    task.push_request(called_directly=False)
    assert task(7) is None
    task.request.update({receiver: True})
    with pytest.raises(NotExecutedError, match="erased"):
        task(7)


def test_the_example(store: str, capsys: pytest.CaptureFixture[str]) -> None:
    names = example("../consumers.md", "tasks.py", store)
    names["app"].conf.broker_url = "memory://"
    charge, order = names["charge"], {"id": 7, "amount": Decimal("19.99")}
    with names["client"]:
        assert charge.apply([order]).get() == charge(order) == {"charged": Decimal("19.99")}
        with pytest.raises(NotExecutedError):
            charge({"id": 7, "amount": 1})
        assert [each.key for each in names["client"].list_keys(endpoint="charge")] == ["charge:7"]
    assert capsys.readouterr().out == "charging 7\n"
