"""The runbook of a restore at a real size: no payment of the lost hour is charged twice.

| variable | default | meaning |
|---|---|---|
| `SOAK_KEYS` | 2,000,000 | scoped keys in the backup |
| `SOAK_PAYMENTS` | 125,000 | payments after it, through a gateway |
| `SOAK_VOLUME` | 1 | 0 runs the node on the machine's own disk, not on the model in chaos/volume.c |
| `SOAK_PLAN` | 1 | 0 omits the daily reconciliation at the end, which lists all keys |
"""

import asyncio
import json
import os
import re
import shutil
import time
import uuid
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest

from nodes import start_node
from reconciling import Shop
from restoring import back_up, restore, start_gateway
from support import REPOSITORY
from support.processes import Processes, run
from support.web import free_port

# The endpoint of `holdfast bench`, so that its keys are earlier payments.
ENDPOINT = "POST /bench"
CALLERS = 128
# Payments before the backup with which the export begins.
OVERLAP = 200


def identity(payment: int) -> tuple[str, str]:
    """The key of a payment as its client sends it, and the user."""
    return str(uuid.uuid5(uuid.NAMESPACE_OID, str(payment))), f"user-{payment % 50_000}"


async def read_message(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)content-length: (\d+)", head)
    return head, await reader.readexactly(int(length[1]) if length else 0)


class Bank:
    """Counts the charges of each payment. It speaks HTTP by hand, because `http.server` would be the slowest part."""

    def __init__(self) -> None:
        self.port = free_port()
        self.charges = Counter[int]()

    async def pay(self, gateway: int, payments: range) -> Counter[str]:
        """Sends each payment until its answer is final. Counts the answers: `paid`, or the code of an error."""
        waiting, answers = iter(payments), Counter[str]()

        async def caller() -> None:
            reader, writer = await asyncio.open_connection("127.0.0.1", gateway)
            for payment in waiting:
                key, user = identity(payment)
                headers = f"host: shop\r\nidempotency-key: {key}\r\nx-user: {user}\r\ncontent-length: 9"
                while True:
                    writer.write(f"POST /bench HTTP/1.1\r\n{headers}\r\n\r\n{payment:09}".encode())
                    head, body = await read_message(reader)
                    answer = "paid" if head.startswith(b"HTTP/1.1 201") else json.loads(body)["code"]
                    if answer not in ("store-unavailable", "gateway-overloaded", "in-progress"):
                        break
                    await asyncio.sleep(0.2)
                answers[answer] += 1
            writer.close()

        server = await asyncio.start_server(self._serve, "127.0.0.1", self.port, backlog=4 * CALLERS)
        await asyncio.wait_for(asyncio.gather(*(caller() for _ in range(CALLERS))), 3_600)
        server.close()
        return answers

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
            while True:
                self.charges[int((await read_message(reader))[1])] += 1
                writer.write(b"HTTP/1.1 201 Created\r\ncontent-length: 2\r\n\r\nok")
        writer.close()


def volume(folder: Path) -> dict[str, str]:
    """The variables that put a process on the modelled volume."""
    if os.environ.get("SOAK_VOLUME") == "0":
        return {}
    run(["cc", "-O2", "-shared", "-fPIC", "-o", folder / "volume.so", REPOSITORY / "chaos/volume.c"])
    return {"LD_PRELOAD": str(folder / "volume.so")}


@pytest.mark.soak
def test_a_lost_hour_is_charged_once(holdfast: Path, processes: Processes, tmp_path: Path, soak_out: Path) -> None:
    keys, lost = int(os.environ.get("SOAK_KEYS", "2000000")), int(os.environ.get("SOAK_PAYMENTS", "125000"))
    payments, bank, env = range(OVERLAP + lost), Bank(), volume(tmp_path)
    figures: dict[str, float] = {"keys": keys, "lost_payments": lost, "modelled_volume": bool(env)}
    route = f'[[route]]\npath = "/bench"\nupstream = ["http://127.0.0.1:{bank.port}"]\nscope_header = "x-user"\n'

    @contextmanager
    def timed(step: str) -> Generator[None]:
        began = time.monotonic()
        yield
        figures[f"{step}_seconds"] = round(time.monotonic() - began, 1)
        (soak_out / "restore.json").write_text(json.dumps(figures, indent=2))

    def command(*words: str | Path) -> str:
        return run([holdfast, *words, "--address", shop.node.address], seconds=3_600).stdout

    shop = Shop(start_node(holdfast, processes, tmp_path / "lost", "--severity", "critical", env=env), tmp_path)
    with timed("load"):
        load = ["--session", "--concurrency=512", "--warmup=0s", "--replay-share=0", "--attempts=4"]
        command("bench", "--tenant=shop", "--scoped", f"--cycles={keys}", *load)
    gateway = start_gateway(shop.node, processes, tmp_path, route)
    since = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    assert asyncio.run(bank.pay(gateway, payments[:OVERLAP])) == {"paid": OVERLAP}
    with timed("backup"):
        backup = back_up(shop)
        figures["backup_bytes"] = backup.stat().st_size
    with timed("payments"):
        assert asyncio.run(bank.pay(gateway, payments[OVERLAP:])) == {"paid": lost}

    shop.node.process.kill()
    shutil.rmtree(tmp_path / "lost")
    with timed("restore"):
        shop = restore(shop, processes, backup, env=env)
    shop.effects.write_text("effect,key,user\n" + "".join(f"ch_{at},{','.join(identity(at))}\n" for at in bank.charges))
    flags = ["--endpoint", ENDPOINT, "--scope-column", "user"]
    with timed("seal"):
        command(*shop.seal_command(*flags))
    with timed("retries"):
        answers = asyncio.run(bank.pay(start_gateway(shop.node, processes, tmp_path, route), payments))
    assert answers == {"paid": OVERLAP, "replay-unavailable": lost}
    assert bank.charges.total() == len(bank.charges) == len(payments)
    assert len(shop.resolutions()) == 1

    if os.environ.get("SOAK_PLAN") != "0":
        with timed("plan"):
            files = ["--effects", shop.effects, "--plan", shop.plan]
            command("reconcile", "--tenant=shop", "--from", since, *flags, *files)
