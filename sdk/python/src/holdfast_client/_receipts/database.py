"""What receipts need of a database, and its implementation for psycopg."""

import abc
import functools
import re
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Any, LiteralString

from psycopg import AsyncConnection, AsyncRawCursor, Connection, RawCursor
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from .._core.runtime import log

# Returns whether a statement with these values has a row.
type Probe = Callable[[str, Sequence[object]], bool]


class Database(abc.ABC):
    """A connection or a session. With a blocking one, no coroutine suspends."""

    is_joined = False
    """The caller has a transaction open, so `transaction` makes a savepoint."""

    @abc.abstractmethod
    async def query(self, statement: LiteralString, *values: object) -> list[tuple[Any, ...]]:
        """Returns the rows of a statement whose parameters are `$1`, `$2` and so on."""

    @abc.abstractmethod
    async def transaction[T](self, body: Callable[[], Awaitable[T]]) -> T:
        """Keeps what `body` writes if it returns, and undoes it if it raises."""

    @abc.abstractmethod
    def guard(self, refuse: Callable[[], None]) -> AbstractContextManager[None]:
        """Within it, `refuse` is called before each statement once the current transaction has ended.

        After a rollback no row shows that the work has begun, so a crash would hide whatever it writes next.
        """

    def commit(self) -> bool:
        """Commits what `transaction` has kept. Returns false if that is up to the caller."""
        return not self.is_joined

    def after_commit(self, check: Callable[[Probe], None]) -> None:
        """Calls `check` when the caller seems to have committed. Only its probe proves what is in the database."""
        raise NotImplementedError


class Psycopg(Database):
    """A connection of either kind. It cannot join a transaction, because it does not report a commit."""

    def __init__(self, connection: Connection[Any] | AsyncConnection[Any]) -> None:
        if connection.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
            raise ValueError("the connection is in a transaction: commit it first, or connect with autocommit=True")
        # Its handler of notices is the only trace that SQLAlchemy leaves on a connection.
        handlers = getattr(connection, "_notice_handlers", ())
        if any(str(getattr(handler, "__module__", "")).startswith("sqlalchemy.") for handler in handlers):
            _warn_of_session()
        self._connection = connection

    async def query(self, statement: LiteralString, *values: object) -> list[tuple[Any, ...]]:
        if isinstance(self._connection, Connection):
            with RawCursor(self._connection, row_factory=tuple_row) as cursor:
                return cursor.execute(statement, values).fetchall()
        async with AsyncRawCursor(self._connection, row_factory=tuple_row) as async_cursor:
            return await (await async_cursor.execute(statement, values)).fetchall()

    async def transaction[T](self, body: Callable[[], Awaitable[T]]) -> T:
        if isinstance(self._connection, Connection):
            with self._connection.transaction():
                return await body()
        else:
            async with self._connection.transaction():
                return await body()
        raise RuntimeError("the work raised psycopg.Rollback: return a response, or raise another exception")

    def guard(self, refuse: Callable[[], None]) -> AbstractContextManager[None]:
        return guard_connection(self._connection, refuse)


@contextmanager
def guard_connection(connection: Any, refuse: Callable[[], None]) -> Generator[None]:
    """`Database.guard` for a connection of psycopg, which sends everything through its method `wait`."""
    wait = connection.wait

    def guarded_wait(*args: object, **options: object) -> object:
        if is_idle(connection):
            refuse()
        return wait(*args, **options)

    connection.wait = guarded_wait
    try:
        yield
    finally:
        del connection.wait
        # The application had replaced it too.
        if connection.wait != wait:
            connection.wait = wait


def is_idle(connection: Any) -> bool:
    return connection.info.transaction_status == TransactionStatus.IDLE


def has_row(connection: Any, statement: str, values: Sequence[object]) -> bool:
    """A `Probe` on a connection with the interface of PEP 249."""
    with closing(connection.cursor()) as cursor:
        cursor.execute(*with_names(statement, values, "%({})s"))
        return bool(cursor.fetchall())


def with_names(statement: str, values: Sequence[object], form: str) -> tuple[str, dict[str, object]]:
    """Returns a statement with named parameters, and their values. In `form`, `{}` stands for the name."""
    text = re.sub(r"\$(\d+)", lambda number: form.format(f"p{number[1]}"), statement)
    return text, {f"p{number}": value for number, value in enumerate(values, 1)}


@functools.cache
def _warn_of_session() -> None:
    log.warning("receipts use a connection of SQLAlchemy, and miss what a session has not flushed: pass the Session")
