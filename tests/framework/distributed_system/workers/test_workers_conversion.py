"""A typed value arrives equal, or raises an error. These tests convert it as a caller and a worker do, without a connection."""

import collections
import dataclasses
import datetime as dt
import enum
import functools
import itertools
import json
import pathlib
import socket
import sys
import tracemalloc
import uuid
import zlib
from collections.abc import Callable, Iterable, Sized
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict
from zoneinfo import ZoneInfo

import pydantic
import pytest
from annotated_types import MaxLen, MinLen
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import BaseModel, Field, PositiveInt

import synod
from synod.framework.conversion import MessageType, Mismatch, UnsupportedType, message_of
from synod.framework.conversion._message_shape import item_shapes, shape_of
from synod.framework.distributed_system.workers.common._types import decode_typed, encode_converted
from synod.framework.distributed_system.workers.common._values import NotPlain, decode_value, encode_value

DAY = dt.date(2030, 3, 30)
BERLIN = dt.datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


def payload_of(value):
    try:
        parts = encode_value(value, "the value")
    except NotPlain as not_plain:
        parts = encode_converted(value, not_plain)
    return memoryview(b"".join(parts))


def received(value, kind):
    return decode_typed(payload_of(value), MessageType(kind, "value"))


def record(name, base, **fields):
    """Return a dataclass or a pydantic model. A field is a type, or a type and a default."""
    pairs = {name: field if isinstance(field, tuple) else (field, ...) for name, field in fields.items()}
    if base == "model":
        return pydantic.create_model(name, **pairs)
    described = [(key, kind) if default is ... else (key, kind, default) for key, (kind, default) in pairs.items()]
    return dataclasses.make_dataclass(name, described)


both_kinds = pytest.mark.parametrize("base", ["dataclass", "model"])


class Color(enum.Enum):
    RED = 1


class Size(enum.Enum):
    SMALL = 1


class Rate(enum.Enum):
    FULL = Decimal("0.19")


class Language(enum.StrEnum):
    GERMAN = "de"


@dataclasses.dataclass(frozen=True)
class Cat:
    name: str


@dataclasses.dataclass(frozen=True)
class Dog:
    name: str


@dataclasses.dataclass(frozen=True)
class Lion(Cat):
    pass


class Hit(BaseModel):
    id: str
    score: float = 0.0


class BestHit(Hit):
    pass


class Loose(BaseModel):
    data: Any


class Shelter(BaseModel):
    pet: Cat | Dog


@dataclasses.dataclass
class Tree:
    children: list[Tree]
    label: bytes = b""


@dataclasses.dataclass
class Page[Item]:
    items: list[Item]


class ModelPage[Item](BaseModel):
    items: list[Item]


class Options(TypedDict):
    due: dt.date
    size: NotRequired[PositiveInt]


class Point(NamedTuple):
    x: int
    day: dt.date


class Vector:
    def __init__(self, data):
        self.data = data

    def __eq__(self, other):
        return self.data == other.data

    __hash__ = None


class Scan(BaseModel, strict=True):
    raw: bytes
    encoded: pydantic.Base64Bytes
    day: dt.date
    pages: int
    rate: Rate
    password: pydantic.SecretStr
    vector: Annotated[
        Vector,
        pydantic.PlainValidator(lambda given: given if isinstance(given, Vector) else Vector(given)),
        pydantic.PlainSerializer(lambda vector: vector.data),
    ]


class Aliased(BaseModel):
    due_at: dt.datetime = Field(alias="dueAt")
    coupon: str = None


type Json = dict[str, Json] | list[Json] | str | int | None

