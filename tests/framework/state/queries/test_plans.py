"""Every path through the indexes gives the records of plain Python, and so does the path that the planner chooses."""

# ruff: noqa: F401, F811 -- imported fixtures

import itertools
import json
from collections import Counter
from dataclasses import dataclass
from functools import partial

import pytest

from framework.state.queries.table_world import start, state
from framework.state.state_databases import server, url
from synod.framework.state.queries import (
    Grouping,
    Selection,
    TableSpec,
    _selection_sql,
    _simple_statements,
    count,
    count_groups,
    select,
)
from synod.framework.state.queries._index_search import Plan
from synod.framework.state.queries._paths import paths_of

SIZE = 240


@dataclass
class Article:
    id: int
    created: int
    author: int
    score: float | None
    tags: list[str]
    title: str


def article(number):
    """Several articles have the same time, and one list is too long for PostgreSQL's index."""
    tags = ["common"] * (number % 3 > 0) + ["old"] * (number < 100) + ["rare"] * (number % 50 == 1)
    tags += [f"t{item}" for item in range(1200)] * (number == 230)
    score = None if number % 5 == 0 else number % 7 + 0.5
    title = f"Issue {number}"
    return {"id": number, "created": number // 4, "author": number % 11, "score": score, "tags": tags, "title": title}


ARTICLES = {f"/articles/{number}": article(number) for number in range(SIZE)}

FILTERS = [
    *(({"tags__contains": tag}, lambda a, tag=tag: tag in a["tags"]) for tag in ("common", "old", "rare", "t1100")),
    *(({"author__in": ids}, lambda a, ids=ids: a["author"] in ids) for ids in ([], [1, 9], [1, 20, 30, 40], range(9))),
    ({"author": 1}, lambda a: a["author"] == 1),
    ({"author__ne": 2}, lambda a: a["author"] != 2),
    ({"score__ne": 0.5}, lambda a: a["score"] != 0.5),
    ({"score__ne": 2.5, "score__lte": 4.5}, lambda a: a["score"] in (0.5, 1.5, 3.5, 4.5)),
    ({"score__isnull": False}, lambda a: a["score"] is not None),
    ({"score__in": [None, 1.5, 2.5, 3.5]}, lambda a: a["score"] in (None, 1.5, 2.5, 3.5)),
    ({"created__gte": 20, "created__gt": 20, "created__lt": 50}, lambda a: 20 < a["created"] < 50),
    ({"id__in": range(0, SIZE, 2)}, lambda a: a["id"] % 2 == 0),
]
PAIRS = [
    (first | second, lambda a, tests=(passes_first, passes_second): all(test(a) for test in tests))
    for (first, passes_first), (second, passes_second) in itertools.combinations(FILTERS, 2)
    if first.keys().isdisjoint(second)
]
ORDERS = [[], ["created"], ["-created"], ["author", "-created"], ["-score"], ["-created", "score"]]


def expected_keys(passes, order_by, without):
    keys = [key for key, stored in ARTICLES.items() if passes(stored) and key not in without]
    ties = "-id" if order_by and order_by[-1].startswith("-") else "id"
    for term in reversed([*order_by, ties]):
        values = {key: ARTICLES[key][term.removeprefix("-")] for key in keys}
        keys.sort(key=lambda key, values=values: (values[key] is not None, values[key]), reverse=term[0] == "-")
    return keys


async def take_path(path, *_args, **_options):
    return Plan(path)


class Checker:
    """Runs each query with the planner's choice, and then on each path."""

    def __init__(self, spec, engine):
        self.spec, self.engine, self.paths_taken = spec, engine, Counter()

    async def on_each_path(self, query, selection, *, is_page):
        results = [await query()]
        indexes = await self.engine.indexes(self.spec)
        for path in paths_of(selection, indexes, is_sorted=is_page, is_page=is_page):
            self.paths_taken["walk" if path.is_walk else "merge" if path.sorted_columns else "gather"] += 1
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(_selection_sql, "choose", partial(take_path, path))
                results.append(await query())
        return results

    async def check_pages(self, filters, passes, order_by, limit, offset):
        without = expected_keys(passes, order_by, ())[1::4][:3]
        rest, after = expected_keys(passes, order_by, without), None
        for _ in range(2):
            selection = Selection(self.spec, filters, order_by, after)
            query = partial(select, self.engine, selection, limit, without, offset=offset)
            for rows in await self.on_each_path(query, selection, is_page=True):
                assert [key for key, _ in rows] == rest[offset : offset + limit], (filters, order_by, limit, after)
            if not rows:
                return
            key, encoded = rows[-1]
            after, rest = selection.cursor(key, self.spec.forms(key, json.loads(encoded))), rest[offset + limit :]

    async def check_totals(self, filters, passes):
        selection, grouping = Selection(self.spec, filters), Grouping(self.spec, "tags")
        found = [*filter(passes, ARTICLES.values())]

        async def totals():
            groups = await grouping.counter(await count_groups(self.engine, selection, grouping))
            return await count(self.engine, selection), groups

        for result in await self.on_each_path(totals, selection, is_page=False):
            assert result == (len(found), Counter(tag for stored in found for tag in stored["tags"])), filters


@pytest.fixture
async def checker(start, state):
    indexes = ["created", "author", ("author", "created"), ("score", "created"), "score", "tags"]
    spec = TableSpec("/articles/{}", ("id",), Article, indexes)
    tables = await start(state, spec)
    for key, stored in ARTICLES.items():
        await tables.put(key, stored)
    await tables.keys(spec)
    return Checker(spec, tables.engine)


async def test_each_path_of_a_filter_gives_the_same_pages(checker):
    for (filters, passes), order_by, (limit, offset) in itertools.product(FILTERS, ORDERS, [(3, 0), (12, 2)]):
        await checker.check_pages(filters, passes, order_by, limit, offset)
    assert checker.paths_taken.keys() == {"walk", "merge", "gather"}


async def test_each_path_beside_a_search_gives_the_same_pages(checker):
    for (filters, passes), order_by in itertools.product(FILTERS, ORDERS):

        def is_found(stored, passes=passes):
            return passes(stored) and "Issue 1" in stored["title"]

        await checker.check_pages(filters | {"title__icontains": "ISSUE 1"}, is_found, order_by, 3, 0)
    assert checker.paths_taken.keys() == {"walk", "merge", "gather"}


@pytest.mark.slow
async def test_each_path_of_two_filters_gives_the_same_pages(checker):
    for (filters, passes), order_by in zip(PAIRS * 2, itertools.cycle([*ORDERS, ["-created"], ["created"]])):
        await checker.check_pages(filters, passes, order_by, 3, 0)
    assert checker.paths_taken.keys() == {"walk", "merge", "gather"}


async def test_each_path_gives_the_same_totals(checker):
    for filters, passes in FILTERS + PAIRS[::3]:
        await checker.check_totals(filters, passes)
    assert checker.paths_taken["gather"] > len(FILTERS)


async def test_a_remembered_statement_takes_the_values_of_each_query(checker, monkeypatch):
    monkeypatch.setattr(_simple_statements, "_STATEMENTS_MAX", 5)
    remembered = checker.engine.dialects[checker.spec].statements
    fields = [(), ("author",), ("id",), ("author", "created"), ("created", "author"), ("author", "score")]
    for names, order_by, limit in itertools.product(fields, ORDERS, [2, 5]):
        for sample in map(article, (1, 5, 14)):
            filters = {name: sample[name] for name in names}
            keys = expected_keys(lambda a, filters=filters: filters.items() <= a.items(), order_by, ())
            selection = Selection(checker.spec, filters, order_by)
            assert [key for key, _ in await select(checker.engine, selection, limit)] == keys[:limit], filters
            assert await count(checker.engine, selection) == len(keys)
            assert 0 < len(remembered) <= 5
