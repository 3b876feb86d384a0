"""The scenario `outage`: while a backlog waits, a worker is killed and the database of all workers stops."""

import asyncio
import contextlib
import tempfile
import time
from collections import Counter
from collections.abc import Collection
from pathlib import Path

from ..bug import NO_BUG, Bug
from ..processes import START_LIMIT_S, Process, eventually
from ..store import TENANT, Store, single_node
from ..values import Object, Violation, require
from ..wire import HOST
from . import postgres, queues, sender
from .fleet import Setup

QUEUES: dict[str, type[queues.Queue]] = {
    "celery": queues.Celery,
    "bullmq": queues.BullMq,
    "kafka": queues.Kafka,
    "gateway": sender.Gateway,
    "express": sender.Middleware,
}

_OUTAGE_S = 60
#: How many keys may be held besides those that were in work.
_FURTHER_HELD_KEYS = 25
#: Time after the return of the database in which all messages have to be done that are not held.
_RECOVERY_LIMIT_S = 120
#: Time for a held message to run after its verdict. It is delayed for at most five minutes.
_VERDICT_LIMIT_S = 360
#: Each look at the rows starts a program, and so takes processor time from the workers.
_LOOK_EVERY_S = 2
#: Each worker has a role of its own. The first one is killed.
_ROLES = ("worker0", "worker1", "worker2")
# An insert waits while its role has a gate, so the driver knows what is in work. The table of gates is unlogged: the
# recovery of the database empties it. The table of effects has no constraint, which would hide a duplicate.
_SCHEMA = """
CREATE TABLE effects (message text NOT NULL, at timestamptz NOT NULL DEFAULT clock_timestamp());
CREATE UNLOGGED TABLE gates (name text);
CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    WHILE EXISTS (SELECT FROM gates WHERE name = current_user) LOOP PERFORM pg_sleep(0.2); END LOOP;
    RETURN NEW;
END $$;
CREATE TRIGGER wait BEFORE INSERT ON effects FOR EACH ROW EXECUTE FUNCTION wait();
"""


async def run(setup: Setup, count: int) -> Object:
    """Returns the figures of each queue, after an outage with a backlog of `count` messages."""
    figures: Object = {}
    failures: list[str] = []
    # A planted bug changes the verdicts, so it needs only one queue, and no long outage.
    names, outage_s = (setup.queues or QUEUES, _OUTAGE_S) if setup.bug is NO_BUG else (["express"], 0)
    for name in names:
        async with contextlib.AsyncExitStack() as stack:
            folder = Path(tempfile.mkdtemp(prefix=f"outage-{name}-", dir=setup.folder))
            node = single_node(folder, "store")
            stack.callback(node.kill)
            await node.start()
            database = await stack.enter_async_context(postgres.running(folder / "postgres.log"))
            outage = _Outage(QUEUES[name](folder, f"{HOST}:{node.port}", stack), Store([node]), database, count)
            try:
                await outage.run(outage_s, setup.bug)
            except Violation as violation:
                failures.append(f"{name}: {violation}")
            figures[name] = outage.figures
    return figures | ({"FAILED": "; ".join(failures)} if failures else {})


def check_recovery(messages: set[str], rows: Counter[str], held: Collection[str], in_work: int) -> None:
    """Raises a `Violation` if the outage has used up the backlog, or if messages still wait that are not held."""
    require(len(held) <= in_work + _FURTHER_HELD_KEYS, f"{len(held)} keys are held, and {in_work} were in work")
    _require_none(messages - rows.keys() - set(held), f"are not done {_RECOVERY_LIMIT_S} s after the return")


def check_effects(messages: set[str], rows: Counter[str]) -> None:
    """Raises a `Violation` unless each message has exactly one row."""
    _require_none({message for message, count in rows.items() if count > 1}, "have run more than once")
    _require_none(messages - rows.keys(), "have never run")
    _require_none(rows.keys() - messages, "were never sent")


def _require_none(messages: set[str], fault: str) -> None:
    require(not messages, f"{len(messages)} messages {fault}, such as {sorted(messages)[:5]}")


