"""Receipts on a connection of Django."""

import functools
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Any

from django.db import connections, transaction

from .database import Database, Probe, guard_connection, has_row, with_names

_IS_WORKING = "_holdfast_is_working"


class Django(Database):
    def __init__(self, alias: str) -> None:
        self._connection: Any = connections[alias]
        if self._connection.vendor != "postgresql":
            raise TypeError(f"the database {alias} is {self._connection.vendor}: receipts need PostgreSQL")
        if getattr(self._connection, _IS_WORKING, False):
            raise ValueError("transact is called within the work of another: call it afterwards")
        self.is_joined = self._connection.in_atomic_block
        if not (self.is_joined or self._connection.get_autocommit()):
            raise ValueError("Django does not report a manual commit: turn autocommit on, and use atomic")

    async def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        with self._connection.cursor() as cursor:
            cursor.execute(*with_names(statement, values, "%({})s"))
            return cursor.fetchall()

    async def transaction[T](self, body: Callable[[], Awaitable[T]]) -> T:
        setattr(self._connection, _IS_WORKING, True)
        try:
            with transaction.atomic(self._connection.alias):
                return await body()
        finally:
            setattr(self._connection, _IS_WORKING, False)

    def guard(self, refuse: Callable[[], None]) -> AbstractContextManager[None]:
        return guard_connection(self._connection.connection, refuse)

    def after_commit(self, check: Callable[[Probe], None]) -> None:
        self._connection.on_commit(lambda: check(functools.partial(has_row, self._connection)))
