"""Generic types of each kind, with a value for each. A test also runs this module with its annotations as text."""

# ruff: noqa: UP046 -- the older syntax is a subject

import datetime as dt
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Generic, NamedTuple, NotRequired, TypedDict, TypeVar

import pydantic

T = TypeVar("T")
U = TypeVar("U")


@dataclass(frozen=True)
class Line:
    price: Decimal


@dataclass
class Page[Item]:
    item: Item
    more: list[Item] | None = None


@dataclass
class OldPair(Generic[T, U]):
    first: T
    second: U


@dataclass
class Swapped(OldPair[U, list[T]], Generic[T, U]):
    third: T


@dataclass
class LinePage(Page[Line]):
    pass


@dataclass
class LastPage(LinePage):
    note: str = ""


@dataclass
class DatedPage[Item](Page[dt.date]):
    own: Item | None = None


@dataclass
class Tree[Item]:
    item: Item
    children: list[Tree[Item]]


@dataclass
class Checked[Item: Line = Line]:
    item: Item

    def __post_init__(self):
        assert self.item.price > 0


@dataclass
class Cells[First, *Rest]:
    cells: tuple[*Rest, First]


class Envelope[Item](TypedDict):
    item: Item
    other: NotRequired[Item]


class DatedEnvelope(Envelope[Line]):
    day: dt.date


class Ranked[Item](NamedTuple):
    rank: int
    item: Item


class Model[Item](pydantic.BaseModel):
    item: Item


@dataclass
class WithModels[Item]:
    models: list[Model[Item]]


@pydantic.dataclasses.dataclass
class Validated[Item]:
    item: Item


type Box[Item] = list[Item]
type Row[*Items] = tuple[int, *Items]
type Nested[Item] = Item | list[Nested[Item]]

LINE, DAY = Line(Decimal("1.50")), dt.date(2030, 3, 30)

CASES = {
    "dataclass": (Page(LINE, [LINE]), Page[Line]),
    "made by its alias": (Page[Line](LINE), Page[Line]),
    "without arguments": (Page(5), Page),
    "nested": (Page(Page(DAY)), Page[Page[dt.date]]),
    "bytes": (Page(b"\xff"), Page[bytes]),
    "argument without a hash": (Page(DAY), Page[Annotated[dt.date, []]]),
    "union": ([Page(LINE), Page(DAY)], list[Page[dt.date] | Page[Line]]),
    "older syntax": (OldPair(LINE, DAY), OldPair[Line, dt.date]),
    "swapped parameters": (Swapped(DAY, [LINE], LINE), Swapped[Line, dt.date]),
    "inherited": (LinePage(LINE), LinePage),
    "inherited twice": (LastPage(LINE), LastPage),
    "inherited and own": (DatedPage(DAY, own=LINE), DatedPage[Line]),
    "recursive": (Tree([LINE], [Tree([LINE], [])]), Tree[list[Line]]),
    "default": (Checked(LINE), Checked),
    "variadic": (Cells((DAY, Decimal(1), LINE)), Cells[Line, dt.date, Decimal]),
    "typed dict": ({"item": LINE, "other": LINE}, Envelope[Line]),
    "inherited typed dict": ({"item": LINE, "day": DAY}, DatedEnvelope),
    "named tuple": (Ranked(1, LINE), Ranked[Line]),
    "named tuple of bytes": (Ranked(1, b"\xff"), Ranked[bytes]),
    "model inside": (WithModels([Model[dt.date](item=DAY)]), WithModels[dt.date]),
    "pydantic's dataclass": (Validated(LINE), Validated[Line]),
    "alias": ([LINE], Box[Line]),
    "variadic alias": ((1, LINE, DAY), Row[Line, dt.date]),
    "recursive alias": ([LINE, [[LINE]]], Nested[Line]),
}