class _Outage:
    def __init__(self, queue: queues.Queue, store: Store, database: postgres.Postgres, count: int) -> None:
        self.figures: Object = {}
        self._queue = queue
        self._store = store
        self._database = database
        self._messages = {f"m{number}" for number in range(count)}

    async def run(self, outage_s: float, bug: Bug) -> None:
        victim = await self._begin_work()
        self.figures["in_work"] = in_work = await self._kill(victim)
        self._database.kill()
        # As a process manager does.
        victim.start()
        await asyncio.sleep(outage_s / 2)
        if returned := await self._queue.return_messages():
            self.figures["returned_early"] = returned
        await asyncio.sleep(outage_s / 2)
        await self._database.serve()
        held = await self._recover(in_work)
        await self._resolve(held, bug)

    async def _begin_work(self) -> Process:
        """Waits until every slot of every worker is at its gate, and returns the first worker."""
        gates = (f"CREATE ROLE {role} SUPERUSER LOGIN; INSERT INTO gates VALUES ('{role}');" for role in _ROLES)
        await self._database.query(_SCHEMA + "".join(gates))
        workers = await self._queue.start([self._database.url_of(role) for role in _ROLES])
        await asyncio.gather(*(worker.start_until(queues.READY) for worker in workers))
        await self._queue.send(len(self._messages))

        async def is_full() -> bool:
            roles = await self._roles_at_gates()
            return set(roles) == set(_ROLES) and len(roles) == len(_ROLES) * self._queue.slots

        require(await eventually(is_full, START_LIMIT_S), f"only {await self._roles_at_gates()} have begun to work")
        return workers[0]

    async def _kill(self, victim: Process) -> int:
        """Kills a worker, whose inserts then commit. Returns the number of messages that are in work."""
        inserts = (await self._roles_at_gates()).count(_ROLES[0])
        victim.kill()
        await self._queue.note_kill()
        await self._database.query(f"DELETE FROM gates WHERE name = '{_ROLES[0]}'")

        async def has_committed() -> bool:
            return len(await self._rows()) == inserts

        require(await eventually(has_committed, START_LIMIT_S), "the inserts of the killed worker do not commit")
        return inserts + sum(role != _ROLES[0] for role in await self._roles_at_gates())

    async def _recover(self, in_work: int) -> dict[str, Object]:
        """Waits until each message is done or held. Returns the keys of those that are held."""
        returned_at, deadline = time.time(), time.monotonic() + _RECOVERY_LIMIT_S
        while True:
            await asyncio.sleep(min(_LOOK_EVERY_S, deadline - time.monotonic()))
            rows = await self._rows()
            running, held = await self._keys("in_progress"), await self._keys("outcome_unknown")
            if time.monotonic() >= deadline or not (running or self._messages - rows.keys() - held.keys()):
                break
        [last_at] = await self._database.query("SELECT extract(epoch FROM max(at)) FROM effects")
        self.figures |= {"held": len(held), "done": len(rows)}
        if float(last_at) > returned_at:
            self.figures["done_after_s"] = round(float(last_at) - returned_at)
        check_recovery(self._messages, rows, held, in_work)
        return held

    async def _resolve(self, held: dict[str, Object], bug: Bug) -> None:
        """Records the verdicts that the rows show, and sends nothing again: the messages have to run by themselves."""
        rows, began = await self._rows(), time.monotonic()
        for message, summary in held.items():
            call: Object = {"tenant": TENANT, "key": summary["key"], "fencing": summary["fencing"]}
            call |= {"verdict": "executed" if message in rows else "not_executed", "actor": "driver", "reason": "rows"}
            bug.call("resolve", call)
            envelope = {"envelope": {"status": 200}} if call["verdict"] == "executed" else {}
            await self._store.call("resolve", call | envelope)

        async def has_ended() -> bool:
            await asyncio.sleep(_LOOK_EVERY_S)
            records = [await self._store.record(TENANT, summary["key"]) for summary in held.values()]
            return all(record.get("state") == "completed" for record in records) and await self._queue.is_drained()

        is_in_time = await eventually(has_ended, _VERDICT_LIMIT_S)
        self.figures |= {"executed": len(held.keys() & rows), "ended_after_verdicts_s": round(time.monotonic() - began)}
        check_effects(self._messages, await self._rows())
        require(is_in_time, f"messages are still delivered {_VERDICT_LIMIT_S} s after the verdicts")

    async def _rows(self) -> Counter[str]:
        return Counter(await self._database.query("SELECT message FROM effects"))

    async def _roles_at_gates(self) -> list[str]:
        return await self._database.query(
            "SELECT usename FROM pg_stat_activity WHERE state = 'active' AND usename LIKE 'worker%'"
        )

    async def _keys(self, state: str) -> dict[str, Object]:
        """Returns the keys in a state by their messages, with which all keys end."""
        return {summary["key"].rpartition(":")[2]: summary for summary in await self._store.keys(TENANT, state)}
