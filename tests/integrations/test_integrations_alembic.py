"""`migrate_once` with a project as `alembic init` creates it: one instance migrates, and the database decides."""

import contextlib
import logging
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config

from _waiting import wait_for
from synod.base import LockLost, LockNotAcquired, UserError
from synod.client import BlockingLock
from synod.jobs import migrate_once
from synod.testing import CellFixture
from synod.tools.cli._app import app

REVISION = """
from alembic import op
revision, down_revision = {revision!r}, {after!r}
def upgrade():
    {statement}
"""


def add_revision(name: str, after: str | None, statement: str = "") -> None:
    statement = statement or f"op.execute('CREATE TABLE {name} (id INTEGER)')"
    Path(f"migrations/versions/{name}.py").write_text(REVISION.format(revision=name, after=after, statement=statement))


def tables() -> set[str]:
    with contextlib.closing(sqlite3.connect("shop.db")) as database:
        names = {name for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    return names - {"alembic_version"}


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The standard `alembic.ini` and `env.py`, with two revisions."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # restores sys.path, which alembic extends
    command.init(Config("alembic.ini"), "migrations")
    ini = Path("alembic.ini")
    ini.write_text(ini.read_text().replace("driver://user:pass@localhost/dbname", "sqlite:///shop.db"))
    add_revision("orders", None)
    add_revision("users", "orders")


def test_one_of_three_instances_migrates(synod_cell: CellFixture) -> None:
    """All have seen the empty database. Those that get the lock later look again, and the loggers survive `env.py`."""
    logger = logging.getLogger("shop.orders")
    lock = synod_cell.connect_blocking().lock("/locks/shop")
    with ThreadPoolExecutor(3) as pool:
        with lock:
            results = [pool.submit(migrate_once, lock="/locks/shop") for _ in range(3)]
            wait_for(lambda: len(lock.contenders()) == 4, "all instances")
            assert tables() == set()
        assert sorted(result.result() for result in results) == [False, False, True]
    assert (tables(), logger.disabled) == ({"orders", "users"}, False)


def test_the_database_decides(synod_cell: CellFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """A recreated database is migrated again. An up-to-date or newer one needs no cell."""
    assert migrate_once(cell=f"{synod_cell.hosts}/staging")
    Path("shop.db").unlink()
    assert migrate_once(cell="local")
    add_revision("payments", "users")
    app(["migrate"], standalone_mode=False)
    assert tables() == {"orders", "users", "payments"}
    monkeypatch.delenv("SYNOD_CELL")
    assert not migrate_once()
    Path("migrations/versions/payments.py").unlink()
    assert not migrate_once()


def test_no_migration_starts_after_the_lock_is_lost(synod_cell: CellFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another instance may be migrating by then."""

    def check(_: BlockingLock) -> None:
        if tables():
            raise LockLost("the session has expired")

    monkeypatch.setattr(BlockingLock, "check", check)
    with pytest.raises(LockLost):
        migrate_once(cell=synod_cell.hosts)
    assert tables() == {"orders"}


def test_failures_are_not_taken_for_success(synod_cell: CellFixture) -> None:
    """A wrong path, a wait that ends, and a driver's broken pipe all fail."""
    with pytest.raises(UserError, match="does not exist"):
        migrate_once("elsewhere.ini")
    with synod_cell.connect_blocking().lock("/locks/shop"), pytest.raises(LockNotAcquired, match="still migrating"):
        migrate_once(lock="/locks/shop", wait=0.01, url="sqlite:///100%.db")
    add_revision("payments", "users", "raise BrokenPipeError")
    with pytest.raises(SystemExit, match="1"):
        app(["migrate"], standalone_mode=False)
