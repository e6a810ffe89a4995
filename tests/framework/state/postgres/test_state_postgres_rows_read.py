"""A statement reads only the rows that it needs, whatever the planner believes about the tables."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import itertools
from functools import partial

import pytest

from _waiting import wait_until
from framework.state.postgres.postgres_world import ONE, Unaware, opened, put
from framework.state.state_databases import server, sql, url
from framework.tables.library_world import Library, Loan, Member
from synod.formats.state import StoredCall
from synod.framework.state import RequestId
from synod.framework.state.changes._postgres_signals import _WRITE_IDS
from synod.framework.state.commit import Delivery
from synod.framework.state.postgres import PostgresStore, id_of
from synod.framework.state.postgres._postgres_commits import _HAS_WRITE
from synod.framework.state.postgres._postgres_save import Save

pytestmark = [pytest.mark.slow, pytest.mark.requires("postgres")]

ROWS = 1000
ROWS_READ_MAX = 150

RUNS_UNTIL_CACHED = 7
"""PostgreSQL plans the first five runs of a statement anew."""

histories = pytest.mark.parametrize("history", ["never-analyzed", "analyzed-empty", "analyzed-tiny", "service-unseen"])


@pytest.fixture(autouse=True)
def no_background_reads(monkeypatch):
    """Postpone the work that reads many rows on purpose, because the server's counts would include it."""
    for interval in (
        "service.instance._model_check.RECHECK_S",
        "state.postgres._call_report.REPORT_S",
        "state.postgres._postgres_store.CLEANUP_S",
    ):
        monkeypatch.setattr(f"synod.framework.{interval}", 3600)


def fill(url, name, count=ROWS):
    """Give a service rows in each table. Its calls are due in the year 2100."""
    numbers = f"FROM generate_series(1, {count}) AS n ON CONFLICT DO NOTHING"
    sql(
        url,
        f"""
        INSERT INTO synod_state SELECT '{name}', sha256(int4send(n)), '/members/old' || n,
            json_build_object('email', 'old' || n), 'w', now() + interval '1 day' {numbers};
        INSERT INTO synod_state SELECT '{name}', sha256(int8send(n)), '/loans/old/' || n, '{{"shelf":"old"}}', 'w' {numbers};
        INSERT INTO synod_state_responses SELECT '{name}', sha256(int4send(n)), n, '', 'w', now() + interval '1 day' {numbers};
        INSERT INTO synod_state_calls SELECT '{name}', (4102444800000 + n) || '-00' || n, '' {numbers};
        INSERT INTO synod_state_guards SELECT '{name}', -n, 0 {numbers};
        """,
    )


async def rows_read(database):
    """Return how many rows and index entries were read so far. The pool must have a single connection."""
    await database.read("SELECT pg_stat_force_next_flush()")
    [[count]] = await database.read(
        "SELECT sum(pg_stat_get_tuples_returned(oid)) FROM pg_class WHERE starts_with(relname, $1)", "synod_state"
    )
    return int(count)


async def wasteful(operations, history, url, store):
    """Return the operations that read too many rows after the tables have grown, with a cached or a new plan."""
    if not sql(url, "SELECT to_regproc('pg_stat_force_next_flush')")[0][0]:
        pytest.skip("needs PostgreSQL 15")
    database, numbers, counts = store.rows.database, itertools.count(), {}
    if history == "service-unseen":
        fill(url, "other")
    if history == "analyzed-tiny":
        fill(url, store.rows.name, 1)
    if history != "never-analyzed":
        sql(url, "ANALYZE synod_state, synod_state_responses, synod_state_calls, synod_state_guards")
    for operation in [*operations.values()] * RUNS_UNTIL_CACHED:
        await operation(next(numbers))
    fill(url, "other")
    fill(url, store.rows.name)
    for plan in ("cached", "new"):
        for name, operation in operations.items():
            before = await rows_read(database)
            await operation(next(numbers))
            counts[name, plan] = await rows_read(database) - before
        await database.read("DISCARD PLANS")
    assert any(counts.values())
    return {name: count for name, count in counts.items() if count > ROWS_READ_MAX}