SCAN = Scan(
    raw=b"\xff",
    encoded=b"/w==",
    day=DAY,
    pages=1,
    rate=Rate.FULL,
    password=pydantic.SecretStr("x"),
    vector=Vector(b"\xfe"),
)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Hit(id="a"), Hit | None),
        ([Hit(id="a"), None], list[Hit | None]),
        ([], list[Hit]),
        (None, None),
        (Dog("rex"), Cat | Dog),
        ([Lion("leo"), Cat("tom"), Dog("rex")], list[Cat | Dog | Lion]),
        ([DAY, "2030-03-30"], list[dt.date | str]),
        ([DAY, "2030-03-30"], list[str | dt.date]),
        ([b"a", "a", b"\xff"], list[str | bytes]),
        ([Color.RED, Size.SMALL, 1], list[Color | Size | int]),
        ({1: "a", "2": "b"}, dict[str | int, str]),
        ({(1, 2): b"a"}, dict[tuple[int, int], bytes]),
        ({1: 2}, dict),
        ({b"a": DAY}, dict[bytes, dt.date]),
        ({DAY: {Cat("b"), Cat("a")}}, dict[dt.date, set[Cat]]),
        (frozenset({b"\xff"}), frozenset[bytes]),
        ((DAY, 1), tuple[dt.date, int]),
        (collections.deque([1], 3), collections.deque[int]),
        (BERLIN, dt.datetime | str),
        (Decimal("0.10"), float | Decimal),
        (2**60 + 1, float),
        (pathlib.Path("/a"), pathlib.Path),
        (Tree([Tree([], b"\xff")]), Tree),
        (Page([Cat("tom")]), Page[Cat]),
        ({"due": DAY}, Options),
        (Point(1, DAY), Point),
        (Loose(data={"picture": b"text", "size": [1]}), Loose),
        (SCAN, Scan),
        (Aliased(dueAt=BERLIN), Aliased),
        (pydantic.RootModel[set[int]]({1}), pydantic.RootModel[set[int]]),
        ({"a": [1, {"b": None}]}, Json),
        ({"$base64": "AAAA"}, dict[str, str] | bytes),
        ([Cat("tom")], Annotated[list[Cat], MinLen(1), {"not": "hashable"}]),
    ],
    ids=lambda part: repr(part)[:40],
)
def test_a_value_arrives_equal(value, kind):
    arrived = received(value, kind)
    assert arrived == value
    assert isinstance(value, Scan | dict) or repr(arrived) == repr(value)


@pytest.mark.parametrize(
    ("value", "kind", "wanted"),
    [
        ({"id": "a"}, Hit, Hit(id="a")),
        ({"children": [{"children": []}]}, Tree, Tree([Tree([])])),
        ({"1": "2030-03-30"}, dict[int, dt.date], {1: DAY}),
        ((1, 2), set[int], {1, 2}),
        ({"size": (1, 2)}, dict[str, Any], {"size": [1, 2]}),
        (Dog("rex"), Cat, Cat("rex")),
        (ModelPage(items=[Hit(id="a")]), ModelPage[Hit], ModelPage[Hit](items=[Hit(id="a")])),
        (Cat(Language.GERMAN), Cat, Cat("de")),
        (" A ", Annotated[str, pydantic.AfterValidator(str.strip)], "A"),
        ("5", Annotated[int, pydantic.BeforeValidator(int)], 5),
        (
            [BERLIN],
            list[Annotated[dt.datetime, pydantic.AfterValidator(lambda at: at.astimezone(dt.UTC))]],
            [BERLIN.astimezone(dt.UTC)],
        ),
    ],
)
def test_the_receivers_type_converts_plain_data_and_runs_its_validators(value, kind, wanted):
    assert repr(received(value, kind)) == repr(wanted)


