"""Databases for the tests of `synod.fenced`: a SQLite file for each test, and one PostgreSQL server."""

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from framework.stores import postgres_server
from framework.stores.kinds import Kind, Store
from synod.framework.stores import _sql


@pytest.fixture(scope="session")
def server() -> Iterator[str]:
    """The directory of a PostgreSQL server's socket."""
    with postgres_server.server() as socket:
        yield socket


ITEMS = "CREATE TABLE items (name TEXT PRIMARY KEY, stock INTEGER NOT NULL); INSERT INTO items VALUES ('a', 0);"


@pytest.fixture
def postgres(server: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """The same server, without what earlier tests have left. It has patience with a slow machine."""
    monkeypatch.setitem(_sql.LIMITS, "idle_max", "5min")
    with psycopg.connect(host=server, user="postgres", dbname="postgres", autocommit=True) as connection:
        connection.execute(
            "ALTER DATABASE postgres RESET ALL; DROP SCHEMA public CASCADE; CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC;"
            + ITEMS
        )
    return server


@pytest.fixture
def sqlite(tmp_path: Path) -> str:
    """The path of a SQLite file."""
    connection = sqlite3.connect(tmp_path / "store")
    connection.executescript("PRAGMA journal_mode = WAL;" + ITEMS)
    connection.close()
    return str(tmp_path / "store")


@pytest.fixture
def store(kind: Kind, request: pytest.FixtureRequest) -> Store:
    """An empty database with one item, for the kind of connection with which the test is run."""
    return Store(kind, request.getfixturevalue("postgres" if kind.is_postgres else "sqlite"))
