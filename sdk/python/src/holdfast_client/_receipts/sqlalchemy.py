"""Receipts in a session of SQLAlchemy 2."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Generator
from typing import Any, TypeVar

from sqlalchemy import Connection, event, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransactionOrigin, scoped_session
from sqlalchemy.util import await_only

from .database import Database, is_idle, with_names

T = TypeVar("T")

_PENDING = "holdfast.on_commit"


class SqlAlchemy(Database):
    """It commits the session, unless the caller has called `begin`."""

    def __init__(self, given: Session | scoped_session[Session]) -> None:
        self._session = given() if isinstance(given, scoped_session) else given
        if self._session.in_nested_transaction():
            raise ValueError("transact is called within begin_nested, or the work of another: call it outside")
        self._outer = self._session.get_transaction()
        self.is_joined = self._outer is not None

    async def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        named, parameters = with_names(statement, values, ":{}")
        return [tuple(row) for row in self._session.connection().execute(text(named), parameters)]

    async def transaction(self, body: Callable[[], Awaitable[T]]) -> T:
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

    def commit(self, on_commit: Callable[[], None]) -> None:
        session = self._session
        if self._outer is None or self._outer.origin is SessionTransactionOrigin.AUTOBEGIN:
            session.commit()
            return on_commit()
        if _PENDING not in session.info:
            event.listen(session, "after_commit", _after_commit)
        session.info.setdefault(_PENDING, []).append((self._outer, on_commit))


def blocking(work: Callable[[], Awaitable[T]]) -> Callable[[], T]:
    """Returns `work` for use within `AsyncSession.run_sync`."""
    return lambda: await_only(work())


def _after_commit(session: Session) -> None:
    if session.in_nested_transaction():
        return
    for transaction, on_commit in session.info[_PENDING]:
        # An earlier one was rolled back.
        if transaction is session.get_transaction():
            on_commit()
    session.info[_PENDING].clear()
