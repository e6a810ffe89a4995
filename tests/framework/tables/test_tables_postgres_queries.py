"""PostgreSQL repeats a query inside the commit, and refuses only if its result has changed."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import datetime as dt
import itertools
import secrets
from contextvars import Context
from decimal import Decimal
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import fastapi
import psycopg
import pytest
from pydantic import BaseModel

import synod
from _waiting import wait_until
from framework.state.postgres.postgres_cluster import primary, url_of
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, needing, options
from framework.tables.library_world import Library, Loan, Member, guard_all_queries, library, rival
from framework.tables.query_probes import own_repeats, runs_of
from synod.framework.state.postgres import PostgresCommits, _postgres_commits, _postgres_queries
from synod.framework.tables._search import TableSearch

pytestmark = [pytest.mark.slow, pytest.mark.requires("postgres")]

direct = pytest.mark.parametrize("options", ["postgres"], indirect=True)
also_pooled = pytest.mark.parametrize("options", ["postgres", needing("pgbouncer", "postgres")], indirect=True)


def loans_of_ann(library):
    return partial(library.loans.count, member="ann")


@contextlib.contextmanager
def holding(url, table):
    """Lock all rows of a table. Yields a function that waits until so many statements wait for a lock."""

    async def wait_for_waiters(count):
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        await wait_until(lambda: len(sql(url, waiting)) >= count, f"{count} waiting statements")

    with psycopg.connect(url) as session:
        assert session.execute(f"SELECT FROM {table} FOR UPDATE").rowcount
        yield wait_for_waiters


@pytest.fixture(autouse=True)
def distinct_rows(monkeypatch):
    """Let the processes advance different rows of a guard, so that no writer waits for another by chance."""
    numbers = itertools.count()
    monkeypatch.setattr(_postgres_commits, "secrets", SimpleNamespace(randbelow=lambda end: next(numbers) % end))


@pytest.fixture
def logged_errors(server):
    """A function that returns the errors that the server has logged during the test."""
    log = Path(server, "log")
    start = log.stat().st_size
    return lambda: [line for line in log.read_bytes()[start:].splitlines() if b"ERROR:" in line]


# -- results ------------------------------------------------------------------------------------------

ODD = "é'\\\"$1%% synod_state WHERE \U0001f600\0"


class Item(BaseModel):
    id: str
    room: str = "it's $1 \\ synod_state WHERE"
    n: int = 99
    x: float | None = None
    price: Decimal = Decimal(1)
    data: bytes = b""
    at: dt.datetime = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
    tags: list[str] = []
    note: str = ""
    is_open: bool = True


PRICE = Decimal("0.12345678901234567890123")
MISS = Item(id="miss", price=Decimal("0.12345678901234567890124"))
HIT = Item(
    id="hit",
    room=ODD,
    n=15,
    x=0.0,
    price=PRICE,
    data=b"\0\xff'",
    at=dt.datetime(2031, 1, 1, tzinfo=dt.UTC),
    tags=[ODD],
    note=f"straße {ODD}",
    is_open=False,
)
FILTERS = [
    {"id": "hit"},
    {"room": ODD},
    {"room__in": [ODD, "z"]},
    {"room": ODD, "n__gte": 11, "n__lt": 19},
    {"n__in": [15, 2**62, 20]},
    {"x": -0.0},
    {"x__lt": 5e-324},
    {"x__gt": -1.7e308},
    {"x__ne": None},  # None is minus infinity in the column
    {"x__in": [0.0, 0.1]},
    {"price": PRICE},
    {"price__in": [PRICE]},
    {"data": HIT.data},
    {"at__gt": dt.datetime(2030, 6, 1, tzinfo=dt.UTC)},
    {"tags__contains": ODD},
    {"note__contains": ODD},
    {"note__icontains": "STRAßE"},
    {"is_open": False},
]


@also_pooled
async def test_a_handler_runs_again_exactly_if_its_result_has_changed(options, own_repeats, logged_errors):
    """The writer is a release without the reader's indexes."""
    reader, writer = Library(**options), Library(**options)
    items = reader.app.table("/it$1ems/{id}", Item, index=[("room", "n"), "tags", "x"])
    written = writer.app.table("/it$1ems/{id}", Item)

    async def put(item):
        await writer.apart(partial(written.put, item))

    async with reader.app, writer.app.connect():
        for n in range(6):  # the order of these keys differs between collations
            await put(Item(id="éZa%'\U0001f600"[n], room=ODD, n=n * 10, x=n - 2.5, tags=["t", ODD], note=ODD))
        page = partial(items.page, room=ODD, order_by="-n")
        queries = [partial(kind, **filters) for filters in FILTERS for kind in (items.find, items.count)]
        queries.append(partial(page, limit=3, after=(await page(limit=2)).next))

        async def all_queries():
            return [await query() for query in queries]

        for writes in (True, False):
            assert len(await runs_of(reader, all_queries, partial(put, MISS), writes=writes)) == 1
            await writer.apart(partial(written.delete, MISS.id))
        for number, query in enumerate(queries):
            assert len(await runs_of(reader, query, partial(put, HIT), writes=number % 4 in (0, 3))) == 2, query
            await writer.apart(partial(written.delete, HIT.id))

        await put(HIT)
        changed = HIT.model_copy(update={"note": "another"})
        assert len(await runs_of(reader, partial(items.find, room=ODD), partial(put, changed))) == 2
        assert len(await runs_of(reader, partial(items.count, room=ODD), partial(put, HIT))) == 1
        assert len(await runs_of(reader, partial(page, limit=2), partial(put, changed))) == 1
    assert (own_repeats, logged_errors()) == ([], [])


