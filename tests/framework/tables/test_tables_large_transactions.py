"""Work on many records lets other requests run, grows linearly, and names the limit that it exceeds."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib

import pytest

import synod
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, options, zookeeper
from framework.tables.library_world import Library, Member, in_both, in_cell, library, rival
from framework.tables.query_probes import calls_by_turn
from synod.core.tree import _limits
from synod.framework.state import TooLarge
from synod.framework.state.cell import CellCommits, _cell_commits
from synod.framework.state.commit import Committer
from synod.framework.tables._record import Record
from synod.framework.tables._schema import Schema
from synod.framework.tables._search import TableSearch

NAMES = [f"m{number:02}" for number in range(12)]
LONG = "x" * 100_000


async def put_long(library):
    for name in NAMES:
        await library.put(Member(name=name, credit=10_000, tags=[LONG]))


async def add_all(table, numbers):
    await asyncio.gather(*(table.add(Member(name=f"n{number}", email=f"{number}@a")) for number in numbers))


@contextlib.contextmanager
def sent_together(count):
    """Let some commits wait in the queue until all of them are there."""
    submit, send_all, commits, are_queued = Committer.submit, Committer._send_all, [], asyncio.Event()

    def counted(committer, commit):
        commits.append(commit)
        if len(commits) == count:
            are_queued.set()
        return submit(committer, commit)

    async def send_later(committer):
        await are_queued.wait()
        await send_all(committer)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Committer, "submit", counted)
        patch.setattr(Committer, "_send_all", send_later)
        yield


@in_cell
async def test_long_records_are_converted_a_few_at_a_time(library):
    members = library.members
    await put_long(library)
    for read in (members.find, lambda: members.get_many(NAMES), lambda: asyncio.gather(*map(members.get, NAMES))):
        with calls_by_turn(Schema, "load", "load_exact", "dump_exact") as conversions:
            assert len(await read()) == len(await library.transact(read)) == len(NAMES)
        assert max(conversions) <= 3


@in_cell
async def test_many_keys_are_built_and_read_in_parts(library):
    with calls_by_turn(Schema, "key_of") as keys, calls_by_turn(CellCommits, "_read_key") as reads:
        assert await library.transact(lambda: library.members.get_many(map(str, range(2500)))) == {}
    assert max(keys) <= 2000
    assert max(reads) <= 1000


@in_cell
async def test_a_large_commit_takes_all_states_at_one_moment(library):
    """A task that has outlived its function keeps moving credit from the first record to the last."""
    tasks = []

    async def keep_moving(source, target):
        while source.credit:
            source.credit, target.credit = source.credit - 1, target.credit + 1
            await asyncio.sleep(0)

    async def start():
        first, *_, last = await library.members.find()
        tasks.append(asyncio.create_task(keep_moving(first, last)))

    await put_long(library)
    await library.transact(start)
    tasks[0].cancel()
    assert sum((await library.credits()).values()) == 10_000 * len(NAMES)


@in_cell
async def test_a_migration_sizes_its_batches_by_their_bytes(library):
    await library.put(*(Member(name=name) for name in NAMES))
    for change in (lambda data: data.update(tags=[LONG]), lambda data: data.update(credit=1), None):
        with calls_by_turn(Record, "rewrite", "rewrite_as_shown") as conversions:
            assert await library.members.migrate(change) == (len(NAMES) if change else 0)
        assert max(conversions) <= 2
        assert sum(conversions) == len(NAMES), "no batch is too large for its commit"


@in_both
@pytest.mark.parametrize("ttl_s", [None, 600])
async def test_the_work_for_unique_values_is_linear(options, ttl_s):
    library, count = Library(**options), 150
    guests = library.app.table("/guests/{name}", Member, unique=["email"], ttl_s=ttl_s)

    async def change():
        for number, guest in enumerate(await guests.find()):
            guest.email, guest.credit = guest.email + "b" * (number % 2), 1

    async with library.app, library.http:
        with (
            calls_by_turn(Record, "unique_values", "forms") as looks,
            calls_by_turn(TableSearch, "run", weight=lambda search: 1 + len(search.without)) as searched_keys,
        ):
            await library.transact(lambda: add_all(guests, range(count)))
            await library.transact(change)
        assert await guests.count(credit=1) == count
    assert sum(looks) < 15 * count
    assert sum(searched_keys) < 15 * count


@in_both
async def test_a_large_transaction_keeps_values_unique(library, rival):
    members = library.members

    async def change():
        found = await members.get_many(f"n{number}" for number in range(40))
        await members.add(Member(name="ann", email="ann@a"))
        found["n0"].email = "new@a"
        for email in ("new@a", "ann@a", "1@a", "40@a"):  # assigned, added, loaded and only stored
            with pytest.raises(synod.Taken):
                await members.add(Member(name="bob", email=email))
        await members.add(Member(name="bob", email="0@a"))
        found["n1"].email, found["n2"].email = "2@a", "1@a"

    async def lose():
        await add_all(members, range(100, 140))
        await members.add(Member(name="eve", email="eve@a"))
        await rival.put(Member(name="rival", email="eve@a"))

    await library.transact(lambda: add_all(members, range(41)))
    await library.transact(change)
    assert [(await members.first(email=email)).name for email in ("0@a", "1@a", "2@a")] == ["bob", "n2", "n1"]
    with pytest.raises(synod.Taken):
        await library.transact(lose)


@in_cell
async def test_large_commits_are_not_compared_with_each_other(library):
    async def add(first):
        await library.transact(lambda: add_all(library.members, range(first, first + 110)))

    with sent_together(2), calls_by_turn(TableSearch, "is_hit") as comparisons:
        await asyncio.gather(add(0), add(1000))
    assert (sum(comparisons), await library.members.count()) == (0, 220)


@in_cell
@pytest.mark.slow
async def test_only_a_commit_that_exceeds_the_operations_of_the_cell_is_refused(library):
    async def check(prefix, count, then=None):
        async def run():
            await library.members.get_many(f"{prefix}{number}" for number in range(count))
            if then == "add":
                await library.members.add(Member(name=prefix))
            elif then == "send":
                for _ in range(200):
                    library.mail.send(prefix)

        await library.transact(run)

    assert _cell_commits.OPERATIONS_MAX == _limits.MULTI_OPS_MAX
    with sent_together(2):
        await asyncio.gather(check("a", 4090, "add"), check("b", 50, "add"))
    with sent_together(2):
        error, _ = await asyncio.gather(check("c", 4100, "add"), check("d", 1, "add"), return_exceptions=True)
    assert isinstance(error, TooLarge)
    with pytest.raises(TooLarge, match=r"8,192 operations.*Nothing was saved"):
        await check("e", 4000, "send")
    await check("f", 4100)
    assert ([*await library.credits()], library.mails) == (["a", "b", "d"], [])
