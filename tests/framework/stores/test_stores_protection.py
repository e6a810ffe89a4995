"""A generated migration does not drop synod's tables."""

import contextlib
import os
import sqlite3
import subprocess
import sys
import tomllib
from pathlib import Path

import psycopg
import pytest

import synod
from framework.stores.kinds import POSTGRES, each
from synod.stores import TABLES, include_name

AUTOGENERATE = """
import sys, sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

with sqlalchemy.create_engine(sys.argv[1], poolclass=sqlalchemy.NullPool).connect() as connection:
    changes = compare_metadata(MigrationContext.configure(connection), sqlalchemy.MetaData())
print(*sorted(changed.name for _, changed in changes))
"""


@each(*POSTGRES, usual=True)
async def test_postgresql_refuses_to_drop_the_tables(store):
    async with store.connect() as connection, store.kind.fenced(connection, key="a", token=1):
        pass
    for table in ("synod_fences", "synod_answers"):
        with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="remove_the_drop_from_your_migration"):
            await store.look(f"DROP TABLE {table}")
    await store.look("DROP TABLE synod_fences, synod_answers CASCADE")


@pytest.mark.requires("postgres")
def test_first_blocks_for_two_keys_do_not_wait_for_each_other(postgres):
    """Both find the tables unprotected, as after an upgrade."""
    url = f"host={postgres} user=postgres options='-c lock_timeout=20s'"
    with psycopg.connect(url) as first, psycopg.connect(url) as second:
        with contextlib.suppress(ZeroDivisionError), synod.fenced(first, key="a", token=1):
            raise ZeroDivisionError
        with synod.fenced(first, key="a", token=1), synod.fenced(second, key="b", token=1):
            assert second.execute("SELECT count(*) FROM pg_proc WHERE proname ^@ 'synod_'").fetchone() == (0,)
        assert second.execute("SELECT count(*) FROM pg_proc WHERE proname ^@ 'synod_'").fetchone() == (2,)


@pytest.mark.slow
def test_autogenerate_leaves_the_tables_alone_without_configuration(sqlite, tmp_path):
    """The entry point is taken from `pyproject.toml`, because an editable installation may be older."""
    pytest.importorskip("alembic", minversion="1.18")
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    [(name, target)] = project["entry-points"]["alembic.plugins"].items()
    (metadata := tmp_path / "synod_cell-0.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: synod-cell\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text(f"[alembic.plugins]\n{name} = {target}\n")
    with contextlib.closing(sqlite3.connect(sqlite)) as db:
        with synod.fenced(db, key="a", token=1):
            db.execute("CREATE TABLE synod_members (name)")
        db.executescript("CREATE TABLE synod_state (name); CREATE INDEX synod_state_expiry ON synod_state (name)")
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    command = [sys.executable, "-W", "error", "-c", AUTOGENERATE, f"sqlite:///{sqlite}"]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["items", "synod_members"], done.stderr


def test_include_name_hides_only_the_tables_of_synod():
    hidden = {*TABLES, "synod_state_guards", "synod_state_of_a_later_release"}
    assert [name for name in (*hidden, "synod_members") if include_name(name, "table", {})] == ["synod_members"]