@pytest.mark.parametrize(
    ("value", "kind", "complaint"),
    [
        ({"at": DAY}, dict[str, Any], "value.at: this date would arrive as str"),
        ({"data": [DAY]}, Loose, "value.data.0: this date would arrive as str"),
        (Loose(data=DAY), Loose, "Loose.data comes back as str instead of date"),
        (Loose(data=(1, 2)), Loose, "comes back as list instead of tuple"),
        ([Cat("tom")], list, "this Cat would arrive as dict"),
        (uuid.UUID(int=1), str, "this UUID would arrive as str"),
        ({"id": "a", "score": Decimal("0.1")}, Hit, "this Decimal would arrive as float"),
        ({"id": "a", "score": 2**60 + 1}, Hit, "would be rounded"),
        ({"id": b"a"}, Hit, "these bytes would arrive as text"),
        ({"picture": "a"}, record("Upload", "model", picture=bytes), "this text would arrive as bytes"),
        ("a", bytes, "not a valid bytes"),
        (dt.timedelta(1), float, "this timedelta would arrive as float"),
        (dt.timedelta(500_000, 0, 1), dt.timedelta, "microseconds"),
        (DAY, dt.datetime, "this date would arrive as datetime"),
        ({1}, list[int], "this set would arrive as list"),
        ([1, 1], set[int], "some items would be lost"),
        ({1: 2}, dict[str, int], "this key would arrive as text"),
        ({(DAY,): 2}, dict[tuple[str], int], "this date would arrive as str"),
        ({Color.RED: 2}, dict[Size, int], "this Color would arrive as Size"),
        ({"1": 1, " 1": 2}, dict[int, int], "lost or merged"),
        (Color.RED, int, "this Color would arrive as int"),
        (Color.RED, Size, "this Color would arrive as Size"),
        (Lion("leo"), Cat, "this Lion would arrive as Cat"),
        ([Hit(id="a"), BestHit(id="b")], list[Hit], "value.1: this BestHit would arrive as Hit"),
        ({"pet": Dog("rex")}, Shelter, "this Dog would arrive as Cat"),
        (pydantic.SecretStr("x"), str, "this secret would arrive as str"),
        (Hit(id="a", score=float("nan")), Hit, "is nan"),
        (dt.datetime.combine(DAY, dt.time(fold=1)), dt.datetime, "fold"),
        ({"dueAt": BERLIN}, Aliased, "would lose its zone Europe/Berlin"),
    ],
    ids=lambda part: repr(part)[:40],
)
def test_a_value_that_would_change_is_refused(value, kind, complaint):
    with pytest.raises((Mismatch, synod.UserError), match=complaint):
        received(value, kind)


@dataclasses.dataclass
class Cents:
    amount: int

    def __post_init__(self):
        self.amount *= 100


class Doubled(BaseModel):
    amount: Annotated[int, pydantic.AfterValidator(lambda amount: 2 * amount)]


@pytest.mark.parametrize("kind", [Cents, Doubled])
def test_a_class_that_converts_its_field_again_is_refused(kind):
    with pytest.raises(synod.UserError, match="amount comes back with another value"):
        received(kind(amount=1), kind)


@dataclasses.dataclass
class Order:
    count: PositiveInt


@dataclasses.dataclass
class Basket:
    count: int = Field(gt=0)


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        (PositiveInt, 1, -1),
        (PositiveInt, 1, "1"),
        (PositiveInt | None, None, 0),
        (PositiveInt | Literal[-1], -1, -2),
        (Annotated[str, MaxLen(3)], "abc", "abcd"),
        (list[PositiveInt], [1], [1, 0]),
        (dict[PositiveInt, int], {1: 1}, {0: 1}),
        (Annotated[list[Hit], MaxLen(1)], [Hit(id="a")], [Hit(id="a")] * 2),
        (Order, {"count": 1}, {"count": 0}),
        (Order, Order(1), record("Order", "dataclass", count=int)(0)),
        (list[Order], [Order(1)], [Order(0)]),
        (Basket, {"count": 1}, {"count": 0}),
        (Options, {"due": DAY}, {"due": DAY, "size": 0}),
        (Options, {"due": DAY}, {"size": 1}),
        (Page[PositiveInt], {"items": [1]}, {"items": [0]}),
        (pydantic.FutureDate, dt.date(2999, 1, 1), dt.date(1999, 1, 1)),
        (
            record("Upload", "model", data=bytes, size=pydantic.StrictInt),
            {"data": b"", "size": 1},
            {"data": b"", "size": "1"},
        ),
    ],
    ids=lambda part: repr(part)[:40],
)
def test_a_constraint_holds(kind, good, bad):
    received(good, kind)
    with pytest.raises((Mismatch, synod.UserError)):
        received(bad, kind)


class WithSocket(BaseModel, arbitrary_types_allowed=True):
    connection: socket.socket


@dataclasses.dataclass
class Unresolved:
    part: Missing  # noqa: F821 -- undefined on purpose


@pytest.mark.parametrize(
    "kind",
    [socket.socket, list[socket.socket], Sized, Callable[[], int], type[int], WithSocket, Unresolved, "Hit", 5, [Hit]],
    ids=repr,
)
def test_an_unsupported_type_is_refused_without_a_value(kind):
    with pytest.raises(UnsupportedType):
        MessageType(kind, "value")


