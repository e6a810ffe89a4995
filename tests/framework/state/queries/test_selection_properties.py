"""A table's queries have the same results in SQLite, in PostgreSQL and in `Selection`, and they are plain Python's.

The oracle shares no code with them: each stored value is listed beside the Python value that it stands for.
"""

# ruff: noqa: F401, F811 -- imported fixtures

import itertools
import json
import operator
import random
import re
from collections import Counter
from datetime import time, timedelta
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pydantic
import pytest

from framework.state.queries import view_values
from framework.state.queries.table_world import start, state
from framework.state.queries.view_values import LISTS, UNPARSABLE, Thing, plain
from framework.state.state_databases import server, url
from synod.framework.state.queries import (
    Grouping,
    Selection,
    TableSpec,
    count,
    count_groups,
    duplicates,
    escape_id,
    select,
)


class Record(Thing):
    org: str
    id: int
    opens: time | None = time(9)
    takes: timedelta | None = None
    site: pydantic.HttpUrl | None = None
    path: Path | None = None
    address: IPv4Address | None = None
    secret: pydantic.SecretStr | None = None
    raw: bytes | None = None
    anything: Any = None
    extra: dict[str, int] | None = pydantic.Field(default_factory=dict)


ORGS = ["a", "B", "a/b", "a%2Fb", "a%252Fb", "%", "%25", "%00", "2F", "%/", "é", "a\0", "a b", "x" * 300]
NEEDLES = [
    "",
    "A",
    "É",
    "ß",
    "\u03c3",
    "i",
    "k",
    "*",
    "?",
    "[",
    "]",
    "^",
    "-",
    "%",
    "_",
    ".",
    "\\",
    "\0",
    "茶a",
    "茶B",
    "\n",
]
CASES = ["ẞ", "ς", "Σ", "İ", "\u0131", "\u212a", "É", "a-z", "[^a]", "?", "a_b"]
TEXTS = view_values.VALID["title"] + plain(*CASES)
SITES = ["https://a.example/", "https://b.example/?q=A"]

VALID = view_values.VALID | {
    **dict.fromkeys(("title", "status", "nick"), TEXTS),
    "org": plain(*ORGS),
    "id": plain(-1, 1, 2, 10, 2**53 + 1),
    "opens": [(one.isoformat(), one) for one in (time(0), time(9), time(9, 0, 0, 5), time(23, 59))],
    "takes": [(seconds, timedelta(seconds=seconds)) for seconds in (-1.0, 0.5, 9.0, 10.0)],
    "site": plain(*SITES),
    "path": [(text, Path(text)) for text in ("/a", "a/B")],
    "address": [(text, IPv4Address(text)) for text in ("10.0.0.9", "10.0.0.10")],
    "secret": [(text, pydantic.SecretStr(text)) for text in ("a", "b")],
    "raw": [(text, text.encode()) for text in ("", "é")],
    "anything": plain("5", 5, 5.0, 0.1, 1e-7, 1e22, 10**30, True, False, "true", "", "*", "a\0", "x" * 200),
    "extra": plain({}, {"a": 1}),
}
DEFAULTS = dict.fromkeys(VALID) | view_values.DEFAULTS | {"opens": time(9), "extra": {}}
UNORDERED = ("site", "path", "address", "secret", "raw", "anything")
ORDERED = [name for name in VALID if name not in (*LISTS, *UNORDERED, "extra")]
SEARCHED = ("title", "status", "nick", "org", "site", "path")
INDEX = ["title", "at", "tags", "anything", "site", ("status", "id"), ("title", "status", "nick", "owner")]
GROUPED = ("title", "status", "nick", "is_new", "owner", "color", "number", "made", "day", "tags", "codes", "org", "id")
RANGES = {"lt": operator.lt, "lte": operator.le, "gt": operator.gt, "gte": operator.ge}


def comparable(value):
    return value.replace("\0", "\1") if isinstance(value, str) else value


