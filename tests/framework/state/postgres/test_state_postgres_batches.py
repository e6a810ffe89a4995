"""Concurrent reads and lookups share a statement, and each still behaves as if it had its own."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
from dataclasses import dataclass
from functools import partial

import pytest

import synod
from _waiting import wait_until
from framework.state.postgres.postgres_world import ONE, TWO, opened, proxy, put
from framework.state.state_databases import direct_url, server, sql, url
from framework.state.state_stores import few_shards, needing, options
from framework.tables.library_world import Library, Loan, Member
from synod.framework.state.postgres import Database, ReadBatches, RejectedStatement
from synod.framework.state.postgres._postgres_batches import MEMBERS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.requires("postgres")]

also_pooled = pytest.mark.parametrize("options", ["postgres", needing("pgbouncer", "postgres")], indirect=True)


async def read(store, key):
    """Read as a transaction does."""
    return (await store.committer.read(key)).state


class Statements:
    """The statements for records that the server has answered. Their responses wait until `may_return` is set."""

    def __init__(self):
        self.answered, self.may_return = [], asyncio.Event()
        self.may_return.set()

    def shared_lookups(self):
        return [len(values[0]) for statement, values in self.answered if "WITH ORDINALITY" in statement]


@pytest.fixture
def statements(monkeypatch):
    statements, send = Statements(), Database.read

    async def record(database, statement, *values):
        rows = await send(database, statement, *values)
        if "FROM synod_state WHERE" in statement:
            statements.answered.append((statement, values))
            await statements.may_return.wait()
        return rows

    monkeypatch.setattr(Database, "read", record)
    return statements


@also_pooled
async def test_concurrent_reads_share_statements_of_a_bounded_size(opened, options, statements):
    store = await opened(at=options["state"])
    await put(store, "/0", ONE)
    await put(store, "/1", TWO)
    statements.answered.clear()
    keys = [f"/{n}" for n in range(MEMBERS_MAX + 3)]
    many, *states = await asyncio.gather(store.read_many(keys), *map(store.read, keys))
    assert (many, states) == ([("/0", ONE), ("/1", TWO)], [ONE, TWO] + [b"{}"] * (MEMBERS_MAX + 1))
    sizes = [len(ids) if isinstance(ids, list) else 1 for _, (*_, ids) in statements.answered]
    assert sorted(sizes) == [1, 2, MEMBERS_MAX, len(keys)]


async def test_a_read_sees_a_commit_that_a_statement_in_flight_has_missed(opened, url, statements):
    store = await opened()
    await put(store, "/a", ONE)
    statements.answered.clear()
    statements.may_return.clear()
    early = asyncio.gather(read(store, "/a"), read(store, "/a"))
    await wait_until(lambda: statements.answered)
    sql(url, "UPDATE synod_state SET value = %s", TWO.decode())
    late = asyncio.create_task(read(store, "/a"))
    statements.may_return.set()
    assert (await early, await late) == ([ONE, ONE], TWO)


@pytest.mark.parametrize("is_sent", [False, True])
async def test_a_canceled_read_does_not_end_the_others(opened, statements, is_sent):
    store = await opened()
    await put(store, "/b", ONE)
    statements.answered.clear()
    statements.may_return.clear()
    first, second = (asyncio.create_task(read(store, key)) for key in ("/a", "/b"))
    await (wait_until(lambda: statements.answered) if is_sent else asyncio.sleep(0))
    first.cancel()
    await asyncio.wait([first])
    statements.may_return.set()
    assert await asyncio.gather(second, return_exceptions=True) == [ONE]


async def test_a_statement_ends_with_its_last_member():
    responses = []

    async def read_all(_):
        responses.append(asyncio.Future())
        await responses[0]

    reads = asyncio.gather(*map(ReadBatches(read_all).read, "ab"))
    await wait_until(lambda: responses)
    reads.cancel()
    await asyncio.gather(reads, return_exceptions=True)
    await wait_until(responses[0].cancelled)


@pytest.mark.parametrize("bad", ["secret", "\ud800", "-1"], ids=["server", "driver", "timeout"])
async def test_only_the_member_that_causes_a_rejection_fails(url, bad):
    database = Database(url)
    # A canceled statement has the error code of a timeout.
    statement = """
        SELECT n::int, CASE WHEN n = '-1' THEN pg_sleep(pg_cancel_backend(pg_backend_pid())::int) END
        FROM unnest($1::text[]) AS n
    """
    batches = ReadBatches(partial(database.read, statement))
    one, error, two = await asyncio.gather(*map(batches.read, ["1", bad, "2"]), return_exceptions=True)
    database.close()
    assert (one[0], type(error), two[0]) == (1, RejectedStatement, 2)


async def test_each_member_has_its_own_error_with_only_its_own_key(opened, proxy):
    store = await opened(at=proxy.url)
    await store.store.rows.set_open(is_open=False)
    ann, bob = await asyncio.gather(read(store, "/ann"), read(store, "/bob"), return_exceptions=True)
    assert ann is not bob
    assert all(isinstance(error, synod.UserError) and "was moved" in str(error) for error in (ann, bob))

    proxy.fault = "down"
    errors = await asyncio.gather(read(store, "/ann"), read(store, "/bob"), return_exceptions=True)
    assert [("/ann" in str(error), "/bob" in str(error)) for error in errors] == [(True, False), (False, True)]


@dataclass
class Seat:
    id: int
    row: str = "it's $1"
    number: int = 0
    price: float | None = None


def with_seats(**options):
    library = Library(**options)
    return library, library.app.table("/se$1ats/{id}", Seat, index=[("row", "number", "price")])


async def look_up_together(library, seats, wanted, meanwhile):
    """Run a transaction for each wanted seat, and return the IDs that each of its runs has found."""
    barrier, results = asyncio.Barrier(len(wanted)), [[] for _ in wanted]

    async def handler(seat, runs):
        if not runs:
            await barrier.wait()
        runs.append([one.id for one in await seats.find(number=seat.number, row=seat.row, price=seat.price, limit=2)])
        if len(runs) == 1:
            if await barrier.wait() == 0:
                await library.apart(meanwhile)
            await barrier.wait()
        await library.loans.put(Loan("ann", seat.id))

    await asyncio.gather(*(library.apart(partial(handler, *pair)) for pair in zip(wanted, results, strict=True)))
    return results


@also_pooled
async def test_each_lookup_of_a_shared_statement_has_its_own_result_and_proof(options, server, statements):
    async with with_seats(**options | {"state": direct_url(server)})[0].app:  # a pooler cannot build indexes
        built = "SELECT count(*) FROM pg_index WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_'"
        await wait_until(lambda: sql(direct_url(server), built) == [(6,)])
    library, seats = with_seats(**options)
    wanted = [Seat(1), Seat(2, 'é"{,}\\\0', 2**62, 0.1), Seat(3, "NULL"), Seat(4, "free")]
    async with library.app:
        for seat in (Seat(10), Seat(9), *wanted[:2]):
            await library.apart(partial(seats.put, seat))
        results = await look_up_together(library, seats, wanted, partial(seats.put, wanted[2]))
    assert results == [[[1, 9]], [[2]], [[], [3]], [[]]]
    assert statements.shared_lookups() == [4]


@pytest.mark.parametrize("options", [needing("pgbouncer", "postgres")], indirect=True)
async def test_lookups_without_their_index_have_a_time_limit_each(options, statements):
    library, seats = with_seats(**options)
    async with library.app:
        assert await look_up_together(library, seats, [Seat(1), Seat(2)], seats.count) == [[[]], [[]]]
    assert statements.shared_lookups() == []


async def test_no_statement_is_compiled_unless_the_url_asks_for_it(url):
    for suffix, expected in ("", "off"), ("&jit=on", "on"):
        database = Database(url + suffix)
        [[setting]] = await database.read("SELECT current_setting($1)", "jit")
        database.close()
        assert setting == expected