@both_kinds
def test_a_new_field_can_be_deployed_before_it_is_used(base):
    old, new = record("Pay", base, amount=int), record("Pay", base, amount=int, dry_run=(bool, False))
    assert received(new(amount=1), old) == old(amount=1)
    assert received(old(amount=1), new) == new(amount=1)
    for value in (new(amount=1, dry_run=True), {"amount": 1, "dry_run": True}):
        with pytest.raises(Mismatch, match=r"value\.dry_run: Pay has no such field"):
            received(value, old)


@both_kinds
def test_a_renamed_field_is_refused_also_at_its_default(base):
    old, renamed = record("Job", base, ok=(bool, True)), record("Job", base, succeeded=(bool, False))
    with pytest.raises(Mismatch, match="succeeded: Job has no such field"):
        received(renamed(), old)


@both_kinds
@pytest.mark.parametrize("name", ["total", "grandTotal"])
def test_a_computed_field_does_not_arrive_as_a_default(base, name):
    class Cart(BaseModel):
        price: int

        @pydantic.computed_field(alias="grandTotal")
        def total(self) -> int:
            return 2 * self.price

    assert received(Cart(price=2), Cart).total == 4
    assert received(Cart(price=2), record("Cart", base, price=int)).price == 2
    with pytest.raises(Mismatch, match=f"{name}: this computed field"):
        received(Cart(price=2), record("Cart", base, price=int, **{name: (int, 0)}))


def test_a_field_cannot_have_two_values():
    user = record("User", "model", user_id=(int, Field(0, alias="userId")))
    for value in ({"userId": 1}, {"user_id": 1}, {"userId": 1, "user_id": 1}):
        assert received(value, user).user_id == 1
    with pytest.raises(Mismatch, match="userId and user_id"):
        received({"userId": 1, "user_id": 2}, user)
    swapped = record("Swapped", "model", a=(int, Field(alias="b")), b=(int, Field(alias="a")))
    assert received({"a": 1, "b": 2}, swapped) == swapped(a=1, b=2)


def test_plain_data_that_cannot_carry_its_notes_arrives_only_without_a_type():
    class Row(tuple):
        __slots__ = ()
        _fields = None

    states = list(enum.IntEnum("Status", "OPEN PAID")) * 14_000
    for value in ([bytes(32 << 20), states], [Row([1])]):
        assert decode_value(payload_of(value))[-1] == list(value[-1])
        with pytest.raises(Mismatch, match="cannot be checked"):
            received(value, list[Any])


def places_of(ours, theirs):
    """Return pairs of a value and a receiver's type, with a value in each place that has its own path."""
    records = [
        (record("Box", base, item=type(ours))(item=ours), record("Box", base, item=theirs))
        for base in ("dataclass", "model")
    ]
    return [(ours, theirs), ([ours], list[theirs]), ({ours: 1}, dict[theirs, int]), *records]


@pytest.mark.parametrize("base", [enum.Enum, enum.IntEnum, enum.Flag, enum.IntFlag])
def test_an_enum_may_grow_but_not_renumber_its_members(base):
    paid = base("Status", "OPEN PAID").PAID
    for value, kind in places_of(paid, base("Status", "NEW OPEN PAID")):
        with pytest.raises(Mismatch, match=r"this PAID would arrive as Status\.OPEN"):
            received(value, kind)
    for members in ("OPEN PAID SENT", {"OPEN": 1, "SETTLED": 2, "PAID": 2}):
        for value, kind in places_of(paid, base("Status", members)):
            assert ": 2>" in repr(received(value, kind))


def test_a_named_tuple_may_not_reorder_its_fields():
    place = collections.namedtuple("Place", "lat lon")(1, 2)  # noqa: PYI024 -- as users write it
    for value, kind in places_of(place, collections.namedtuple("Place", "lon lat")):  # noqa: PYI024
        with pytest.raises(Mismatch, match=r"lat: this field would arrive as Place\.lon"):
            received(value, kind)
    assert received(place, list[int]) == decode_value(payload_of(place)) == [1, 2]


