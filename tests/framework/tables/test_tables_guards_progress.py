"""All tables share the guards of values. That may delay a transaction, but must fail neither it nor its group."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
from contextvars import Context

import pytest

import synod
from _waiting import wait_until
from framework.state.state_stores import few_shards, needing, options, zookeeper
from framework.tables.guards_world import Book, Note, simulate, town
from synod.framework.state.cell._cell_guards import NARROW_MAX
from synod.framework.state.commit import VALUE_GUARDS, Committer, guard_of
from synod.framework.state.models import EMPTY
from synod.framework.state.queries import _value_guards


@contextlib.asynccontextmanager
async def streams(*writes):
    """Call each function again and again during a block."""

    async def repeat(write):
        while not is_over:
            await write()

    is_over = False
    tasks = [asyncio.create_task(repeat(write), context=Context()) for write in writes]
    try:
        yield
    finally:
        is_over = True
        await asyncio.gather(*tasks)


async def writers_of(town, table, record, count=2):
    """Return functions that each put a new record, in a process of their own."""
    processes = [await town.join() for _ in range(count)]
    return [lambda one=one: one.put(record(next(town.numbers)), table=getattr(one, table)) for one in processes]


def disturbing(town, process, records):
    """Return a hook that advances the guards of the next record before each commit with a query.

    Writes to another table may do that too, and no turn stops those.
    """

    async def disturb(plan):
        if plan.searches and records:
            key, record = records.pop(0)
            for guard in process.books._catalog.value_guards().of_write(key, EMPTY, record.model_dump_json().encode()):
                if await town.cell.exists(path := f"/state/town/guards/n{guard // 64:02x}/{guard % 64:02x}"):
                    await town.cell.set(path, b"")
        return True

    return disturb


def open_paper(number):
    return Note(id=number, text="open")


@pytest.mark.parametrize("writes", [True, False], ids=["writing", "read-only"])
def test_a_busy_value_of_another_table_does_not_starve_a_query_that_shares_its_guard(monkeypatch, writes):
    """A turn stops only the writers of the queried table."""
    monkeypatch.setattr(_value_guards, "VALUE_GUARDS", VALUE_GUARDS[:1])

    async def script(town):
        async def sign_up(number):
            assert not await member.books.count(isbn=str(number))
            if writes:
                await member.books.add(Book(id=number, isbn=str(number)))

        member = await town.join()
        async with streams(*await writers_of(town, "papers", open_paper, count=3)):
            for number in range(5):
                await member.run(lambda number=number: sign_up(number))
                assert member.runs == 1
        assert town.refusals or not writes

    simulate(script)


@pytest.mark.parametrize("count", [150, pytest.param(1000, marks=pytest.mark.thorough)])
def test_a_busy_table_does_not_starve_a_transaction_with_many_unique_values(count):
    """Each refusal has another cause. Whether there is one depends on the timing, so the test takes several seeds."""
    refusals = []

    async def script(town):
        async def sign_up():
            await asyncio.gather(*(member.books.add(Book(id=number, isbn=str(number))) for number in range(count)))

        async def write(writer):
            await writer.put(*(Note(id=key, text=str(next(town.numbers))) for key in keys[writer]), table=writer.papers)

        member = await town.join()
        keys = {await town.join(): range(start, start + 20) for start in (0, 20, 40)}
        for writer in [*keys] * 3:  # these create the guards
            await write(writer)
        async with streams(*(lambda writer=writer: write(writer) for writer in keys)):
            await member.run(sign_up)
        assert (member.runs, await member.books.count()) == (1, count)
        refusals.append(town.refusals)

    for seed in range(6):
        simulate(script, seed=seed)
    assert any(refusals) or count > NARROW_MAX


async def test_a_commit_whose_queries_are_voided_one_after_the_other_does_not_run_again(town):
    async def handler():
        for title in "abcd":
            await reader.books.count(title=title)
        await reader.notes.put(Note(id=1))

    reader, records = await town.join(), [("/books/a/1", Book(title=title)) for title in "abcd"]
    await reader.run(handler)  # creates the guards
    await reader.put(Note(id=1, text="changed"), table=reader.notes)
    town.before_write = disturbing(town, reader, records)
    await reader.run(handler)
    assert (reader.runs, records) == (1, [])


def test_a_commit_that_is_crowded_in_one_table_after_the_other_gets_a_turn_for_both():
    """Its first turn has widened a query, which a busy table would void again as soon as that turn ends."""

    async def script(town):
        async def handler():
            await reader.books.count(title="emma")
            await reader.papers.count(text="emma")
            await reader.notes.put(Note(id=1))

        reader = await town.join()
        writes = [
            *await writers_of(town, "papers", open_paper),
            *await writers_of(town, "books", lambda number: Book(id=number)),
        ]
        for write in writes:  # the first writes after a join advance the guards of their tables
            await write()
            await write()
        await reader.put(Book(title="emma"))
        await reader.put(Note(id=1, text="emma"), table=reader.papers)
        records = [("/books/a/1", Book(title="emma"))] * 2 + [("/papers/1", Note(id=1, text="emma"))] * 2
        async with streams(*writes):
            town.before_write = disturbing(town, reader, records)
            await reader.run(handler)
        assert (reader.runs, records) == (1, [])

    simulate(script)


def test_a_slow_handler_that_counts_a_quiet_and_a_busy_table_passes_in_its_turn():
    async def script(town):
        async def report():
            count = await reporter.books.count() + await reporter.papers.count()
            await asyncio.sleep(0.4)
            await reporter.notes.put(Note(id=1, text=str(count)))

        reporter = await town.join()
        async with streams(*await writers_of(town, "papers", open_paper, count=1)):
            await reporter.run(report)
        assert reporter.runs <= 3

    simulate(script)


@pytest.mark.parametrize("causes", ["aa", "abc", "abcd", "a12a", "12ab", "1234"])
async def test_a_keyed_write_never_fails_because_of_other_members_of_its_group(town, monkeypatch, causes):
    """The group is refused once for each cause: a letter is a member's query, and a digit is a record that one has read."""
    instance = town.new()

    @instance.app.writes(key="/counters/{name}")
    async def increment(name: str) -> int:
        state = synod.state()
        state["count"] = state.get("count", 0) + 1
        runs.append(name)
        return state["count"]

    async def member(cause):
        await (instance.books.count(title=cause) if cause.isalpha() else instance.papers.get(int(cause)))
        await instance.notes.put(Note(id=ord(cause)))

    async def change(cause):
        number = next(town.numbers)
        if cause.isalpha():
            await rival.put(Book(id=ord(cause), title=cause, pages=number))
        else:
            await rival.put(Note(id=int(cause), text=str(number)), table=rival.papers)

    async def collect_group(_plan):
        submitted.clear()
        tasks.extend(asyncio.create_task(instance.run(lambda one=one: member(one))) for one in members)
        tasks.append(asyncio.create_task(increment("a"), context=Context()))
        await wait_until(lambda: len(submitted) == len(tasks), "the group")
        return False

    async def refuse(plan):
        if "/counters/a" in plan.writes and len(plan.writes) > 1 and remaining:
            await change(remaining.pop(0))
        return True

    async def before_write(plan):
        await (refuse if tasks else collect_group)(plan)
        return True

    runs, tasks, submitted, remaining, members = [], [], [], [*causes], sorted({*causes})
    await town.join(instance, is_instance=True)
    rival = await town.join()
    for cause in members * 2:
        await change(cause)
    submit = Committer.submit
    monkeypatch.setattr(Committer, "submit", lambda *given: submitted.append(given) or submit(*given))
    town.before_write = before_write
    await instance.put(Note(id=0), table=instance.notes)
    assert (await asyncio.gather(*tasks))[-1] == 1
    assert (runs, len(remaining) <= 1) == (["a"], True)


