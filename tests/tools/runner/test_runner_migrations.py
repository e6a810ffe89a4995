"""`synod run --start` kills an instance that hangs in its start, but no migration that synod knows of."""

import subprocess
import sys

import pytest

from _waiting import wait_for
from tools.runner.runner_process import Running

pytestmark = pytest.mark.slow

START_S = 8
FLAGS = ("--linger", "0", "--start", str(START_S))

MIGRATES = """
import synod

@synod.once(revision="1", timeout={timeout})
def migrate():
    pathlib.Path(f"migrates-{{os.getpid()}}").touch()
    time.sleep({seconds})

@contextlib.asynccontextmanager
async def migrating(app):
    async with synod.Jobs("shop", migrate):
        await asyncio.sleep({afterwards})
        yield

app.router.lifespan_context = migrating
"""

ALEMBIC = """
import synod

@contextlib.asynccontextmanager
async def migrating(app):
    await asyncio.to_thread(synod.migrate_once)
    yield

app.router.lifespan_context = migrating
"""

REVISION = f"""
import os, pathlib, time

revision, down_revision = "1", None

def upgrade():
    pathlib.Path(f"migrates-{{os.getpid()}}").touch()
    time.sleep({START_S + 4})
"""


def first_outcome(directory, instances: int, more: str) -> str:
    """Return the log up to the moment when all instances serve, or one is killed."""
    running = Running(directory, instances, more=more, flags=FLAGS)
    try:
        outcomes = ("instance at", "instances at", "was not ready")
        wait_for(lambda: any(text in "".join(running.said) for text in outcomes), "the end of the start", 120)
        return "".join(running.said)
    finally:
        running.end()


def test_a_once_job_and_the_wait_for_it_outlast_the_limit(tmp_path):
    log = first_outcome(tmp_path, 2, MIGRATES.format(timeout=None, seconds=START_S + 4, afterwards=0))
    assert "was not ready" not in log
    assert len([*tmp_path.glob("migrates-*")]) == 1


def test_migrate_once_outlasts_the_limit(tmp_path):
    pytest.importorskip("alembic")
    subprocess.run(
        [sys.executable, "-m", "alembic", "init", "migrations"], cwd=tmp_path, check=True, capture_output=True
    )
    ini = tmp_path / "alembic.ini"
    ini.write_text(ini.read_text().replace("driver://user:pass@localhost/dbname", "sqlite:///shop.db"))
    (tmp_path / "migrations" / "versions" / "first.py").write_text(REVISION)
    assert "was not ready" not in first_outcome(tmp_path, 1, ALEMBIC)
    assert len([*tmp_path.glob("migrates-*")]) == 1


@pytest.mark.parametrize(
    "hang",
    [
        pytest.param({"timeout": 1, "seconds": 600, "afterwards": 0}, id="a thread beyond its timeout"),
        pytest.param({"timeout": None, "seconds": 0, "afterwards": 600}, id="after the job"),
    ],
)
def test_a_hung_start_is_still_killed(tmp_path, hang):
    assert "was not ready" in first_outcome(tmp_path, 1, MIGRATES.format(**hang))
