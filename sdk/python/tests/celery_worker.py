"""The tasks of `test_celery.py`, and as a program their worker. They note what happens in a list in Redis."""

# pyright: reportMissingTypeStubs=false

import json
import os
import signal
import sys
import time
from typing import Any

import celery
import redis
from celery import signals

from holdfast_client import Client, Decision, NotNow, current_execution
from holdfast_client.celery import idempotent_task


class Hasty(Client):
    """The planted bug: it acknowledges a message whose key is in progress."""

    def consume(self, *args: Any, **options: Any) -> Decision:
        decision = super().consume(*args, **options)
        return Decision("acknowledge", "replayed") if decision.reason == "in_progress" else decision


def main(url: str, store: str, tenant: str, lease: str) -> None:
    app: Any = celery.Celery(broker=url, backend=url)
    database: Any = redis.Redis(host="127.0.0.1", port=int(url.rpartition(":")[2]))

    def note(*event: object) -> None:
        database.rpush("events", json.dumps(event))

    def work(job: str, kind: str) -> str:
        execution, is_first = current_execution(), database.incr(f"runs:{job}") == 1
        fault = kind if is_first else None
        if fault == "not-now":
            raise NotNow
        if fault != "killed-before":
            note("effect", job, bool(execution and execution.possible_duplicate))
        if fault in ("killed-before", "killed-after", "slow"):
            note("waiting", job)
            database.blpop(f"resume:{job}")
        elif fault == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        elif fault == "fails":
            raise OSError("the bank hung up")
        time.sleep(0.02)
        return job

    def key(job: str, _kind: str) -> str:
        return job

    def on_received(request: Any, **_: object) -> None:
        note("received", request.id)

    def on_end(task_id: str, state: str, **_: object) -> None:
        note(state, task_id)

    base = idempotent_task(Client(store, tenant=tenant), key=key, lease=float(lease), repeatable=True)
    app.task(name="job", base=base, max_retries=0, autoretry_for=(Exception,))(work)
    app.task(name="retried", base=base, max_retries=1, autoretry_for=(OSError,), default_retry_delay=0)(work)
    held = idempotent_task(Client(store, tenant=tenant), key=key, lease=float(lease))
    app.task(name="held", base=held, max_retries=0)(work)
    app.task(name="limited", base=held, time_limit=1)(work)
    app.task(name="hasty", base=idempotent_task(Hasty(store, tenant=tenant), key=key, lease=600))(work)
    app.task(name="bare", acks_late=True)(work)
    hooks: Any = signals
    hooks.task_received.connect(on_received)
    hooks.task_postrun.connect(on_end)
    app.worker_main(["worker", "--concurrency=6", "--without-mingle", f"--hostname={os.getpid()}@test"])


if __name__ == "__main__":
    main(*sys.argv[1:])
