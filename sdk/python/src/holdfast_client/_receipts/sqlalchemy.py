"""Receipts in a session of SQLAlchemy 2."""

import contextlib
import functools
from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any

from sqlalchemy import Connection, event, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransactionOrigin, scoped_session
from sqlalchemy.util import await_only

from .database import Database, Probe, has_row, is_idle, with_names

_PENDING = "_holdfast_checks"


class SqlAlchemy(Database):
    """It commits the session, unless the caller has called `begin`. Its connection may stay in a transaction."""

    def __init__(self, given: Session | scoped_session[Session]) -> None:
        self._session = given() if isinstance(given, scoped_session) else given
        if self._session.in_nested_transaction():
            raise ValueError("transact is called within begin_nested, or the work of another: call it outside")
        self._outer = self._session.get_transaction()
        self.is_joined = self._outer is not None
        self._connection: Connection | None = None

    async def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        named, parameters = with_names(statement, values, ":{}")
        self._connection = self._session.connection()
        return [tuple(row) for row in self._connection.execute(text(named), parameters)]

    async def transaction[T](self, body: Callable[[], Awaitable[T]]) -> T:
        session = self._session
        # Also in a transaction of its own: a savepoint fails under AUTOCOMMIT, and keeps a failed flush from ending it.
        savepoint = session.begin_nested()
        try:
            result = await body()
            savepoint.commit()
            if session.get_transaction() is not self._outer:
                session.commit()
        except BaseException:
            try:
                (savepoint if session.get_transaction() is self._outer else session).rollback()
            except SQLAlchemyError:
                # A statement has ended the transaction with its savepoint. The seal needs a session that works.
                with contextlib.suppress(SQLAlchemyError):
                    session.rollback()
            raise
        return result

    @contextlib.contextmanager
    def guard(self, refuse: Callable[[], None]) -> Generator[None]:
        """A session that has rolled back returns its connection to the pool, and may take another."""
        session = self._session
        transaction = session.get_transaction()
        own = session.connection()
        if not hasattr(own.connection.driver_connection, "info"):
            raise TypeError(f"receipts do not support the driver {own.dialect.driver}: use postgresql+psycopg://")

        def check(connection: Connection, *_: object) -> None:
            if session.get_transaction() is not transaction:
                refuse()
            if connection is own and is_idle(own.connection.driver_connection):
                refuse()

        def listen(target: object, name: str, listener: Callable[..., None]) -> None:
            if not event.contains(target, name, listener):
                event.listen(target, name, listener)
                listeners.callback(event.remove, target, name, listener)

        def on_begin(_session: object, _transaction: object, connection: Connection) -> None:
            listen(connection, "before_cursor_execute", check)

        with contextlib.ExitStack() as listeners:
            listen(own, "before_cursor_execute", check)
            listen(session, "after_begin", on_begin)
            yield

    def commit(self) -> bool:
        if self._outer is None or self._outer.origin is SessionTransactionOrigin.AUTOBEGIN:
            self._session.commit()
        return not (self._connection and self._connection.in_transaction())

    def after_commit(self, check: Callable[[Probe], None]) -> None:
        state = vars(self._connection)
        if _PENDING not in state:
            state[_PENDING] = _watch(self._connection)
        state[_PENDING].append(check)


def blocking[T](work: Callable[[], Awaitable[T]]) -> Callable[[], T]:
    """Returns `work` for use within `AsyncSession.run_sync`."""
    return lambda: await_only(work())


def _watch(connection: Any) -> list[Callable[[Probe], None]]:
    """Returns the list of the checks that run when the transaction of a connection ends.

    Its event `commit` precedes the commit, and a session's `after_commit` may too. So two private methods are wrapped.
    """
    pending: list[Callable[[Probe], None]] = []

    def run_checks(probe: Probe) -> None:
        while pending:
            pending.pop(0)(probe)

    def probe(statement: str, values: Sequence[object]) -> bool:
        try:
            return has_row(connection.connection, statement, values)
        finally:
            connection.connection.rollback()

    def commit(original: Callable[..., None], *args: object, **options: object) -> None:
        original(*args, **options)
        run_checks(probe)

    def on_rollback(_: object) -> None:
        run_checks(lambda _statement, _values: False)

    for name in ("_commit_impl", "_commit_twophase_impl"):
        setattr(connection, name, functools.partial(commit, getattr(connection, name)))
    event.listen(connection, "rollback", on_rollback)
    return pending
