"""Commits a response in the PostgreSQL transaction of its effect, and finishes held keys from it. Needs psycopg 3.2.

The protocol is described in docs/guides/receipts.md.
"""

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, LiteralString

from psycopg import Connection
from psycopg.errors import LockNotAvailable, SerializationFailure

from . import _receipt_table as table
from ._core.runtime import log, run_blocking
from ._http.envelopes import decode_envelope, encode_outcome
from ._http.rules import MAX_BODY_BYTES
from ._lost_context import current_submission, follow_thread_pools, warn_if_lost, warn_with_stack
from ._receipt_table import SCHEMA, Row
from ._receipts import commit_proof
from ._receipts.database import Database, Probe, Psycopg
from ._receipts.ownership import MARK_BORROWED, RECLAIM, Ownership
from ._saga.attempt import as_async
from .client import Client, Grant
from .errors import HoldfastError, NotExecutedError, StoreError
from .execution import Execution, effects_of
from .model import Envelope, Limited

__all__ = ["SCHEMA", "FencedError", "ReceiptRecovery", "ReceiptWorker", "atransact", "transact"]


# Each waits 250 ms for the row.
_LOCK_TRIES = 40
_ENDED = (
    "the work ended its transaction or set application_name, so it may have written without a receipt: "
    "leave both to transact, and resolve the key as docs/guides/receipts.md says"
)
_SECOND = (
    "transact was called a second time, and its work was not: a key has one receipt, "
    "so put all writes of a request or job into one transact, or run the second as a job with a key of its own"
)
_RECLAIMED = (
    "a transaction in a thread pool loses its receipt to this one, and a failure between them can complete the key "
    "without this one: use transact for only one of them. A retry repeats the other, so move its writes into that one"
)
_PASS_EXECUTION = (
    ", or call current_execution() before the thread starts and pass the result to transact. Otherwise a retry repeats "
    "this work. A key has one receipt, so put all of its writes into one transact: "
    "see docs/guides/receipts.md#threads-in-python"
)
_UNCOMMITTED = (
    "a response is not stored, because its receipt was not committed: commit the transaction around transact, "
    "and catch the error of a statement only around a savepoint"
)

follow_thread_pools()


class FencedError(HoldfastError):
    """A later attempt has taken over, or the lease has expired. The work was not called."""

    def __str__(self) -> str:
        return "the attempt no longer holds its key, and wrote nothing: retry with the same key"


def transact(connection: object, execution: Execution | None, work: Callable[[], Envelope]) -> Envelope:
    """Commits what `work` writes together with its response, or returns the response that was committed before.

    `connection` is a `psycopg.Connection` outside a transaction, a `Session` of SQLAlchemy, or a connection of Django.
    Within `Session.begin` or `atomic` the commit is the caller's, and no response is stored for the key before it.

    Without an execution no receipt is written. In a thread pool, the `None` that `current_execution` returns stands for
    the execution that submitted the function. After an exception no response is stored for the key, and it is safe to
    call this again, also if the outcome of the commit is unknown.

    Raises:
        FencedError: This attempt is outdated.
        RuntimeError: An earlier call of this attempt has returned, and was not rolled back. The work was not called.
    """
    if execution:
        _claim(execution)
    return run_blocking(_transact(_Session(_database_of(connection)), execution, as_async(work)))


async def atransact(connection: Any, execution: Execution | None, work: Callable[[], Awaitable[Envelope]]) -> Envelope:
    """`transact` for `async def`, with a `psycopg.AsyncConnection` or an `AsyncSession` of SQLAlchemy."""
    if execution and not Ownership.of(execution).try_claim():
        await asyncio.to_thread(_claim, execution)
    if hasattr(connection, "sync_session"):
        from ._receipts.sqlalchemy import blocking

        return await connection.run_sync(transact, execution, blocking(work))
    if not hasattr(connection, "pgconn"):
        raise TypeError(f"atransact got {type(connection).__name__}: pass a psycopg.AsyncConnection or an AsyncSession")
    return await _transact(_Session(Psycopg(connection)), execution, work)


@dataclass(frozen=True, slots=True)
class ReceiptRecovery:
    """What the worker did with a key. `skipped`: another worker has it, or receipts cannot decide it."""

    key: str
    status: Literal["completed", "released", "skipped", "failed"]
    error: Exception | None = None


