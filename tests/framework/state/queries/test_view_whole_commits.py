"""One query of the copy sees whole commits, and other writes starve no query.

Each test lets commits happen at the worst time: just before or after each read of the copy. All of them keep a sum at 0.
"""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import dataclasses
import itertools

import pytest

import synod
from framework.state.queries.table_world import start
from synod.formats.state import Layout, StateValue
from synod.framework.state.changes import _copy_feed, _feed_marks
from synod.framework.state.models import decode, encode
from synod.framework.state.queries import Selection, TableSpec, _view_sqlite, select
from synod.wire import Create, Delete, SetData


@dataclasses.dataclass
class Account:
    id: str
    balance: int = 0


class Bank:
    def __init__(self, cell, engine, spec, monkeypatch):
        self.cell, self.engine, self.spec, self._monkeypatch = cell, engine, spec, monkeypatch
        self.balances, self.padding, self.reads = {}, "", 0

    async def commit(self, **changes):
        """Add to some balances in one commit. None deletes an account."""
        operations = []
        for name, change in changes.items():
            path = Layout("shop").key_path(key := f"/accounts/{name}")
            if change is None:
                del self.balances[name]
                operations.append(Delete(path))
                continue
            write = SetData if name in self.balances else Create
            self.balances[name] = self.balances.get(name, 0) + change
            state = encode(key, {"balance": self.balances[name], "padding": self.padding})
            operations.append(write(path, StateValue(b"0", None, state).encoded()))
        await self.cell.multi(operations)

    def around_reads(self, *, before=(), after=()):
        """Make the next commit of `before` and `after` around each request of the copy."""
        request, before, after = _feed_marks.Marks._request, iter(before), iter(after)

        async def disturbed(marks, keys):
            self.reads += 1
            if changes := next(before, None):
                await self.commit(**changes)
            found = await request(marks, keys)
            if changes := next(after, None):
                await self.commit(**changes)
                await marks._cell.sync()  # its events are there before the reader resumes
            return found

        self._monkeypatch.setattr(_feed_marks.Marks, "_request", disturbed)

    async def total(self):
        return sum(decode(state)["balance"] for _, state in await select(self.engine, Selection(self.spec, {}), 1000))


@pytest.fixture
def only_queries_read(monkeypatch):
    monkeypatch.setattr(_view_sqlite, "_REST_S", 3600)
    monkeypatch.setattr(_view_sqlite, "WHOLE_S", 30)
    monkeypatch.setattr(_copy_feed, "_PASSES_S", 3600)


@pytest.fixture
async def bank(start, synod_cell, monkeypatch, only_queries_read):
    accounts, other = (
        TableSpec(shape, ("id",), Account, ["balance"]) for shape in ("/accounts/{}", "/accounts/{}/old")
    )
    tables = await start(True, accounts, other)
    async with synod.connect(synod_cell.hosts) as cell:
        bank = Bank(cell, tables.engine, accounts, monkeypatch)
        bank.tables, bank.other = tables, other
        await bank.commit(a=0, b=0, c=0, d=0)
        assert await bank.total() == 0
        yield bank


def chain():
    """Each commit deletes the account that the commit before has created, and moves the debt to a new account."""
    for number in itertools.count():
        yield {f"n{number}": None, f"n{number + 1}": -number - 2, "a": 1}


COMMITS = {
    "one commit": lambda: [{"a": 1, "c": -1}],
    "a commit to a stale record": lambda: [{"a": 1, "c": -1}, {"c": 2, "d": -2}],
    "hot records": lambda: itertools.repeat({"a": 3, "c": -1, "d": -2}),
    "steady inserts": lambda: ({"a": 1, f"n{number}": -1} for number in itertools.count()),
    "more than one round": lambda: [{"a": 1, "n0": -1}, *itertools.islice(chain(), 20)],
}


@pytest.mark.parametrize("name", COMMITS)
async def test_a_query_sees_whole_commits(bank, name):
    await bank.commit(a=1, b=-1)
    bank.around_reads(before=COMMITS[name]())
    assert await bank.total() == 0
    assert await bank.total() == 0
    assert bank.reads <= 6 or name == "more than one round"


async def test_a_commit_just_after_a_read_is_neither_torn_nor_lost(bank):
    await bank.commit(a=1, b=-1)
    bank.around_reads(after=[{"a": 5, "c": -5}])
    assert await bank.total() == 0
    assert await bank.tables.keys(bank.spec, balance=6) == ["/accounts/a"]


async def test_records_that_need_several_responses_are_whole(bank):
    bank.padding, names = "x" * 60_000, [f"n{number}" for number in range(24)]
    for first in (0, 12):
        await bank.commit(**dict.fromkeys(names[first : first + 12], 0))
    bank.around_reads(before=[None, None, {"n0": 1, "n23": -1}])  # between the halves of a request
    assert await bank.total() == 0
    assert bank.reads > 3


async def test_a_commit_between_two_connections_is_whole(bank, monkeypatch):
    await bank.commit(a=1, b=-1)
    request = _feed_marks.Marks._request

    async def after_a_cut(marks, keys):
        monkeypatch.setattr(_feed_marks.Marks, "_request", request)
        marks._cell._driver._protocol.transport.abort()
        await bank.commit(a=1, c=-1)
        return await request(marks, keys)

    monkeypatch.setattr(_feed_marks.Marks, "_request", after_a_cut)
    assert await bank.total() == 0


async def test_without_a_whole_moment_a_query_fails_and_other_tables_are_not_affected(bank, monkeypatch):
    monkeypatch.setattr(_view_sqlite, "WHOLE_S", 0.05)
    await bank.commit(a=1, n0=-1)
    bank.around_reads(before=chain())
    assert await bank.tables.keys(bank.other) == []
    with pytest.raises(synod.Unavailable, match="no moment between two commits"):
        await bank.total()


async def test_the_queries_of_a_transaction_do_not_wait_for_a_whole_moment(synod_cell, monkeypatch):
    app = synod.Service("shop")
    accounts = app.table("/accounts/{id}", Account, unique=["balance"])
    barrier, asked = _copy_feed.CopyFeed.barrier, set()

    def spy(feed, view, *, needs_whole):
        asked.add(needs_whole and view.shape)
        return barrier(feed, view, needs_whole=needs_whole)

    @app.transaction
    async def add():
        await accounts.add(Account("a", await accounts.count() + len(await accounts.find())))

    async with app.connect():
        monkeypatch.setattr(_copy_feed.CopyFeed, "barrier", spy)
        await add()
        assert asked == {False}
        assert await accounts.count() == 1
        assert asked == {False, "/accounts/{}"}