@direct
async def test_only_the_handlers_of_a_group_whose_results_have_changed_run_again(library, rival):
    counts, may_commit = {"ann": [], "bob": [], "cy": []}, asyncio.Event()

    async def handler(name):
        count = await library.loans.count(member=name)
        await library.members.put(Member(name=name, credit=count))
        counts[name].append(count)
        await may_commit.wait()

    transactions = asyncio.gather(*(library.transact(partial(handler, name)) for name in counts))
    await wait_until(lambda: all(counts.values()), "the queries")
    await rival.put(Loan("bob", 1))
    may_commit.set()
    await transactions
    assert counts == {"ann": [0], "bob": [0, 1], "cy": [0]}
    assert await library.credits() == {"ann": 0, "bob": 1, "cy": 0}


@also_pooled
async def test_a_commit_sees_the_write_for_which_it_has_waited(library, rival, url):
    """The write holds its row of the guard, and is not visible yet when the commit takes its snapshot."""
    await rival.put(Loan("ann", 1, shelf="a"))
    on_b, writes = partial(library.loans.count, shelf="b"), []
    await runs_of(library, on_b)  # the library now knows the guard
    with holding(url, "synod_state") as wait_for_waiters:

        async def start_write():
            writes.append(asyncio.create_task(rival.put(Loan("ann", 1, shelf="b"))))
            await wait_for_waiters(1)

        transaction = asyncio.create_task(runs_of(library, on_b, start_write))
        await wait_for_waiters(2)
    await asyncio.gather(*writes)
    assert await transaction == [0, 1]


@direct
async def test_a_later_run_of_a_query_does_not_replace_the_result_that_the_handler_has_seen(
    library, rival, monkeypatch
):
    run, searches = TableSearch.run, []

    async def recorded(search):
        searches.append(search)
        await run(search)

    async def write_and_repeat():
        await rival.put(Loan("ann", 1))
        assert not await searches[0].holds()

    monkeypatch.setattr(TableSearch, "run", recorded)
    assert await runs_of(library, loans_of_ann(library), write_and_repeat) == [0, 1]


@direct
async def test_other_writes_to_a_table_never_refuse_a_commit(library, rival, monkeypatch):
    write, attempts = PostgresCommits.write, []

    async def after_another_write(backend, plan):
        if plan.searches:
            attempts.append(plan)
            await rival.put(Loan("bob", len(attempts)))
        await write(backend, plan)

    monkeypatch.setattr(PostgresCommits, "write", after_another_write)
    assert (await runs_of(library, loans_of_ann(library)), len(attempts)) == ([0], 1)


@direct
async def test_a_query_is_not_repeated_while_its_table_is_quiet(library, url):
    async def borrow():
        await library.loans.add(Loan("ann", await library.loans.count()))

    await library.transact(borrow)
    refuse_all = "RETURNS int[] LANGUAGE sql AS 'SELECT ARRAY[0]'"
    sql(url, f"CREATE OR REPLACE FUNCTION synod_v3_changed(query text, checks jsonb) {refuse_all}")
    for _ in range(2):
        await library.transact(borrow)
    assert await library.loans.count() == 3


