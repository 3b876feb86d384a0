"""The guide's Celery task in real workers: under a stop, and on a broken worker beside healthy ones."""

# pyright: reportMissingTypeStubs=false

import base64
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from support import GUIDES, LIMIT, background, eventually
from test_celery import Queue, queue

from holdfast_client import Client

__all__ = ["queue"]

SLOW = '__import__("time").sleep(0.05)'


@contextlib.contextmanager
def worker(queue: Queue, store: str, client: Client, folder: Path, work: str) -> Generator[subprocess.Popen[Any]]:
    """Runs the guide's task with the code `work` as its effect, in two processes."""
    [source] = re.findall(r"```python\n# tasks.py\n(.*?)```", (GUIDES / "../consumers.md").read_text(), re.DOTALL)
    changes = {"redis://127.0.0.1:6379": queue.url, "127.0.0.1:7400": store, '"shop"': f'"{client.tenant}"'}
    for old, new in (changes | {'print("charging", order["id"])': work}).items():
        source = source.replace(old, new)
    folder.mkdir()
    (folder / "tasks.py").write_text(source)
    command = [sys.executable, "-m", "celery", "--app=tasks", "worker", "--concurrency=2", "--loglevel=info"]
    with background([*command, "--without-mingle", f"--hostname={folder.name}"], folder / "log", cwd=folder) as process:
        eventually(lambda: "ready." in (folder / "log").read_text())
        yield process


def send(queue: Queue, count: int) -> None:
    for order in range(count):
        queue.app.send_task("charge", [{"id": order, "amount": 1}])


@pytest.mark.parametrize("stop", ["SIGTERM", "Ctrl-C"])
def test_a_stop_under_load_holds_no_key(queue: Queue, store: str, client: Client, tmp_path: Path, stop: str) -> None:
    send(queue, 500)
    with worker(queue, store, client, tmp_path / "worker", SLOW) as process:
        eventually(lambda: len(list(client.list_keys(state="completed"))) >= 10)
        process.terminate() if stop == "SIGTERM" else os.killpg(process.pid, signal.SIGINT)
        process.wait(LIMIT)
    keys, messages = list(client.list_keys()), queue.redis.lrange("celery", 0, -1)
    waiting = {json.loads(base64.b64decode(json.loads(message)["body"]))[0][0]["id"] for message in messages}
    # A message whose acknowledgement the stop has overtaken is both done and waiting. Its next delivery is a replay.
    done = {int(key.key.rpartition(":")[2]) for key in keys}
    assert ({key.state for key in keys}, bool(waiting), done | waiting) == ({"completed"}, True, set(range(500)))


def test_a_broken_worker_leaves_the_backlog_to_the_healthy_ones(
    queue: Queue, store: str, client: Client, tmp_path: Path
) -> None:
    count, works = 300, {"broken": "raise OSError", "first": SLOW, "second": SLOW}
    with contextlib.ExitStack() as workers:
        for name, work in works.items():
            workers.enter_context(worker(queue, store, client, tmp_path / name, work))
        began = time.monotonic()
        send(queue, count)
        eventually(lambda: queue.redis.llen("celery") == 0)
        eventually(lambda: len(list(client.list_keys())) == count)
        seconds = time.monotonic() - began
    logs = {name: (tmp_path / name / "log").read_text() for name in works}
    held, postponed = logs["broken"].count("OSError\n\nThe above"), "".join(logs.values()).count("limit='paused'")
    assert 5 <= held <= 25
    # Each of the six processes returns at most one message in a second.
    assert 0 < postponed <= 6 * (seconds + 1)
    assert "raised unexpected" not in "".join(logs.values())