def test_a_union_takes_the_enum_that_was_sent_as_plain_data():
    urgency, state = enum.IntEnum("Urgency", "LOW"), enum.IntEnum("State", "OPEN")
    sent = [urgency.LOW, state.OPEN, 1, Language.GERMAN, "de"]
    assert repr(received(sent, list[int | str | urgency | state | Language])) == repr(sent)
    assert repr(received(sent, list[Any])) == "[1, 1, 1, 'de', 'de']"


@dataclasses.dataclass
class Sum:
    left: Sum | Product | int

    def __post_init__(self):
        pass


@dataclasses.dataclass
class Product:
    left: Sum | Product | int


def test_a_tree_of_unions_is_read_once(monkeypatch):
    tree, built = Product(Product(Product(1))), []
    monkeypatch.setattr(Sum, "__post_init__", lambda self: built.append(self))
    assert received(tree, Sum | Product) == tree
    assert not built


def test_an_iterator_in_a_model_is_refused_instead_of_arriving_empty():
    kind = record("Batch", "model", items=Iterable[int])
    with pytest.raises(synod.UserError, match=r"value\.items: this iterator"):
        received(kind(items=[1, 2]), kind)


def test_a_typed_dictionary_can_limit_its_further_keys():
    class Closed(TypedDict, closed=True):
        id: int

    class Counts(TypedDict, extra_items=PositiveInt):
        id: int

    for kind, good in ((Closed, {"id": 1}), (Counts, {"id": 1, "more": 1}), (Options, {"due": DAY, "more": 0})):
        assert received(good, kind) == good
    for kind in (Closed, Counts):
        with pytest.raises(Mismatch, match=r"value\.more"):
            received({"id": 1, "more": 0}, kind)


def test_a_model_can_declare_what_happens_to_further_fields():
    def model(extra):
        return pydantic.create_model("Event", __config__={"extra": extra}, id=int)

    assert received({"id": 1, "more": 2}, model("ignore")).model_dump() == {"id": 1}
    assert received({"id": 1, "more": b"2"}, model("allow")).more == b"2"
    with pytest.raises(Mismatch, match="Extra inputs"):
        received({"id": 1, "more": 2}, model("forbid"))


def test_unset_fields_stay_unset_on_the_fast_path():
    hits = [Hit(id="a"), Hit(id="b", score=0.0)]
    assert message_of(hits, "value").text is not None
    assert [hit.model_fields_set for hit in received(hits, list[Hit])] == [{"id"}, {"id", "score"}]


@both_kinds
def test_a_small_model_takes_few_calls(base):
    """A request converts its value and its result, and each is meant to add at most 75 Python calls."""
    kind = record("Query", base, text=str, limit=(int, 10))
    receiver, value, events = MessageType(kind, "value"), kind(text="cats"), []
    payload_of(value)  # fills the caches
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        decode_typed(payload_of(value), receiver)
    finally:
        sys.setprofile(None)
    assert events.count("call") <= 75


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2

    @classmethod
    def _missing_(cls, value):
        member = int.__new__(cls, value)
        member._name_, member._value_ = "OTHER", value
        return member


class Reading(NamedTuple):
    sensor: str
    level: Level


@pytest.mark.parametrize("row", [Reading, lambda sensor, level: {"sensor": sensor, "level": level}])
def test_rows_with_enums_take_few_calls(row):
    """Each program sends the names of its enums and named tuples, so rows that are alike are described only once."""
    rows, events = [row(f"Küche {number}", Level(1 + number % 2)) for number in range(1000)], []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        payload_of({"rows": rows})
    finally:
        sys.setprofile(None)
    assert events.count("call") <= 7 * len(rows)


_PARTS = st.sampled_from([None, 1, "a", b"a", DAY, BERLIN, Decimal(1), Level.LOW, Level.HIGH, Level(7), Level(8)])
_ROWS = st.recursive(
    _PARTS,
    lambda parts: (
        st.lists(parts, max_size=2)
        | st.tuples(parts, parts)
        | st.builds(Reading, parts, parts)
        | st.dictionaries(st.sampled_from(["a", "b", 3, Level.LOW]), parts, max_size=2)
    ),
    max_leaves=3,
)