@direct
@pytest.mark.parametrize("is_guarded", [False, True])
async def test_an_expiry_changes_a_result_although_it_advances_no_guard(options, url, monkeypatch, is_guarded):
    library = Library(**options)
    sessions = library.app.table("/sessions/{name}", Member, ttl_s=3600)
    if is_guarded:
        guard_all_queries(monkeypatch)

    async def expire():
        sql(url, "UPDATE synod_state SET expires_at = now() WHERE key = '/sessions/a'")

    async with library.app:
        await library.transact(partial(sessions.put, Member(name="a")))
        await runs_of(library, sessions.count)
        assert await runs_of(library, sessions.count, expire) == [1, 0]


@direct
async def test_the_commit_uses_the_indexes_of_its_queries(options, url, monkeypatch):
    library, calls = Library(**options), []
    items = library.app.table("/items/{id}", Item, index=[("room", "n"), "tags", "x"])
    arguments_of = _postgres_queries.arguments_of
    monkeypatch.setattr(
        _postgres_queries, "arguments_of", lambda *given: calls.append(arguments_of(*given)) or calls[-1]
    )
    fill = """INSERT INTO synod_state SELECT 'library', sha256(n::text::bytea), '/items/' || n,
        json_build_object('room', n::text, 'n', n, 'x', n), 'w', NULL FROM generate_series(1, 1000) AS n; ANALYZE"""

    async def queries():
        await items.find(room="5", n__gt=3)
        await items.count(x__lt=2.0)
        await items.find(tags__contains="t")
        await items.page(order_by="-x", limit=10)

    async with library.app:
        sql(url, fill)
        await runs_of(library, queries)
    query, checks = calls[0]
    plan = sql(url, "EXPLAIN " + query.replace("current_setting('synod.checks')", f"'{checks}'"))
    scans = [line for [line] in plan if " on synod_state" in line]
    assert scans
    assert [line for line in scans if "Seq Scan" in line] == []


# -- transactions that write no record ----------------------------------------------------------------


@also_pooled
async def test_reads_and_rejections_need_no_lock_on_a_guard(library, rival, url):
    async def read():
        return [await library.loans.count(member="ann"), await library.members.count(), await library.members.get("x")]

    async def reject():
        raise fastapi.HTTPException(402, await read())

    await rival.put(Loan("bob", 1), Member(name="bob"))
    with holding(url, "synod_state_guards"):
        assert await library.transact(read) == [0, 1, None]
        for handler, status in [(reject, 402), (read, 200)]:
            response = await library.request(handler, key=str(status))
            assert (response.status_code, library.runs) == (status, 1)
    assert len(sql(url, "SELECT 1 FROM synod_state_responses")) == 2


@direct
@pytest.mark.parametrize("status", [402, 200])
@pytest.mark.parametrize("written", [Loan("ann", 1), Member(name="absent"), Member(name="ann", credit=1)], ids=repr)
async def test_a_stored_response_rests_on_unchanged_keys_and_results(library, rival, status, written):
    async def handler():
        for name in ("ann", "absent"):
            await library.members.get(name)
        await library.loans.count()
        if library.runs == 1:
            await rival.put(written)
        if status != 200:
            raise fastapi.HTTPException(status)

    await rival.put(Member(name="ann"))
    assert ((await library.request(handler, key="one")).status_code, library.runs) == (status, 2)


# -- the server's log ---------------------------------------------------------------------------------


@also_pooled
@pytest.mark.parametrize("conflict", ["present key", "absent key", "unique value", "request"])
async def test_a_conflict_with_a_commit_in_flight_logs_no_error(library, rival, url, logged_errors, conflict):
    async def handler(instance):
        if conflict == "present key":
            (await instance.members.get("ann")).credit += 1
        elif conflict == "request":
            await instance.members.put(Member(name=secrets.token_hex(8), credit=1))
        else:
            name, email = ("bob", None) if conflict == "absent key" else (secrets.token_hex(8), "bob@example.com")
            await instance.members.add(Member(name=name, email=email, credit=1))

    await library.transact(partial(library.members.add, Member(name="ann", email="ann@example.com")))
    key = "one" if conflict == "request" else None
    with holding(url, "synod_state_guards") as wait_for_waiters:
        responses = asyncio.gather(*[one.request(partial(handler, one), key=key) for one in (library, rival)])
        await wait_for_waiters(2)
    statuses = sorted(response.status_code for response in await responses)
    assert statuses == ([200, 200] if conflict in ("present key", "request") else [200, 409])
    assert sum((await library.credits()).values()) == (2 if conflict == "present key" else 1)
    assert logged_errors() == []