class ReceiptWorker:
    """Finishes held keys from their receipts, and removes old receipts. To release a key it needs the role `operator`.

    Args:
        name: The name of the worker, for the history of keys.
        endpoints: The exact names of the endpoints that have all of their effects inside `transact`.
        since: The time from which that is true of every process. Keys from before it are skipped.
        tenant: Default: that of the client.
    """

    def __init__(
        self, client: Client, name: str, *, endpoints: Collection[str], since: datetime, tenant: str | None = None
    ) -> None:
        if isinstance(endpoints, str) or not all(endpoints) or "default" in endpoints:
            raise ValueError("endpoints must be a list of names, without `default`, which all unnamed jobs share")
        if since.tzinfo is None:
            raise ValueError("since has no time zone: add one, such as timezone.utc")
        self._client = client
        self._name = name
        self._endpoints = frozenset(endpoints)
        self._since_unix_ms = since.timestamp() * 1000
        self._tenant = client.tenant if tenant is None else tenant

    def recover(self, connection: Connection[Any]) -> list[ReceiptRecovery]:
        """Completes or releases the keys whose outcome is unknown. One pass: call it periodically."""
        session, recoveries = _Session(Psycopg(connection)), list[ReceiptRecovery]()
        for listed in self._client.list_keys(tenant=self._tenant, state="outcome_unknown"):
            if listed.endpoint not in self._endpoints:
                continue
            try:
                recoveries.append(ReceiptRecovery(listed.key, self._recover_key(session, listed.key)))
            except Exception as error:
                log.warning("a key was not recovered from its receipt: %s", error)
                recoveries.append(ReceiptRecovery(listed.key, "failed", error))
        return recoveries

    def prune(self, connection: Connection[Any], older_than: float) -> int:
        """Removes the rows that are older than so many seconds, unless their key is unfinished. Returns how many."""
        if not connection.autocommit:
            raise ValueError("prune must hold no lock between statements: connect with autocommit=True")
        if not older_than >= 0:
            raise ValueError(f"older_than is {older_than}: write the retention of the keys, in seconds")
        session, after, removed = _Session(Psycopg(connection)), "", 0
        while page := run_blocking(session.query(table.LIST_OLD, self._tenant, after, older_than)):
            records = {key: self._client.lookup(key, tenant=self._tenant) for (key,) in page}
            finished = [key for key, record in records.items() if not record or record.state == "completed"]
            removed += len(run_blocking(session.query(table.DELETE_OLD, self._tenant, finished, older_than)))
            [after] = page[-1]
        return removed

    def _recover_key(self, session: _Session, key: str) -> Literal["completed", "released", "skipped"]:
        record = self._client.lookup(key, tenant=self._tenant)
        # A checkpoint shows work outside the transaction.
        if not record or record.checkpoint or not record.history or record.history[0].at_unix_ms < self._since_unix_ms:
            return "skipped"
        claim = self._client.claim(key, self._name, tenant=self._tenant)
        if isinstance(claim, Limited):
            raise NotExecutedError(claim)
        if not isinstance(claim, Grant):
            return "skipped"
        with claim:
            row = Row(claim)
            # The list and the record may be older than the claim.
            if row.endpoint not in self._endpoints or claim.previous_checkpoint:
                return "skipped"
            if receipt := run_blocking(session.fence(row)):
                _complete(claim, receipt)
                return "completed"
            is_resolved = self._client.resolve_not_executed(claim, self._name, "fenced, and there is no receipt")
        return "released" if is_resolved else "skipped"


def _claim(execution: Execution) -> None:
    if not Ownership.of(execution).try_claim(execution.remaining()):
        execution.disposition = "lapses"
        raise RuntimeError("a key has one transaction, and that of a thread pool does not end: use transact only once")


def _database_of(connection: Any) -> Database:
    """An ORM is imported only by an application that uses it."""
    if hasattr(connection, "in_atomic_block"):
        from ._receipts.django import Django

        return Django(connection.alias)
    if hasattr(connection, "add_all") and not inspect.iscoroutinefunction(connection.flush):
        from ._receipts.sqlalchemy import SqlAlchemy

        return SqlAlchemy(connection)
    if issubclass(connection.__class__, Connection):
        return Psycopg(connection)
    raise TypeError(
        f"transact got {type(connection).__name__}: pass a psycopg.Connection, a Session of SQLAlchemy "
        "or a connection of Django, or use atransact"
    )