@given(_ROWS, _ROWS)
@example(Level(7), Level(8))
@example((1, Level.LOW), Reading(1, Level.LOW))
@example({"a": 1}, {3: 1})
@example([DAY], [Decimal(1)])
def test_a_row_has_its_own_shape_beside_any_other(first, second):
    """With the shape of a similar row, a receiver would not notice that a value has changed."""
    rows = [first, second, first]
    assert list(itertools.islice(item_shapes(shape_of(rows, ())), 3)) == [shape_of(row, ()) for row in rows]


def test_a_secret_default_does_not_travel():
    login = record("Login", "model", password=(pydantic.SecretStr, pydantic.SecretStr("built-in")))
    assert b"built-in" not in bytes(payload_of(login(password="given")))


def test_the_bytes_of_a_model_do_not_grow_on_the_wire():
    assert len(payload_of(Loose(data=[b"\xff" * 500_000, b"\0" * 500_000]))) < 1_001_000


def test_a_value_that_repeats_a_long_text_is_refused_before_it_fills_the_memory():
    text = "x" * (20 << 20)
    circular = [text]
    circular.append(circular)
    tracemalloc.start()
    try:
        for value, complaint in ((circular, "contains itself"), ([text] * 20, "and the limit is")):
            with pytest.raises(synod.UserError, match=complaint):
                payload_of(value)
        assert tracemalloc.get_traced_memory()[1] < 150 << 20
    finally:
        tracemalloc.stop()


@dataclasses.dataclass
class Grid:
    rows: list[Any]


@dataclasses.dataclass
class Fork:
    left: Any = None
    right: Any = None


class ModelGrid(BaseModel):
    rows: list[list[int]]


def doubled(double, times=100):
    return functools.reduce(lambda value, _: double(value), range(times), 0)


@pytest.mark.parametrize(
    "make",
    [
        lambda: [[0] * 8000] * 8000,
        lambda: [[None] * 3000] * 3000,
        lambda: [[[]] * 8000] * 8000,
        lambda: [[10**4000] * 100] * 1000,
        lambda: [[1 / 3] * 1400] * 1400,
        lambda: [{"k" * 1000: 0}] * 100_000,
        lambda: [Cat("x" * 1000)] * 100_000,
        lambda: Grid([[0] * 8000] * 8000),
        lambda: ModelGrid.model_construct(rows=[[0] * 8000] * 8000),
        lambda: [DAY, [frozenset(range(8000))] * 8000],
        lambda: doubled(lambda half: Fork(half, half)),
        lambda: doubled(lambda half: {"the left half": half, "the right half": half}),
    ],
)
def test_a_value_that_repeats_its_parts_is_refused_before_it_is_copied(make):
    with pytest.raises(synod.UserError, match=r"has at least [\d,]+ bytes, and the limit is"):
        encode_value(make(), "the value")


def test_a_value_that_contains_itself_twice_is_not_called_large():
    fork = Fork()
    fork.left = fork.right = fork
    with pytest.raises(synod.UserError, match="contains itself"):
        payload_of(fork)


def test_the_early_count_refuses_no_value_that_fits():
    class Packed(BaseModel):
        data: Annotated[bytes, pydantic.PlainSerializer(zlib.compress), pydantic.BeforeValidator(zlib.decompress)]

    assert len(payload_of([[7] * 4000] * 4000)) > 32_000_000
    assert len(payload_of(Packed(data=zlib.compress(bytes(40 << 20))))) < 1 << 20


@dataclasses.dataclass
class Link:
    next: Link | None = None
    day: dt.date = DAY


class ModelLink(BaseModel):
    next: ModelLink | None = None


type Step = Annotated[Forward | Backward | None, Field(description="a step")]


@dataclasses.dataclass
class Forward:
    next: Step


@dataclasses.dataclass
class Backward:
    next: Step


@pytest.mark.parametrize(
    ("wrap", "kind"),
    [(Link, Link), (lambda inner: ModelLink(next=inner), ModelLink), (Backward, Step), (lambda inner: [inner], list)],
)
def test_a_value_may_be_nested_200_levels_deep(wrap, kind):
    value = functools.reduce(lambda inner, _: wrap(inner), range(200), None)
    assert received(value, kind) == value
    with pytest.raises(synod.UserError, match=r"nested|recursion limit"):
        payload_of(wrap(value))


# -- any value, sent to any type ------------------------------------------------------------------------

