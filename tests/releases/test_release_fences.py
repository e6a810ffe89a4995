"""Both versions use the tables of `synod.fenced` in PostgreSQL."""

from framework.state.state_databases import sql
from releases import PREVIOUS
from releases.processes import (
    NEW,
    SIDE_BY_SIDE,
    Site,
)
from releases.stores import POSTGRES

pytestmark = [*SIDE_BY_SIDE, POSTGRES]

STEPS = """
import os, sys, psycopg, synod

with psycopg.connect(os.environ["DATABASE"]) as db:
    for item in sys.argv[2]:
        with synod.fenced(db, key="a", token=int(sys.argv[1]), idempotency_key="1", final=False):
            db.execute("INSERT INTO log VALUES (%s)", [item])
"""


def test_each_release_continues_the_steps_of_the_other(url, tmp_path):
    (tmp_path / "steps.py").write_text(STEPS)
    site = Site(tmp_path, DATABASE=url)
    sql(url, "CREATE TABLE log (item text)")
    site.run(PREVIOUS, "steps.py", "1", "ab")
    site.run(NEW, "steps.py", "2", "abc")
    site.run(PREVIOUS, "steps.py", "3", "abcd")
    assert sql(url, "SELECT string_agg(item, '' ORDER BY item) FROM log") == [("abcd",)]
