"""Fixtures with a PostgreSQL database for state. A test module imports the ones that it uses."""

import psycopg
import pytest

from framework.stores import postgres_server


@pytest.fixture(scope="module")
def server():
    """The directory of a PostgreSQL server's socket."""
    with postgres_server.server() as socket:
        yield socket


@pytest.fixture
def url(server):
    """The URL of an empty database."""
    return emptied(direct_url(server))


def direct_url(server):
    return f"postgresql:///postgres?host={server}&user=postgres"


def emptied(url):
    """Drop everything in a database, and return its URL."""
    sql(url, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return url


def sql(url, statement, *values):
    """Run a statement, and return its rows."""
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement, values or None)
        return cursor.fetchall() if cursor.description else None
