"""Filters, order, paging and counts of a view equal those of plain Python, on SQLite and on PostgreSQL.

The oracle shares no code with the views: each stored value is listed here beside the Python value that it stands for.
"""

# ruff: noqa: F401 -- imported fixtures

import operator
import random

import pytest

import synod
from framework.state.queries.view_values import DEFAULTS, LISTS, UNPARSABLE, VALID, Thing
from framework.state.state_databases import server, url

SCALARS = [name for name in DEFAULTS if name not in LISTS]
INDEX = [*DEFAULTS, ("status", "at"), ("title", "status", "nick", "owner"), ("is_new", "price")]


OPERATORS = {"": operator.eq, "__lt": operator.lt, "__lte": operator.le, "__gt": operator.gt, "__gte": operator.ge}
NAMES = [*map(str, range(40)), "A", "a", "é", "😀", "\uffee", "100%", "100%25", "it's", "a b", "a\nb", "x" * 900]


class World:
    """A service with a view, and what its keys should hold."""

    def __init__(self, state, seed):
        self.random = random.Random(seed)
        self.meanings, self.well_formed = {}, set()
        self.app = synod.Service("things", state=state, atomic=False)

        async def store(fields):
            synod.state().clear()
            synod.state().update(fields)

        @self.app.writes(key="/things/{name}")
        async def put(name: str, fields: dict):
            await store(fields)

        @self.app.writes(key="/things/{name}/parts")
        async def put_part(name: str, fields: dict):
            await store(fields)

        self.put, self.put_part = put, put_part
        self.view = self.app.view("/things/{name}", Thing, index=INDEX)

    def draw(self, field):
        if field not in LISTS:
            return self.random.choice(VALID[field])
        items = [item for item, _ in self.random.choices(VALID[field], k=self.random.randrange(6))]
        if self.random.random() < 0.05:  # too long for an index entry per item
            items += [str(number) if field == "tags" else number for number in range(100, 1200)]
        return items, items

    async def change(self, name=None):
        name = name or self.random.choice(NAMES)
        key, stored, meaning = f"/things/{name}", {"other": self.random.choice(["\0", "x"])}, dict(DEFAULTS)
        self.well_formed.add(key)
        odd_share = self.random.choice([0, 0, 0.3])
        for field in DEFAULTS:
            place, dice = Thing.model_fields[field].alias or field, self.random.random()
            if dice < odd_share:
                stored[place], meaning[field] = self.random.choice(UNPARSABLE[field]), None
                self.well_formed.discard(key)
            elif dice < 0.7:
                stored[place], meaning[field] = self.draw(field)
            elif dice < 0.8:
                stored[place] = meaning[field] = None
        self.meanings[key] = meaning
        if (dice := self.random.random()) < 0.1:
            await self.put_part(name, stored)  # another template, which the view must not list
        if dice > 0.85:
            stored = {}
            del self.meanings[key]
        await self.put(name, stored)

    def comparable(self, value):
        return value.replace("\0", "\1") if isinstance(value, str) else value

    def passes(self, meaning, field, suffix, given):
        value, given = meaning[field], self.comparable(given)
        if suffix == "__contains":
            return given in map(self.comparable, value or ())
        if value is None or given is None:
            return value is given
        return OPERATORS[suffix](self.comparable(value), given)

    def draw_filters(self):
        """Return the arguments of a query, and its conditions. A value is given as Python's or in its stored form."""
        arguments, conditions = {}, {}
        for field in self.random.choices(self.random.sample(list(DEFAULTS), 2), k=self.random.choice([0, 1, 1, 2, 3])):
            suffix = "__contains" if field in LISTS else self.random.choice(list(OPERATORS))
            forms = (None, None) if not suffix and self.random.random() < 0.2 else self.random.choice(VALID[field])
            arguments[field + suffix], conditions[field, suffix] = self.random.choice(forms), forms[1]
        return arguments, conditions

    def matches(self, conditions):
        return [
            key
            for key, meaning in self.meanings.items()
            if all(self.passes(meaning, *filter_, given) for filter_, given in conditions.items())
        ]

    def position(self, key, field):
        value = self.meanings[key].get(field)
        return value is not None, self.comparable(value), key

    async def check_query(self):
        """Each page must continue after the previous page's last position, among the keys as they are now."""
        arguments, conditions = self.draw_filters()
        field, is_descending = self.random.choice(["", *SCALARS]), self.random.random() < 0.5
        arguments_of_pages = arguments | {"order_by": "-" * is_descending + field}
        limit, has_changes = self.random.choice([2, 7, 20, 1000]), self.random.random() < 0.3
        assert await self.view.count(**arguments) == len(self.matches(conditions)), arguments
        cursor = last = None
        while True:
            rest = sorted((self.position(key, field) for key in self.matches(conditions)), reverse=is_descending)
            rest = [one for one in rest if last is None or (one < last if is_descending else one > last)]
            page = await self.view.find(limit=limit, after=cursor, **arguments_of_pages)
            keys = [key for *_, key in rest[:limit]]
            assert page.skipped == [key for key in keys if key in page.skipped], arguments_of_pages
            assert [key for key, _ in page.items] == [key for key in keys if key not in page.skipped], (
                arguments_of_pages
            )
            assert (page.next is not None) == (len(rest) > limit), arguments_of_pages
            for key, thing in page.items:
                if key in self.well_formed:
                    assert (thing.title, thing.price) == (self.meanings[key]["title"], self.meanings[key]["price"])
            if page.next is None:
                return
            cursor, last = page.next, rest[limit - 1]
            if has_changes:
                await self.change()


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.requires("postgres"))])
def state(request):
    return request.param == "sqlite" or request.getfixturevalue("url")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 30))])
async def test_a_view_agrees_with_plain_python(synod_cell, state, seed):
    if state is not True:  # left to itself, the planner would use few indexes of so small a table
        state += "" if seed % 2 else "&enable_seqscan=on&enable_indexscan=off&enable_bitmapscan=off"
        state += "&jit=off"
    world = World(state, seed)
    async with world.app:
        for name in NAMES:
            await world.change(name)
        for _ in range(100):
            await world.check_query()
