"""Each test gets its own cell and an empty database. `TEST_DATABASE_URL` names a database that the tests may wipe."""

import os
from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import NullPool, create_engine, text

import synod

os.environ["DATABASE_URL"] = os.environ.get("TEST_DATABASE_URL", "postgresql+psycopg:///shop_test")


@pytest.fixture
def database(synod_cell):
    engine = create_engine(os.environ["DATABASE_URL"], poolclass=NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.execute(text("DROP SCHEMA public CASCADE; CREATE SCHEMA public"))
        synod.migrate_once(Path(__file__).parents[1] / "alembic.ini")
        yield connection


@pytest.fixture
def client(database):
    """A client that is logged in as a new customer."""
    from shop.main import app

    with TestClient(app, base_url="http://shop/api/v1") as client:
        token = client.post("/customers", json={"name": "First customer"}).json()["token"]
        client.headers["Authorization"] = f"Bearer {token}"
        yield client