_ZONES = st.sampled_from([None, dt.UTC, dt.timezone(dt.timedelta(hours=2)), ZoneInfo("Europe/Berlin")])
_TIMES = st.datetimes(dt.datetime(1990, 1, 1), dt.datetime(2090, 1, 1), timezones=_ZONES)  # noqa: DTZ001
_LEAVES = {
    int: st.integers() | st.just(2**53 + 1),
    float: st.floats(allow_nan=False, allow_infinity=False),
    str: st.text("xyz猫"),
    bytes: st.binary(max_size=3),
    dt.date: st.dates(),
    dt.datetime: _TIMES.map(lambda time: time if isinstance(time.tzinfo, ZoneInfo) else time.replace(fold=0)),
    dt.timedelta: st.timedeltas(dt.timedelta(-999), dt.timedelta(999)),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False),
    uuid.UUID: st.uuids(),
    Color: st.just(Color.RED),
    Size: st.just(Size.SMALL),
}
_HASHABLE = st.sampled_from([int, str, dt.date, uuid.UUID, Color])


@st.composite
def typed_values(draw, depth=0):
    """Return a type, a strategy for its values, and a type that differs in some places, as another program's might."""
    form = (
        draw(st.sampled_from(["leaf", "list", "set", "dict", "optional", "dataclass", "model"]))
        if depth < 3
        else "leaf"
    )
    if form == "leaf":
        kind = draw(st.sampled_from(list(_LEAVES)))
        return kind, _LEAVES[kind], draw(st.sampled_from([kind, Any, str, *_LEAVES]))
    if form == "set":
        kind = draw(_HASHABLE)
        return set[kind], st.sets(_LEAVES[kind], max_size=3), draw(st.sampled_from([set, list]))[draw(_HASHABLE)]
    kind, values, other = draw(typed_values(depth + 1))
    if form == "list":
        return list[kind], st.lists(values, max_size=3), list[other]
    if form == "optional":
        return kind | None, st.none() | values, draw(st.sampled_from([other | None, other | kind]))
    if form == "dict":
        key = draw(_HASHABLE)
        others = dict[draw(st.sampled_from([key, str])), other]
        return dict[key, kind], st.dictionaries(_LEAVES[key], values, max_size=3), others
    ours = record(f"Record{depth}", form, item=kind)
    theirs = record(f"Record{depth}", draw(st.sampled_from(["dataclass", "model"])), item=other)
    return ours, values.map(lambda item: ours(item=item)), draw(st.sampled_from([theirs, theirs, dict[str, Any]]))


def is_preserved(sent, arrived):
    """An oracle that shares no code with the product. Only plain data may gain a type."""
    if dataclasses.is_dataclass(sent) or isinstance(sent, BaseModel):
        return type(arrived).__name__ == type(sent).__name__ and is_preserved(sent.item, arrived.item)
    if isinstance(sent, dict):
        return isinstance(arrived, dict) and is_preserved(list(sent.items()), list(arrived.items()))
    if isinstance(sent, list | tuple):
        return len(sent) == len(arrived) and all(map(is_preserved, sent, arrived, strict=True))
    if isinstance(sent, set):
        return isinstance(arrived, set) and (sent == arrived or {type(item) for item in sent} <= {int, str})
    if isinstance(sent, dt.datetime):
        zones = [getattr(getattr(time, "tzinfo", None), "key", None) for time in (sent, arrived)]
        return type(arrived) is dt.datetime and sent.isoformat() == arrived.isoformat() and zones[0] == zones[1]
    if type(sent) in (int, float, str, bytes) and type(arrived) not in (int, float, str, bytes):
        return True
    return sent == arrived and (type(sent) is type(arrived) or type(sent) in (int, float))


@given(st.data())
def test_any_value_arrives_at_its_own_type_and_is_preserved_or_refused_by_another(data):
    kind, values, other = data.draw(typed_values())
    value = data.draw(values)
    arrived = received(value, kind)
    assert is_preserved(value, arrived)
    assert is_preserved(arrived, value)
    json.dumps(decode_value(payload_of(value)), default=bytes.hex)  # a caller without a type gets plain data
    try:
        arrived = received(value, other)
    except Mismatch:
        return
    assert is_preserved(value, arrived)