class _Session:
    """The steps of the protocol on one database, for one call.

    Attributes:
        reclaims: A borrowed receipt is that of other work, and is removed.
        has_worked: The work was called under the lock.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.query = database.query
        self.transaction = database.transaction
        self.reclaims = False
        self.has_worked = False

    async def fence(self, row: Row) -> Envelope | None:
        """Returns the receipt. Without one, no earlier attempt has committed, and none will."""
        return await self.with_lock(row, table.LOCK, as_async(lambda: None))

    async def write(self, values: tuple[object, ...], ownership: Ownership) -> bool:
        """Writes the receipt. Returns false if the work has left its transaction."""
        if isinstance(self.database, Psycopg):
            return bool(await self.query(table.WRITE, *values))
        written_by = await commit_proof.write(self.database, *values)
        ownership.written_by = written_by or ownership.written_by
        return written_by is not None

    async def has_ended(self, row: Row) -> bool:
        """Whether failed work has left its transaction. One that is aborted or disconnected cannot commit."""
        try:
            return bool(await self.query(table.HAS_ENDED, row.label))
        except Exception:
            return False

    async def seal(self, row: Row) -> None:
        try:
            await self.transaction(lambda: self.query(table.SEAL, *row.values))
        except Exception as error:
            log.error("the row of work that ended its transaction may not be sealed: %s", error)

    async def with_lock[T](self, row: Row, lock: LiteralString, body: Callable[[], Awaitable[T]]) -> Envelope | T:
        """Returns the receipt, or else runs `body` in a transaction that has written its token to the row."""
        has_lock, tries = False, 0

        async def attempt() -> Envelope | T:
            nonlocal has_lock
            [(own_timeout, *_)] = await self.query(table.LABEL, row.label)
            if isinstance(own_timeout, bytes):
                raise TypeError("psycopg reads no text in the encoding SQL_ASCII: connect with client_encoding=utf8")
            if lock == table.LOCK and self.reclaims:
                await self.query(RECLAIM, *row.values)
            # A fence of another origin would replace the seal.
            if lock == table.LOCK and await self.query(table.IS_SEALED, *row.values[:3]):
                raise RuntimeError(_ENDED)
            if await self.query(lock, *row.values, own_timeout):
                has_lock = True
                return await body()
            for status, headers, content in await self.query(table.READ, *row.values[:3]):
                if self.database.is_joined:
                    await self.query("SELECT set_config('lock_timeout', $1, true)", own_timeout)
                return Envelope(status, bytes(content), json.loads(headers))
            raise RuntimeError(_ENDED) if await self.query(table.IS_SEALED, *row.values[:3]) else FencedError

        while True:
            try:
                return await self.transaction(attempt)
            except Exception as error:
                tries += 1
                # An ORM wraps the error of the driver.
                causes = (error, error.__cause__)
                is_locked = any(isinstance(cause, LockNotAvailable) for cause in causes)
                is_outdated = any(isinstance(cause, SerializationFailure) for cause in causes)
                # Only a new transaction gets a new snapshot.
                if has_lock or tries == _LOCK_TRIES or not (is_locked or (is_outdated and not self.database.is_joined)):
                    raise
                if self.database.is_joined:
                    # A transaction keeps its first list of sessions, which may have gone on to other work.
                    await self.query("SELECT pg_stat_clear_snapshot()")
                if is_locked:
                    await self.transaction(lambda: self.query(table.TERMINATE, row.label))


async def _transact(
    session: _Session, execution: Execution | None, work: Callable[[], Awaitable[Envelope]]
) -> Envelope:
    if execution:
        return await _as_owner(session, execution, work)
    if response := await _as_borrower(session, work):
        return response
    warn_if_lost("transact writes no receipt", _PASS_EXECUTION)
    response = await session.transaction(work)
    session.database.commit()
    return response


async def _as_owner(session: _Session, execution: Execution, work: Callable[[], Awaitable[Envelope]]) -> Envelope:
    ownership = Ownership.of(execution)
    if ownership.borrower:
        warn_with_stack(_RECLAIMED)
        session.reclaims = True
        if ownership.written_by and not ownership.responses:
            # The borrower's write may still be committed, together with its removal. That must not store a response.
            ownership.written_by = commit_proof.NEVER_COMMITTED
    response = await _with_receipt(session, execution, work, borrows=False)
    ownership.responses += 1
    if ownership.responses > 1 and not session.has_worked:
        raise RuntimeError(_SECOND)
    return response


async def _as_borrower(session: _Session, work: Callable[[], Awaitable[Envelope]]) -> Envelope | None:
    """Returns `None` if the work has to run without a receipt."""
    submission = current_submission()
    if not (submission and submission.wants_execution and submission.execution) or submission.execution.is_finished:
        return None
    execution, ownership = submission.execution, Ownership.of(submission.execution)
    with ownership.loan(submission) as is_lent:
        if not is_lent:
            return None
        response = await _with_receipt(session, execution, work, borrows=True)
        # A later call of the function has the receipt only if the caller has rolled the earlier one back.
        return response if session.has_worked or not ownership.borrower else None


async def _with_receipt(
    session: _Session, execution: Execution, work: Callable[[], Awaitable[Envelope]], *, borrows: bool
) -> Envelope:
    row = Row(execution)
    has_ended = False

    def refuse() -> None:
        nonlocal has_ended
        has_ended = True
        raise RuntimeError(_ENDED)

    async def execute() -> Envelope:
        nonlocal has_ended
        # This stops an attempt that was paused for so long that its fence is pruned.
        if execution.remaining() == 0:
            raise FencedError
        session.has_worked = True
        try:
            with session.database.guard(refuse):
                response = await work()
            kept = _storable(response)
        except BaseException:
            has_ended = has_ended or await session.has_ended(row)
            raise
        values = (*row.values, row.label, kept.status, json.dumps(kept.headers), kept.body)
        has_ended = not await session.write(values, Ownership.of(execution))
        if has_ended:
            raise RuntimeError(_ENDED)
        if borrows:
            await session.query(MARK_BORROWED, *row.values)
        return response

    try:
        # In the caller's transaction a fence cannot be committed alone. The lock still lets only one attempt commit.
        needs_fence = session.reclaims or (execution.possible_duplicate and not session.database.is_joined)
        receipt = await session.fence(row) if needs_fence else None
        response = receipt or await session.with_lock(row, table.ENTER, execute)
    except BaseException as error:
        # The store accepts the response of an outdated attempt too. An error page must not displace the receipt.
        effects_of(execution).is_lapse_implied = execution.disposition is None and not has_ended
        if has_ended or execution.disposition != "released":
            execution.disposition = "lapses"
        if has_ended:
            await session.seal(row)
            if isinstance(error, Exception) and error.args != (_ENDED,):
                raise RuntimeError(_ENDED) from error
        raise
    effects_of(execution).has_receipt = True
    _store_after_commit(session.database, execution)
    return response


def _store_after_commit(database: Database, execution: Execution) -> None:
    """No response is stored before the commit, which may be the caller's."""
    chosen = execution.disposition
    execution.disposition = "lapses"

    def allow() -> None:
        if execution.disposition == "lapses" and effects_of(execution).saga != "running":
            execution.disposition = None if chosen == "lapses" else chosen

    def check(has_row: Probe) -> None:
        # Without a write the receipt is that of an earlier attempt, and only the caller's own commit is awaited.
        written_by = Ownership.of(execution).written_by
        try:
            if has_row("SELECT 1" if written_by is None else commit_proof.IS_COMMITTED, [written_by]):
                allow()
            else:
                log.warning(_UNCOMMITTED)
        except Exception as error:
            log.warning("a response is not stored, because its receipt cannot be read after the commit: %s", error)

    if database.commit():
        allow()
    else:
        database.after_commit(check)


def _storable(response: object) -> Envelope:
    kept = decode_envelope(response) if isinstance(response, Envelope) else None
    if not isinstance(kept, Envelope) or not 200 <= kept.status <= 599:
        raise TypeError("the work must return an Envelope with a status of 200 to 599 and valid headers")
    return kept


def _complete(claim: Grant, receipt: Envelope) -> None:
    outcome = encode_outcome(receipt.status, "size-exceeded", None)
    try:
        claim.complete(outcome if len(receipt.body) > MAX_BODY_BYTES else receipt)
    except StoreError as error:
        if error.code not in ("envelope-too-large", "envelope-invalid", "body-too-large"):
            raise
        claim.complete(outcome)
