"""The commands of `synod.django`, in a project with several copies; `django_project.py` is that project."""

import contextlib
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from _waiting import PATIENCE_S, wait_until
from synod.testing import CellFixture

TESTS = Path(__file__).parents[1]

Manage = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def manage(tmp_path: Path, synod_cell: CellFixture) -> Iterator[Manage]:
    """Starts a command of the project. All processes end with the test, which shows their output if it fails."""
    processes = []

    def start(*words: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-W", "error", "-m", "integrations.django_project", str(tmp_path), *words]
        with (tmp_path / f"output-{len(processes)}").open("w") as output:
            processes.append(subprocess.Popen(command, cwd=TESTS, stdout=output, stderr=output, text=True))
        return processes[-1]

    yield start
    for number, process in enumerate(processes):
        process.kill()
        process.wait()
        print((tmp_path / f"output-{number}").read_text())


def output(directory: Path, number: int) -> str:
    """What the process with this number has written, counted from 0."""
    return (directory / f"output-{number}").read_text()


def ledger(directory: Path) -> list[str]:
    path = directory / "ledger"
    return path.read_text().splitlines() if path.exists() else []


@pytest.mark.slow
async def test_one_copy_migrates_and_another_takes_over_if_it_dies(
    tmp_path: Path, synod_cell: CellFixture, manage: Manage
) -> None:
    """Each migration is applied once, and the handlers after it run in one copy. A later start needs no cell."""
    (tmp_path / "hang").touch()
    first = manage("migrate_once")
    with synod_cell.connect_blocking() as cell:
        lock = cell.lock("/locks/migrate/django/default")
        await wait_until(lambda: len(ledger(tmp_path)) == 2, "the migration")
        others = [manage("migrate_once") for _ in range(2)]
        await wait_until(lambda: len(lock.contenders()) == 3, "the other copies")
        (tmp_path / "hang").unlink()
        first.kill()
        first.wait()
        synod_cell.expire()
    assert [other.wait(PATIENCE_S) for other in others] == [0, 0]
    said = [output(tmp_path, number) for number in (1, 2)]
    assert all(
        f"Waiting for {os.uname().nodename}:{first.pid}, which is migrating the database." in text for text in said
    )
    [worker] = [other.pid for other, text in zip(others, said, strict=True) if "Applying shop.0003_third... OK" in text]
    assert sum("Another instance has migrated the database." in text for text in said) == 1
    assert ledger(tmp_path) == [
        f"{first.pid} begins 0001",
        f"{first.pid} begins 0002",
        *(f"{worker} {work}" for work in ("begins 0002", "begins 0003", "post_migrate")),
    ]
    synod_cell.cut(seconds=3_600)
    assert manage("migrate_once").wait(PATIENCE_S) == 0
    assert output(tmp_path, 3) == "The database has all migrations.\n"


async def test_no_migration_begins_after_the_lock_was_lost(
    tmp_path: Path, synod_cell: CellFixture, manage: Manage
) -> None:
    """Another copy may migrate by then. The command fails, and says that it can be run again."""
    (tmp_path / "lose").touch()
    migrating = manage("migrate_once")
    session = tmp_path / "session"
    await wait_until(lambda: session.exists() and session.read_text(), "the second migration")
    synod_cell.local.expire(int(session.read_text()))
    assert migrating.wait(PATIENCE_S) == 1
    said = output(tmp_path, 0)
    assert "was lost" in said
    assert "Run this command again" in said
    assert [line.partition(" ")[2] for line in ledger(tmp_path)] == ["begins 0001", "begins 0002"]


SQUASHED = """
from django.db import migrations

class Migration(migrations.Migration):
    replaces = [("shop", "0001_first"), ("shop", "0002_second"), ("shop", "0003_third")]
"""


@pytest.mark.thorough
def test_a_squashed_migration_is_recorded(tmp_path: Path, manage: Manage) -> None:
    """Else the release that deletes the old files would apply it again, to tables that exist."""
    assert manage("migrate_once").wait(PATIENCE_S) == 0
    (tmp_path / "shop" / "migrations" / "0001_squashed.py").write_text(SQUASHED)
    for _ in range(2):
        assert manage("migrate_once").wait(PATIENCE_S) == 0
    with contextlib.closing(sqlite3.connect(tmp_path / "db.sqlite3")) as database:
        assert database.execute("SELECT count(*) FROM django_migrations WHERE name = '0001_squashed'").fetchone() == (
            1,
        )
    assert output(tmp_path, 2) == "The database has all migrations.\n"


OWN_MIGRATE = """
from django.core.management.commands import migrate

class Command(migrate.Command):
    def handle(self, *words, **options):
        super().handle(*words, **options)
        self.stdout.write("and its views")
"""


def test_a_project_may_have_its_own_migrate(tmp_path: Path, manage: Manage) -> None:
    """Such as one that also makes views; `migrate_once` runs what `manage.py migrate` would."""
    (tmp_path / "shop" / "management" / "commands").mkdir(parents=True)
    (tmp_path / "shop" / "management" / "commands" / "migrate.py").write_text(OWN_MIGRATE)
    assert manage("migrate_once").wait(PATIENCE_S) == 0
    assert output(tmp_path, 0).endswith("and its views\n")


def test_jobs_need_a_name_that_no_other_project_has(manage: Manage, tmp_path: Path) -> None:
    """Two projects with settings in `config` would take each other's runs. Here Django has no settings module at all."""
    assert manage("synod_jobs").wait(PATIENCE_S) == 1
    assert "a unique name with --app" in output(tmp_path, 0)


@pytest.mark.slow
async def test_the_jobs_of_a_project_run_in_any_copy(tmp_path: Path, synod_cell: CellFixture, manage: Manage) -> None:
    """Each tick once. When the copy dies that has run the last one, another one goes on. SIGTERM ends a copy."""
    copies = [manage("synod_jobs", "--app", "shop") for _ in range(2)]
    await wait_until(lambda: ledger(tmp_path), "the first run")
    before = ledger(tmp_path)
    [killed] = [copy for copy in copies if before[-1].startswith(f"{copy.pid} ")]
    [other] = [copy for copy in copies if copy is not killed]
    killed.kill()
    killed.wait()
    synod_cell.expire()
    await wait_until(lambda: sum(line.startswith(f"{other.pid} ") for line in ledger(tmp_path)) >= 2, "more runs")
    other.terminate()
    assert other.wait(PATIENCE_S) == 0
    ticks = [line.split()[2] for line in ledger(tmp_path)]
    assert len(set(ticks)) == len(ticks)


TWO_COROUTINES = """
import asyncio, pathlib, sys
from asgiref.sync import sync_to_async
from django.db import connection
from integrations.django_project import make
make(pathlib.Path(sys.argv[1]))
from synod.framework._django_connections import with_fresh_connections

async def main():
    is_reading, has_pinged = asyncio.Event(), asyncio.Event()

    async def export():
        cursor = await sync_to_async(lambda: connection.cursor().execute("SELECT 1 UNION SELECT 2"))()
        is_reading.set()
        await has_pinged.wait()
        print(await sync_to_async(cursor.fetchall)())

    async def ping():
        pass

    exporting = asyncio.create_task(with_fresh_connections(export)())
    await is_reading.wait()
    await with_fresh_connections(ping)()
    has_pinged.set()
    await exporting

asyncio.run(main())
"""


def test_a_coroutine_does_not_close_the_connection_of_another(tmp_path: Path) -> None:
    """One job reads rows in parts, as `aiterator` does, while another one begins and ends."""
    command = [sys.executable, "-c", TWO_COROUTINES, str(tmp_path)]
    ended = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert ended.stdout == "[(1,), (2,)]\n", ended.stderr


FROM_SETTINGS = """
import django, synod
from django.core.management import call_command
django.setup()
synod.process_cell().create("/seen")
call_command("synod_jobs")
"""

STOPS = """
import os, signal, synod

@synod.every(1, name="stop")
def stop():
    os.kill(os.getpid(), signal.SIGTERM)
"""


def test_the_settings_name_the_cell_and_the_project(tmp_path: Path, synod_cell: CellFixture) -> None:
    """For every API, in a project called `config`. What a parent process exported from older settings does not count."""
    (tmp_path / "config").mkdir()
    (tmp_path / "config" / "jobs.py").write_text(STOPS)
    (tmp_path / "config" / "settings.py").write_text(
        "INSTALLED_APPS = ['synod.django', 'config']\n"
        f"SYNOD_CELL, SYNOD_APP, SYNOD_ENV = '{synod_cell.hosts}/team', 'shop', 'staging'\n"
    )
    variables = {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "config.settings",
        "SYNOD_CELL": "local",
        "SYNOD_FROM_DJANGO": '{"SYNOD_CELL": "local"}',
    }
    subprocess.run([sys.executable, "-c", FROM_SETTINGS], cwd=tmp_path, env=variables, timeout=PATIENCE_S, check=True)
    cell = synod_cell.connect_blocking()
    assert cell.exists("/team/seen")
    assert b'"environment":"staging"' in cell.get("/team/jobs/shop/stop")[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["def", "async"])
@pytest.mark.parametrize("runner", ["handler", "task", "job"])
@pytest.mark.usefixtures("synod_cell")
def test_a_function_gets_a_new_connection_after_a_restart_of_the_database(
    runner: str, kind: str, tmp_path: Path
) -> None:
    command = [sys.executable, "-m", "integrations.django_restart_program", str(tmp_path), runner, kind]
    ended = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    assert ended.stdout == "[1, 1, 1] True\n", ended.stderr
