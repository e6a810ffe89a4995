"""Both versions use the tables of `synod.fenced` in PostgreSQL."""

from framework.state.state_databases import sql
from releases import PREVIOUS
from releases.processes import (
    NEW,
    SIDE_BY_SIDE,
    Site,
)
from releases.stores import POSTGRES
from stored.kinds.fences import UNFINISHED_STEPS, naming

pytestmark = [*SIDE_BY_SIDE, POSTGRES]

STEPS = """
import os, sys, psycopg, synod

with psycopg.connect(os.environ["DATABASE"]) as db:
    for item in sys.argv[2]:
        with synod.fenced(db, key="a", token=int(sys.argv[1]), idempotency_key="1", step=f"log-{item}"):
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


def test_each_release_recognizes_the_item_of_a_step_with_a_literal_name(url, tmp_path):
    (tmp_path / "steps.py").write_text(STEPS.replace('f"log-{item}"', '"log"'))
    site = Site(tmp_path, DATABASE=url)
    sql(url, "CREATE TABLE log (item text)")
    for token, version in enumerate((PREVIOUS, NEW), 1):
        site.run(version, "steps.py", str(token), "a")
    assert sql(url, "SELECT item FROM log") == [("a",)]


UNNAMED = """
import os, sys, psycopg, synod

def pay(request, name):
    with synod.fenced(db, key="a", token=1, idempotency_key=request, final=False, step=name):
        db.execute("INSERT INTO log VALUES (%s)", [request])
    if name or request == "finished":
        with synod.fenced(db, key="a", token=1, idempotency_key=request):
            pass

with psycopg.connect(os.environ["DATABASE"]) as db:
    for request in ("finished", "finished-not"):
        pay(request, sys.argv[1] or None)
"""


def test_the_upgrade_step_names_a_step_without_repeating_it(url, tmp_path):
    """Only the step of the unfinished request needs its name."""
    (tmp_path / "steps.py").write_text(UNNAMED)
    site = Site(tmp_path, DATABASE=url)
    sql(url, "CREATE TABLE log (item text)")
    site.run(PREVIOUS, "steps.py", "")
    assert sql(url, UNFINISHED_STEPS) == [("a", "finished-not\x1f#pay.1#1")]
    sql(url, naming("#pay.1#1", "log") + " WHERE id LIKE 'finished-not%'")
    site.run(NEW, "steps.py", "log")
    assert sql(url, "SELECT item FROM log ORDER BY item") == [("finished",), ("finished-not",)]