@pytest.mark.parametrize("options", ["cell", needing("zookeeper")], indirect=True)
async def test_each_address_and_each_book_has_one_winner(town, options):
    """Three processes race for the same values and for different ones. Their writes advance narrow guards."""

    async def sign_up(process, number, isbn):
        with contextlib.suppress(synod.Taken):
            return await process.books.add(Book(shelf="new", id=number, isbn=isbn))

    async def borrow(process, number, title):
        if not await process.papers.first(text=title):
            return await process.papers.add(Note(id=number, text=title))
        return None

    async def winners(attempt, value):
        runs = [one.run(lambda one=one: attempt(one, next(town.numbers), value)) for one in processes]
        return sum(result is not None for result in await asyncio.gather(*runs))

    async def table_guards():
        await cell.sync()
        paths = [f"/state/town/guards/{guard_of(table):03x}" for table in ("/books", "/papers")]
        return [(await cell.exists(path)).version for path in paths]

    async with contextlib.AsyncExitStack() as stack:
        cell = await stack.enter_async_context(synod.connect(options["cell"])) if options else town.cell
        processes = [town.new(**options) for _ in range(3)]
        for process in processes:
            await stack.enter_async_context(process.app.connect())
            await process.put(Note(id=next(town.numbers)), table=process.notes)
        for process in processes:
            await town.settle(process)
        before = await table_guards()
        for turn in range(3):
            races = [winners(attempt, f"{turn}-{value}") for attempt in (sign_up, borrow) for value in range(4)]
            assert await asyncio.gather(*races) == [1] * len(races)
        assert await table_guards() == before