def passes(value, suffix, given):
    value, given = comparable(value), comparable(given)
    if suffix in ("eq", "ne"):
        return (value == given) == (suffix == "eq")
    if suffix == "in":
        return value in map(comparable, given)
    if suffix == "isnull":
        return (value is None) == given
    if value is None:
        return False
    if suffix == "contains":
        return given in (map(comparable, value) if isinstance(value, list) else str(value))
    if suffix == "icontains":
        return bool(re.search(re.escape(given), str(value), re.IGNORECASE))
    return RANGES[suffix](value, given)


class World:
    def __init__(self, spec, tables, seed):
        self.spec, self.tables, self.random = spec, tables, random.Random(seed)
        self.states, self.meanings, self.grouped = {}, {}, itertools.cycle(GROUPED)

    async def change(self):
        org, number = self.random.choice(ORGS), self.random.choice(VALID["id"])[0]
        key, stored, meaning = f"/orgs/{escape_id(org)}/records/{number}", {"other": "\0"}, dict(DEFAULTS)
        for field in VALID:  # the stored IDs are missing or wrong
            place, dice = Record.model_fields[field].alias or field, self.random.random()
            if dice < 0.05 and field in UNPARSABLE and field not in LISTS:
                stored[place], meaning[field] = self.random.choice(UNPARSABLE[field]), None
            elif dice < 0.05 and field == "anything":
                stored[place] = meaning[field] = [5]
            elif dice < 0.7 and field in LISTS:
                stored[place] = meaning[field] = [item for item, _ in self.random.choices(VALID[field], k=3)]
            elif dice < 0.7:
                stored[place], meaning[field] = self.random.choice(VALID[field])
            elif dice < 0.8:
                stored[place] = meaning[field] = None
        self.states[key], self.meanings[key] = stored, meaning | {"org": org, "id": number}
        await self.tables.put(key, stored)

    def draw_filter(self):
        """Return a field, a suffix, the value as a caller may spell it, and its meaning."""
        field = self.random.choice([*VALID, *SEARCHED, "anything", "org"])
        suffixes = ["eq", "ne", "in", "isnull", *RANGES] if field in ORDERED else ["eq", "ne", "in", "isnull"]
        suffixes += ["contains", "icontains"] * 2 * (field in SEARCHED)
        suffix = self.random.choice(["contains", "isnull"] if field in LISTS else suffixes)
        if suffix == "isnull" or field == "extra":
            suffix, given = self.random.choice([("isnull", True), ("isnull", False), ("ne", None)])
            return field, suffix, given, given
        if "contains" in suffix and field not in LISTS:
            return field, suffix, *plain(self.random.choice(NEEDLES))[0]
        may_be_none = suffix in ("eq", "ne", "in") and field not in ("org", "id")
        pairs = self.random.choices(VALID[field] + [(None, None)] * may_be_none, k=self.random.choice([0, 1, 2, 9]) + 1)
        spelled, meant = [self.random.choice(pair) for pair in pairs], [meaning for _, meaning in pairs]
        return (field, suffix, spelled[1:], meant[1:]) if suffix == "in" else (field, suffix, spelled[0], meant[0])

    def expected(self, filters, order_by):
        keys = [
            key
            for key, meaning in self.meanings.items()
            if all(passes(meaning[field], suffix, meant) for (field, suffix), (_, meant) in filters.items())
        ]
        ties = "-" if order_by and order_by[-1].startswith("-") else ""
        for term in reversed([*order_by, f"{ties}org", f"{ties}id"]):
            values = {key: comparable(self.meanings[key][term.removeprefix("-")]) for key in keys}
            keys.sort(key=lambda key, values=values: (values[key] is not None, values[key]), reverse=term[0] == "-")
        return keys

    async def check_query(self):
        drawn = [self.draw_filter() for _ in range(self.random.choice([0, 1, 1, 1, 2]))]
        filters = {(field, suffix): values for field, suffix, *values in drawn}
        arguments = {f"{field}__{suffix}": spelled for (field, suffix), (spelled, _) in filters.items()}
        fields = self.random.sample([*ORDERED], self.random.choice([0, 0, 1, 2, 3]))
        order_by = [self.random.choice(["", "-"]) + field for field in fields]
        without = self.random.sample(list(self.states), self.random.choice([0, 5]))
        rest = [key for key in self.expected(filters, order_by) if key not in without]
        forms = {key: self.spec.forms(key, stored) for key, stored in self.states.items() if key not in without}
        await self.check_groups(Selection(self.spec, arguments), rest, without)
        limit, after, engine = self.random.choice([4, 15, 10_001]), None, self.tables.engine
        while True:
            selection, context = Selection(self.spec, arguments, order_by, after), (arguments, order_by, after)
            matched = {
                key: selection.position(key, form) for key, form in forms.items() if selection.matches(key, form)
            }
            assert sorted(matched, key=matched.get) == rest, context
            counted = selection.by_exact_values() if selection.starts_in_bucket else selection  # a count has no cursor
            assert await count(engine, counted, without) == len(rest), context
            rows = await select(engine, selection, limit, without)
            assert [(key, json.loads(text)) for key, text in rows] == [(k, self.states[k]) for k in rest[:limit]], (
                context
            )
            if not rows:
                return
            after, rest = selection.cursor(rows[-1][0], forms[rows[-1][0]]), rest[limit:]

    async def check_groups(self, selection, keys, without):
        field = next(self.grouped)
        if field in ("number", "made"):  # `count_by` refuses some values that filters take for None
            unknown = [key for key in keys if self.meanings[key][field] is None]
            unknown = [key for key in unknown if self.states[key].get(field, "missing") is not None]
            keys, without = [key for key in keys if key not in unknown], [*without, *unknown]
        grouping, expected, own = Grouping(self.spec, field), Counter(), Counter()
        for key in keys:
            meaning = self.meanings[key][field]
            if field == "color":
                meaning = meaning and view_values.Color(meaning)
            expected.update(set(map(comparable, meaning or ())) if field in LISTS else [comparable(meaning)])
            own.update(grouping.labels(self.spec.forms(key, self.states[key])))
        for sizes in own, await count_groups(self.tables.engine, selection, grouping, without):
            assert await grouping.counter(sizes) == expected, (field, selection.conditions)

    async def check_duplicates(self):
        fields, groups, by_value = tuple(self.random.sample(ORDERED, self.random.choice([1, 2]))), {}, {}
        for key, meaning in self.meanings.items():
            if None not in (values := tuple(comparable(meaning[field]) for field in fields)):
                groups.setdefault(values, set()).add(key)
                form_of = self.spec.forms(key, self.states[key])
                by_value.setdefault(tuple(self.spec.value(name, form_of(name)) for name in fields), set()).add(key)
        assert list(by_value.values()) == list(groups.values())
        found = await duplicates(self.tables.engine, self.spec, fields, 100)
        assert sorted(map(sorted, found)) == sorted(sorted(keys) for keys in groups.values() if len(keys) > 1)
        assert await duplicates(self.tables.engine, self.spec, fields, 1) == found[:1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 20))])