@pytest.fixture
def repeatable_read(url):
    sql(url, "ALTER DATABASE postgres SET default_transaction_isolation = 'repeatable read'")
    yield
    sql(url, "ALTER DATABASE postgres RESET default_transaction_isolation")


@also_pooled
async def test_the_isolation_level_of_the_database_causes_no_conflict(
    repeatable_read, library, rival, url, logged_errors
):
    def sign_up(instance, name):
        return instance.transact(partial(instance.members.add, Member(name=name, email=f"{name}@example.com")))

    await sign_up(library, "ann")
    with holding(url, "synod_state_guards") as wait_for_waiters:
        both = asyncio.gather(sign_up(library, "bob"), sign_up(rival, "cid"))
        await wait_for_waiters(2)
    await both
    assert logged_errors() == []


@direct
async def test_a_refused_commit_saves_neither_its_response_nor_its_task(library, rival, url):
    async def handler():
        count = await library.loans.count()
        library.mail.send(str(count))
        if library.runs == 1:
            await rival.put(Loan("ann", 1))
        return count

    assert (await library.request(handler, key="one")).json() == 1
    await wait_until(lambda: not sql(url, "SELECT 1 FROM synod_state_calls"), "the task")
    assert library.mails + rival.mails == ["1"]


@direct
async def test_a_sent_call_whose_commit_is_refused_runs_again(options, url):
    library, rival, counts = Library(**options), Library(**options), []

    @library.app.transaction
    async def note_count():
        counts.append(await library.loans.count())
        if len(counts) == 1:
            await rival.put(Loan("ann", 1))
        await library.members.put(Member(name="ann", credit=counts[-1]))

    async def send():
        note_count.send()

    async with library.app, rival.app.connect():
        await library.transact(send)
        assert await wait_until(library.credits, "the call") == {"ann": 1}


# -- slow queries -------------------------------------------------------------------------------------


@direct
@pytest.mark.parametrize("writes", [True, False])
async def test_the_server_gives_up_a_slow_query_and_its_guard_decides(library, rival, url, monkeypatch, writes):
    """Only its repetition is slow. To the end, it would exceed the time limit of a statement."""
    monkeypatch.setattr(_postgres_queries, "UNLOCKED_S", 0.2)
    await rival.put(*(Loan("bob", number, shelf="slow") for number in range(100)))
    sql(
        url,
        """CREATE OR REPLACE FUNCTION synod_v1_scalar(j json) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        IF strpos(current_query(), 'synod_v3_changed') > 0 AND j::text = '"slow"' THEN PERFORM pg_sleep(0.1); END IF;
        RETURN j #>> '{}'; END $$""",
    )
    query = partial(library.loans.count, shelf__contains="b")
    assert await runs_of(library, query, partial(rival.put, Loan("cy", 1, shelf="c")), writes=writes) == [0]
    assert await runs_of(library, query, partial(rival.put, Loan("cy", 2, shelf="b")), writes=writes) == [0, 1]


@direct
async def test_only_the_server_declares_a_query_slow(library, rival, own_repeats, monkeypatch):
    """To a process under load, every query seems slow. After the server's verdict, such a query is not offered again."""
    run, under_lock, offers = TableSearch.run, _postgres_queries.PostgresQueries.under_lock, []

    async def delayed(search):
        await run(search)
        await asyncio.sleep(_postgres_queries.LOCKED_S + 0.01)

    def counted(queries, repeated):
        offers.append(repeated)
        return under_lock(queries, repeated)

    async def count_once_more():
        await runs_of(library, library.loans.count)
        await rival.put(Loan("ann", secrets.randbelow(2**31)))

    await rival.put(Loan("ann", 1))
    monkeypatch.setattr(TableSearch, "run", delayed)
    monkeypatch.setattr(_postgres_queries.PostgresQueries, "under_lock", counted)
    await count_once_more()
    assert (len(offers), len(own_repeats)) == (1, 0)

    monkeypatch.setattr(_postgres_queries, "LOCKED_S", 0.0)
    for _ in range(2):
        await count_once_more()
    assert (len(offers), len(own_repeats)) == (2, 2)


