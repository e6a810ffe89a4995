"""A transaction whose page a short walk has found conflicts exactly if that page changes."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

from functools import partial

from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import Loan, in_both, library, rival
from framework.tables.query_probes import runs_of


@in_both
async def test_the_commit_checks_the_whole_query_and_not_its_walk(library, rival):
    await library.put(*[Loan("zoe", book, "b") for book in range(200)])

    async def query():
        return [(loan.member, loan.book) for loan in await library.loans.find(shelf__gt="a", limit=2)]

    page = [("zoe", 0), ("zoe", 1)]
    before_the_page = [Loan("ann", book, "a") for book in range(100)]
    assert await runs_of(library, query, partial(rival.put, *before_the_page)) == [page]
    await library.put(*[Loan("ann", book, "b") for book in (1, 2)])
    changed = await runs_of(library, query, partial(rival.put, Loan("ann", 0, "c")))
    assert changed == [[("ann", 1), ("ann", 2)], [("ann", 0), ("ann", 1)]]