async def test_the_queries_of_a_table_agree_with_plain_python(start, state, seed):
    if state is not True:  # left to itself, the planner would use few indexes of so small a table
        state += "" if seed % 2 else "&enable_seqscan=on"
    spec = TableSpec("/orgs/{}/records/{}", ("org", "id"), Record, INDEX if seed % 2 else ())
    world = World(spec, await start(state, spec), seed)
    for _ in range(50):
        await world.change()
    for number in range(200):
        await world.check_query()
        if number % 20 == 0:
            await world.change()
            await world.check_duplicates()


async def test_a_decimal_beyond_the_range_of_a_float_is_not_none_in_a_list_of_values(start, state):
    spec = TableSpec("/orgs/{}/records/{}", ("org", "id"), Record, ())
    tables = await start(state, spec)
    prices = {f"/orgs/a/records/{number}": price for number, price in enumerate(("1e999", "1e-999", None, "0", "1"))}
    for key, price in prices.items():
        await tables.put(key, {"price": price})
    for given, expected in ([None], 3), ([None, "-0"], 4):
        selection, keys = Selection(spec, {"price__in": given}), [*prices][2:expected]
        assert [key for key, _ in await select(tables.engine, selection, 10)] == keys
        assert [key for key in prices if selection.matches(key, spec.forms(key, {"price": prices[key]}))] == keys