@histories
async def test_keys_responses_and_calls_are_found_without_reading_others(opened, url, history):
    located = await opened(at=f"{url}&connection_limit=1", has_tables=True)
    store, backend, database = located.store, located.committer.backend, located.store.rows.database
    await backend.repair()
    ids = [id_of("/a"), id_of("/b")]

    async def save_and_retry(n):
        await put(located, "/a", b'{"n":%d}' % n, RequestId(str(n)), b"response")
        await located.load("/a", Unaware(), RequestId(str(n)))

    async def send_and_deliver(n):
        calls = [StoredCall(f"{n}-{part}", b"") for part in "ab"]
        for done, new in ([], calls), ([call.name for call in calls], []):
            save = Save(name="shop", state_id=store.state_id)
            save.refuse_changed_rows({}, [], done)
            save.change_calls(done, new)
            await database.write(save.sql(), *save.values)

    async def clean_up(n):
        await put(located, f"/{n}", ONE)
        await put(located, f"/{n}", b"{}")
        await store.rows.delete_expired()

    operations = {
        "read": lambda _: store.read("/a"),
        "read many": lambda _: store.read_many(["/a", "/b"]),
        "read with version": lambda _: backend.read(["/a"]),
        "guards": lambda _: backend.guards([1]),
        "save and retry": save_and_retry,
        "responses": lambda _: backend.look_up("/a", [RequestId("x"), RequestId("y")]),
        "lost response": lambda _: database.read(_HAS_WRITE, "shop", ids, ids, b"w"),
        "change feed": lambda _: database.read(_WRITE_IDS, "shop", ids),
        "send and deliver": send_and_deliver,
        "load for a call": lambda _: backend.load("/a", Delivery("x", 0)),
        "pending calls": lambda _: backend.look_up("/a", [Delivery("x", 0), Delivery("y", 0)]),
        "due calls": lambda _: store.calls.names(before_ms=4102444800010, limit=ROWS),
        "read calls": lambda _: store.calls.read(["x", "y"]),
        "replace a call": lambda _: store.calls.replace("x", None),
    }
    if history != "analyzed-tiny":  # there, the planner may prefer the primary key to the index of expiry times
        operations["clean up"] = clean_up
    assert await wasteful(operations, history, url, store) == {}


@histories
async def test_transactions_and_their_checks_read_no_other_records(synod_cell, url, history, monkeypatch):
    stores, open_store = [], PostgresStore.open
    monkeypatch.setattr(PostgresStore, "open", lambda store: stores.append(store) or open_store(store))
    library = Library(state=f"{url}&connection_limit=1")

    def sign_up(name):
        return library.apart(partial(library.members.add, Member(name=f"new{name}", email=f"new{name}")))

    async def look(n):
        await library.members.get_many(["ann", "bob"])
        await library.loans.count(member=f"new{n}")
        await library.loans.find(shelf=f"new{n}")

    async def borrow(n):
        await look(n)
        await library.put(Loan("rival", n))  # so that the commit repeats the queries
        await library.loans.add(Loan(f"new{n}", n))

    operations = {
        "sign up": sign_up,
        "sign up together": lambda n: asyncio.gather(*(sign_up(f"{n}-{part}") for part in "abc")),
        "read": look,
        "read in a transaction": lambda n: library.apart(partial(look, n)),
        "borrow": lambda n: library.apart(partial(borrow, n)),
    }
    async with library.app, library.http:
        built = "SELECT FROM pg_index WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_'"
        await wait_until(lambda: sql(url, f"SELECT count(*) FROM ({built}) AS built") == [(4,)])
        await library.put(Loan("first", 0))
        assert await wasteful(operations, history, url, stores[0]) == {}
