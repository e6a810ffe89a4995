"""`count_by` gives what a `Counter` over the loaded records gives, in the types of the fields, or says why it cannot."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import dataclasses
import enum
from collections import Counter
from collections.abc import Sequence
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, Literal, NewType
from uuid import UUID, uuid4

import pydantic
import pytest
import sqlmodel
from pydantic import AfterValidator, AliasChoices, BaseModel, Field

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing, options
from framework.tables.library_world import Library, Member, in_both, in_cell, library
from framework.tables.query_probes import calls_by_turn
from synod.framework.state import BadQuery
from synod.framework.state.queries import Grouping, _groups, _selection_sql


class Color(enum.Enum):
    RED, NONE = "red", ""


class Status(enum.StrEnum):
    DRAFT, PUBLIC = "draft", "public"


class Level(enum.IntEnum):
    LOW, HIGH = 0, 10


class Rights(enum.Flag):
    READ, WRITE = 1, 2


class Rate(enum.Enum):
    STANDARD, UNKNOWN = Decimal("0.19"), None


LONG = "茶" * 100
TEXTS = [
    "",
    "null",
    ".",
    "1:2,3",
    "Zoë",
    "😀",
    "a\\u0000",
    "'\"%",
    LONG,
    f"{LONG}a",
    f"{LONG}b",
    "-9223372036854775808",
]
CARD = UUID(int=0xABCDEF)

ITEMS = {
    "text": (str, TEXTS),
    "number": (int, [0, -1, 1, 2**63 - 1]),
    "flag": (bool, [True, False]),
    "card": (UUID, [CARD, UUID(int=0)]),
    "color": (Color, [*Color]),
    "status": (Status, [*Status]),
    "level": (Level, [*Level]),
    "rights": (Rights, [Rights(0), Rights.READ, Rights.READ | Rights.WRITE]),
    "word": (Literal["a", "b"], ["a", "b"]),
    "member": (Literal[Color.RED], [Color.RED]),
    "user": (NewType("User", int), [1, 2]),
    "code": (Annotated[str, Field(max_length=3)], ["de", "fr"]),
}
"""The types that a list can have too, with some values."""

FIELDS = ITEMS | {"day": (date, [date.min, date(1969, 12, 31), date(1970, 1, 1), date.max])}
FIELDS |= {f"optional_{name}": (kind | None, [None, *values]) for name, (kind, values) in FIELDS.items()}
FIELDS |= {f"{name}_list": (list[kind], [[], values, values[:1] * 2]) for name, (kind, values) in ITEMS.items()}
FIELDS |= {
    "rate": (Rate, [*Rate]),
    "as_set": (set[UUID], [set(), {CARD}]),
    "as_frozenset": (frozenset[Color], [frozenset(Color)]),
    "as_tuple": (tuple[int, ...], [(), (1, 1, 2)]),
    "as_pair": (tuple[str, str], [("a", "a"), ("a", "b")]),
    "as_sequence": (Sequence[str], [["a"], ["a", "b"]]),
    "with_none": (list[str | None] | None, [None, [None, ""], [None, None]]),
    "long_list": (list[str], [["*"], [*map(str, range(1001)), "*", "1"], [], [], [], []]),
}


def model_of(style, fields):
    if style == "dataclass":
        return dataclasses.make_dataclass("Thing", [*fields.items()])
    base = sqlmodel.SQLModel if style == "sqlmodel" else BaseModel
    return pydantic.create_model("Thing", __base__=base, **{name: (kind, ...) for name, kind in fields.items()})


def with_things(options, model, template="/things/{id}", **declared):
    library = Library(**options)
    library.things = library.app.table(template, model, **declared)
    return library


async def put(library, *things):
    await library.transact(lambda: asyncio.gather(*map(library.things.put, things)))


def typed(counter):
    """Tell 1 from True, and a member of an enum from its value."""
    return {(type(key), key): size for key, size in counter.items()}


async def check(table, names, **filters):
    records = await table.find(**filters)
    for name in names:
        expected = Counter()
        for value in (getattr(record, name) for record in records):
            is_list = isinstance(value, list | tuple | set | frozenset) or name == "with_none"
            expected.update(set(value or ()) if is_list else [value])
        found = await table.count_by(name, **filters)
        assert (type(found), typed(found)) == (Counter, typed(expected)), name
        assert [*found.values()] == sorted(found.values(), reverse=True), name


async def check_everywhere(library, things, names):
    """The store counts all records, then the transaction counts all as its own, and then each counts a half."""

    async def put_and_count(some):
        await put(library, *some)
        return [typed(await library.things.count_by(name)) for name in names]

    own = await library.transact(partial(put_and_count, things))
    await check(library.things, names)
    assert own == await put_and_count([]) == await library.transact(partial(put_and_count, things[::2]))


# -- values -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "style"),
    [
        *(("cell", style) for style in ("pydantic", "dataclass")),
        pytest.param("cell", "sqlmodel", marks=pytest.mark.slow),
        pytest.param("postgres", "pydantic", marks=needing("postgres").marks),
    ],
    indirect=["options"],
)
async def test_the_groups_are_those_of_the_loaded_records(options, style):
    model = model_of(style, {"id": int} | {name: kind for name, (kind, _) in FIELDS.items()})
    things = [model(id=n, **{name: some[n % len(some)] for name, (_, some) in FIELDS.items()}) for n in range(15)]
    async with (library := with_things(options, model, index=["text_list", "color"])).app.connect():
        await check_everywhere(library, things, ["id", *FIELDS])
        for filters in {"text_list__contains": f"{LONG}a"}, {"color": "red", "id__gt": 3}, {"id__in": []}:
            await check(library.things, ["text", "text_list"], **filters)


@in_both
async def test_a_list_is_told_apart_from_whatever_looks_like_it(options):
    """PostgreSQL searches the text of a record for the list."""
    texts = ["a", "]", "a]b", "[", "{", "}", '"', '"]', "\\", '","', ',"tags":["x"]', '{"tags":["x"]}', "\n", "茶"]
    extras = [{}, {"tags": ["x"]}, {"a": 1, "tags": ["x"]}, [{"tags": ["x"]}], ["tags", ["x"]], *texts]
    fields = {"first": list[str], "id": int, "before": Any, "old_tags": list[str], "tags": list[str] | None}
    model = model_of("pydantic", fields | {"after": Any})
    lists = [None, [], *([text] for text in texts), *(["a", text, "a"] for text in texts)]
    things = [
        model(first=tags or [], id=n, before=extra, old_tags=["x"], tags=tags, after={"tags": ["x"]})
        for n, (tags, extra) in enumerate((tags, extra) for tags in lists for extra in extras)
    ]
    async with (library := with_things(options, model)).app.connect():
        await put(library, *things)
        for name in "first", "tags":
            expected = Counter(tag for thing in things for tag in set(getattr(thing, name) or ()))
            assert await library.things.count_by(name) == expected


@in_both
async def test_the_fields_of_an_id_have_groups(options):
    texts = ["a", "a/b", "a%2Fb", "%", "%25", "%00", "é", f"{LONG}a", f"{LONG}b"]
    ids = {name: FIELDS[name] for name in ("number", "flag", "card", "status", "level", "day")}
    ids |= {"org": (str, texts), "file": (str, texts[::-1])}
    model = model_of("pydantic", {name: kind for name, (kind, _) in ids.items()})
    things = [model(**{name: some[n % len(some)] for name, (_, some) in ids.items()}) for n in range(12)]
    template = "/things/{number}/{flag}/{card}/{status}/{level}/{day}/{org}/{file:path}"
    async with (library := with_things(options, model, template)).app.connect():
        await check_everywhere(library, things, [*ids])


@in_both
async def test_an_integer_keeps_all_its_digits(options):
    model = model_of("pydantic", {"id": int, "size": int, "limit": int | None, "sizes": list[int]})
    sizes = [2**63, -(2**63), 10**200, 10**200 + 1]
    things = [model(id=n, size=size, limit=size, sizes=[size]) for n, size in enumerate(sizes)]
    async with (library := with_things(options, model)).app.connect():
        await check_everywhere(
            library, [*things, model(id=9, size=0, limit=None, sizes=[])], ["size", "limit", "sizes"]
        )


@in_both
async def test_older_records_count_as_the_model_loads_them(options):
    class New(BaseModel):
        id: int
        card: UUID
        cards: list[UUID]
        flag: bool
        number: int = Field(validation_alias=AliasChoices("number", "amount"))
        numbers: list[int]
        day: date
        email: pydantic.EmailStr = "ann@example.com"
        status: Status = Status.DRAFT
        stars: int = 3
        editor: str | None = None
        tags: list[str] = ["new"]

    old = model_of("dataclass", {"id": int} | dict.fromkeys(("card", "cards", "flag", "amount", "numbers", "day"), Any))
    things = [
        old(1, str(CARD).upper(), [CARD.hex, str(CARD).upper()], "yes", "5", ["5", 5.0], "2030-01-01T00:00:00"),
        old(2, str(CARD), [str(CARD)], True, 5.0, [5], "2030-01-01"),
        old(3, CARD.hex, [], 0, 5, [], "2030-01-02"),
    ]
    async with (library := with_things(options, old)).app.connect():
        await put(library, *things)
    async with (library := with_things(options, New)).app.connect():
        await check(library.things, New.model_fields)
        await library.transact(partial(check, library.things, New.model_fields))


@in_cell
async def test_a_group_has_the_stored_value_that_filters_compare(options):
    """A validator does not run, and a member that an enum has lost is still counted."""
    new = model_of("pydantic", {"id": int, "name": Annotated[str, AfterValidator(str.lower)], "status": Status})
    old = model_of("pydantic", {"id": int, "name": str, "status": str})
    async with (library := with_things(options, old)).app.connect():
        await put(library, old(id=1, name="Ann", status="gone"), old(id=2, name="ann", status="draft"))
    async with (library := with_things(options, new)).app.connect():
        assert await library.things.count_by("name") == {"Ann": 1, "ann": 1}
        assert typed(await library.things.count_by("status")) == typed({"gone": 1, Status.DRAFT: 1})


@in_cell
async def test_a_model_with_enum_values_has_these_as_its_groups(options):
    class Shirt(BaseModel, use_enum_values=True):
        id: int
        color: Color

    async with (library := with_things(options, Shirt)).app.connect():
        await check_everywhere(library, [Shirt(id=1, color=Color.RED)], ["color"])


@in_both
async def test_a_value_that_does_not_fit_is_refused_and_not_shown(options):
    class New(BaseModel):
        id: int
        card: UUID | None
        flag: bool
        number: int | None
        numbers: list[int]
        day: date
        required: str
        generated: UUID = Field(default_factory=uuid4)

    old = model_of("dataclass", {"id": int} | dict.fromkeys(("card", "flag", "number", "numbers", "day"), Any))
    async with (library := with_things(options, old)).app.connect():
        await put(library, old(1, "secret", "secret", "secret", ["secret"], "secret"))
    async with (library := with_things(options, New)).app.connect():
        for name in New.model_fields.keys() - {"id"}:
            with pytest.raises(synod.UserError, match=rf"New\.{name}, because.*Table\.migrate") as raised:
                await library.things.count_by(name)
            assert "secret" not in str(raised.value)
            assert await library.things.count_by(name, id=2) == {}


@in_both
async def test_a_nul_character_gets_one_warning(library, caplog):
    _groups._warn_of_nul.cache_clear()
    await library.put(Member(name="ann", tags=["secret\0"]), Member(name="bob", tags=["secret\1"]))
    for _ in range(2):
        assert await library.members.count_by("tags") == {"secret\1": 2}
    assert await library.members.count(tags__contains="secret\1") == 2
    assert caplog.text.count("count_by of Member.tags meets a text with the character U+0000") == 1
    assert "secret" not in caplog.text


# -- arguments ----------------------------------------------------------------------------------------


@in_cell
async def test_a_field_without_groups_is_a_bad_query_that_reveals_no_field(options):
    kinds = [float, Decimal, datetime, bytes, Any, int | str, dict[str, int], list, list[date], list[list[str]], Member]
    kinds += [tuple[str, int], pydantic.SecretStr, Literal[1, "a"], list[str] | str]
    fields = {f"private{number}": kind for number, kind in enumerate(kinds)}
    messages = set()
    async with (library := with_things(options, model_of("pydantic", {"id": int} | fields))).app, library.http:
        for name in (*fields, "missing", "", "id.", "id+", "id__gt", "-id", "\ud800", None, 1, ["id"]):
            with pytest.raises(BadQuery) as raised:
                await library.things.count_by(name)
            messages.add(str(raised.value).replace(repr(name), "NAME", 1))
        response = await library.request(partial(library.things.count_by, "missing"), "GET")
    assert len(messages) == 1
    assert (response.status_code, "private" in response.text) == (400, False)


@in_cell
async def test_a_filter_may_be_named_field(options):
    model = model_of("dataclass", {"id": int, "field": str, "self": int})
    async with (library := with_things(options, model)).app.connect():
        await put(library, model(1, "a", 0), model(2, "b", 0))
        assert await library.things.count_by("field", field="a", self=0) == {"a": 1}
        assert await asyncio.to_thread(library.things.blocking.count_by, "id", field="b") == {2: 1}


@in_cell
async def test_a_forgotten_await_is_an_error(library):
    with pytest.raises(synod.UserError, match=r"Table\.count_by\(\) was tested for truth without being awaited"):
        bool(library.members.count_by("tags"))


@in_cell
async def test_a_route_can_return_the_result(options):
    model = model_of("pydantic", {"id": int, "card": UUID | None, "color": Color, "day": date, "flag": bool})
    keys = {"id": "1", "card": "null", "color": "red", "day": "2030-01-01", "flag": "true"}
    async with (library := with_things(options, model)).app, library.http:
        await put(library, model(id=1, card=None, color=Color.RED, day=date(2030, 1, 1), flag=True))
        for name, key in keys.items():
            for method in "GET", "POST":
                assert (await library.request(partial(library.things.count_by, name), method)).json() == {key: 1}


@in_both
async def test_a_script_counts_before_the_service_has_started(options):
    async with (script := Library(**options)).app.connect():
        assert await script.members.count_by("tags") == {}
        assert await script.transact(partial(script.members.count_by, "credit")) == {}
        await script.put(Member(name="ann", tags=["a"]))
        assert await asyncio.to_thread(script.members.blocking.count_by, "tags") == {"a": 1}


# -- many groups --------------------------------------------------------------------------------------


@in_both
async def test_the_limit_of_groups_is_exact_with_the_changes_of_a_transaction(library, monkeypatch):
    for module in _groups, _selection_sql:
        monkeypatch.setattr(module, "GROUPS_MAX", 3)
    members = library.members

    async def count_after(*added, deleted=""):
        for name in deleted:
            await members.delete(name)
        for tag in added:
            await members.put(Member(name="own", tags=[tag]))
        return await members.count_by("tags")

    await library.put(*[Member(name=name, tags=[name]) for name in "abc"])
    assert await members.count_by("tags") == Counter("abc")
    with pytest.raises(synod.UserError, match="at most 3 groups"):
        await library.transact(partial(count_after, "d"))
    assert await library.transact(partial(count_after, "a")) == Counter("aabc")
    await library.put(*[Member(name=name, tags=[name]) for name in "def"])
    for count in count_after, partial(library.transact, partial(count_after, deleted="bc")):
        with pytest.raises(synod.UserError, match="at most 3 groups"):
            await count()
    assert await library.transact(partial(count_after, deleted="bcd")) == Counter("aaef")


@in_both
async def test_groups_that_are_too_long_together_are_refused(library, monkeypatch):
    monkeypatch.setattr(_selection_sql, "LABEL_CHARS_MAX", 1000)
    await library.put(*[Member(name=name, email=name * 400, tags=[name * 400]) for name in "abc"])
    for field in "email", "tags":
        assert await library.members.count_by(field, name__ne="c") == {"a" * 400: 1, "b" * 400: 1}
        with pytest.raises(synod.UserError, match="count by a shorter field"):
            await library.members.count_by(field)


@in_cell
async def test_many_groups_are_converted_in_parts(library):
    await library.put(Member(name="ann", tags=[*map(str, range(4500))]))
    with calls_by_turn(Grouping, "_value") as conversions:
        assert len(await library.members.count_by("tags")) == 4500
    assert max(conversions) <= 2000