@direct
@pytest.mark.parametrize("writes", [True, False])
@pytest.mark.parametrize("written", [Loan("ann", 1), Member(name="ann", credit=1)], ids=["guarded", "repeated"])
async def test_a_transaction_may_have_a_slow_and_a_quick_query(library, rival, monkeypatch, written, writes):
    run = TableSearch.run

    async def slow_for_loans(search):
        await run(search)
        if search.what.startswith("/loans"):
            search.proof.statement = None

    async def query():
        return await library.loans.count() + await library.members.count(credit=1)

    monkeypatch.setattr(TableSearch, "run", slow_for_loans)
    assert await runs_of(library, query, partial(rival.put, written), writes=writes) == [0, 1]


# -- other servers, and other roles -------------------------------------------------------------------


async def test_a_guard_of_a_server_that_has_lost_commits_proves_nothing(synod_cell, primary, monkeypatch):
    """The new primary reaches the same version by another write. As behind a pooler, the process notices no lost connection."""
    monkeypatch.setattr(PostgresCommits, "_epoch", lambda _: 0)
    standby = await primary.standby(is_synchronous=True)
    library, rival = (Library(state=url_of(primary, standby)) for _ in range(2))

    async def are_served():
        with contextlib.suppress(synod.Unavailable):
            return [await one.loans.count() for one in (library, rival)] == [0, 0]

    async def fail_over():
        primary.run("pg_ctl", "stop", "-m", "immediate")
        standby.run("pg_ctl", "promote")
        await wait_until(lambda: asyncio.create_task(are_served(), context=Context()), "the failover")
        await rival.put(Loan("bob", 1))

    async with library.app.connect(), rival.app.connect():
        await runs_of(library, loans_of_ann(library))
        await primary.set("synchronous_standby_names", "")
        await standby.set("primary_conninfo", "")
        await wait_until(lambda: not primary.sql("SELECT pid FROM pg_stat_replication"), "the disconnection")
        await rival.put(Loan("ann", 1))
        await runs_of(library, loans_of_ann(library))
        assert await runs_of(library, loans_of_ann(library), fail_over) == [1, 0]


async def test_a_role_that_cannot_create_the_functions_is_told_the_cure(
    synod_cell, url, caplog, own_repeats, monkeypatch
):
    async def check(library):
        await library.transact(partial(library.loans.delete, "ann", 1))
        own_repeats.clear()
        assert await runs_of(library, loans_of_ann(library), partial(library.put, Loan("bob", 1))) == [0]
        assert await runs_of(library, loans_of_ann(library), partial(library.put, Loan("ann", 1))) == [0, 1]

    async with Library(state=url).app:
        pass
    sql(url, "DROP FUNCTION synod_v3_changed, synod_v3_claim; CREATE ROLE limited LOGIN")
    sql(url, "GRANT USAGE ON SCHEMA public TO limited; GRANT ALL ON ALL TABLES IN SCHEMA public TO limited")
    limited = url.replace("user=postgres", "user=limited")
    monkeypatch.setattr(_postgres_queries, "_INSTALL_AGAIN_S", 0.0)
    async with (library := Library(state=limited)).app:
        await check(library)
        assert own_repeats
        assert caplog.text.count("synod_v3_* could not be created. Grant this role CREATE on the schema") == 1
        sql(url, "GRANT CREATE ON SCHEMA public TO limited")
        await check(library)
        assert not own_repeats


@direct
@pytest.mark.parametrize("writes", [True, False])
async def test_functions_that_have_disappeared_are_created_again(library, url, writes):
    sql(url, "DROP FUNCTION synod_v3_changed, synod_v3_claim")
    with contextlib.suppress(synod.UserError):
        await runs_of(library, loans_of_ann(library), writes=writes)
    assert await runs_of(library, loans_of_ann(library), writes=writes) == [0]
