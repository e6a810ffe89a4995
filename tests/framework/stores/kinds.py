"""Every kind of connection that `synod.fenced` knows, with the same few calls, so that a test is written once."""

import contextlib
import sqlite3
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import aiosqlite
import asyncpg
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

import synod


@dataclass(frozen=True)
class Kind:
    """How a library connects. `where` is the path of a SQLite file, or the directory of PostgreSQL's socket."""

    name: str
    options: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return "-".join([self.name, *(f"{name}={value}" for name, value in self.options.items())])

    @property
    def is_postgres(self) -> bool:
        return any(word in self.name for word in ("psycopg", "asyncpg", "pg8000"))

    @property
    def is_async(self) -> bool:
        return self.name.startswith(("async", "aio"))

    @property
    def is_sqlalchemy(self) -> bool:
        return self.name.endswith(("connection", "session"))

    @contextlib.asynccontextmanager
    async def connect(self, where: str) -> AsyncIterator[Any]:
        async with contextlib.AsyncExitStack() as stack:
            yield await self._connect(where, stack)

    async def _connect(self, where: str, stack: contextlib.AsyncExitStack) -> Any:
        url = f"host={where} user=postgres dbname=postgres"
        if self.name == "sqlite3":
            return stack.enter_context(contextlib.closing(sqlite3.connect(where, **self.options)))
        if self.name == "aiosqlite":
            return await stack.enter_async_context(aiosqlite.connect(where, **self.options))
        if self.name == "psycopg":
            return stack.enter_context(contextlib.closing(psycopg.connect(url, **self.options)))
        if self.name == "async-psycopg":
            connection = await psycopg.AsyncConnection.connect(url, **self.options)
            stack.push_async_callback(connection.close)
            return connection
        if self.name == "asyncpg":
            connection = await asyncpg.connect(host=where, user="postgres", database="postgres")
            stack.push_async_callback(connection.close)
            return connection
        driver = self.name.removeprefix("async-").rpartition("-")[0]
        engine_url = f"sqlite+{driver}:///{where}"
        if self.is_postgres:
            engine_url = f"postgresql+{driver}://postgres@/postgres?host={where}"
        if driver == "pg8000":
            engine_url = f"postgresql+pg8000://postgres@/postgres?unix_sock={where}/.s.PGSQL.5432"
        if self.is_async:
            engine = create_async_engine(engine_url, poolclass=NullPool, **self.options)
            session = AsyncSession(engine) if self.name.endswith("session") else engine.connect()
            return await stack.enter_async_context(session)
        engine = sa.create_engine(engine_url, poolclass=NullPool, **self.options)
        return stack.enter_context(Session(engine) if self.name.endswith("session") else engine.connect())

    async def run(self, connection: Any, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement as a program would, and return its rows."""
        if self.name == "asyncpg":
            return [tuple(row) for row in await connection.fetch(statement)]
        if self.is_sqlalchemy:
            result = connection.execute(sa.text(statement))
            result = await result if self.is_async else result
            return [tuple(row) for row in result] if result.returns_rows else []
        cursor = connection.execute(statement)
        cursor = await cursor if self.is_async else cursor
        if cursor.description is None:
            return []
        rows = cursor.fetchall()
        return [tuple(row) for row in (await rows if self.is_async else rows)]

    async def commit(self, connection: Any) -> None:
        if self.name != "asyncpg":
            done = connection.commit()
            if self.is_async:
                await done

    @contextlib.asynccontextmanager
    async def fenced(self, connection: Any, **arguments: Any) -> AsyncIterator[Any]:
        """`synod.fenced` with `with` or `async with`, as the connection is."""
        if self.is_async:
            async with synod.fenced(connection, **arguments) as write:
                yield write
        else:
            with synod.fenced(connection, **arguments) as write:
                yield write


SQLITE = [
    Kind("sqlite3"),
    Kind("sqlite3", {"isolation_level": None}),
    Kind("sqlite3", {"isolation_level": "IMMEDIATE"}),
    Kind("aiosqlite"),
    Kind("pysqlite-connection"),
    Kind("pysqlite-connection", {"isolation_level": "AUTOCOMMIT"}),
    Kind("pysqlite-session"),
    Kind("async-aiosqlite-connection"),
    Kind("async-aiosqlite-session"),
    Kind("sqlite3", {"autocommit": False}),
    Kind("sqlite3", {"autocommit": True}),
    Kind("aiosqlite", {"autocommit": False}),
    Kind("pysqlite-session", {"connect_args": {"autocommit": False}}),
]

POSTGRES = [
    Kind("psycopg"),
    Kind("psycopg", {"autocommit": True}),
    Kind("async-psycopg"),
    Kind("async-psycopg", {"autocommit": True}),
    Kind("asyncpg"),
    Kind("psycopg-connection"),
    Kind("psycopg-session"),
    Kind("pg8000-session"),
    Kind("async-psycopg-session"),
    Kind("async-asyncpg-connection"),
    Kind("async-asyncpg-session"),
]


USUAL = ("sqlite3", "aiosqlite", "pysqlite-session", "psycopg", "asyncpg", "async-psycopg-session")
"""Each library, without options, and each way to call it."""


def each(*kinds: Kind, usual: bool = False) -> pytest.MarkDecorator:
    """Run a test with each of these kinds; with `usual`, only `make thorough` runs those that are not in USUAL."""

    def marks(kind: Kind) -> list[pytest.MarkDecorator]:
        postgres = [pytest.mark.requires("postgres")] if kind.is_postgres else []
        return [*postgres, pytest.mark.thorough] if usual and str(kind) not in USUAL else postgres

    return pytest.mark.parametrize("kind", [pytest.param(kind, id=str(kind), marks=marks(kind)) for kind in kinds])


@dataclass(frozen=True)
class Store:
    """A database with the table `items`, in which the item `a` has a stock of 0."""

    kind: Kind
    where: str

    def connect(self) -> contextlib.AbstractAsyncContextManager[Any]:
        return self.kind.connect(self.where)

    async def stock(self, connection: Any) -> int:
        return int((await self.kind.run(connection, "SELECT stock FROM items WHERE name = 'a'"))[0][0])

    async def set_stock(self, connection: Any, stock: int) -> None:
        await self.kind.run(connection, f"UPDATE items SET stock = {stock} WHERE name = 'a'")

    async def look(self, statement: str = "SELECT stock FROM items WHERE name = 'a'") -> Any:
        """One value, as another program sees it."""
        plain = Kind("psycopg" if self.kind.is_postgres else "sqlite3")
        async with plain.connect(self.where) as connection:
            rows = await plain.run(connection, statement)
            await plain.commit(connection)
        return rows[0][0] if rows else None
