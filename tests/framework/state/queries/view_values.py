"""A model with a field of each type that a view can index, and stored values that fit those fields or do not."""

import enum
import random
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pydantic

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)

TWINS = ["茶" * 100 + "a", "茶" * 100 + "b"]
"""An index has only their common start, and a hash."""


class Color(enum.Enum):
    RED = "red"
    BLUE = "Blue"


class Thing(pydantic.BaseModel):
    title: str | None = None
    status: str | None = "it's\0 \\ open"
    nick: str | None = pydantic.Field("anon", alias="ni'ck\\")
    is_new: bool | None = True
    owner: UUID | None = None
    color: Color | None = Color.RED
    number: int | None = 7
    weight: float | None = 0.5
    price: Decimal | None = Decimal("9.990")
    at: datetime | None = NOON
    day: date | None = None
    made: int | None = pydantic.Field(default_factory=lambda: 5)
    tags: list[str] | None = ["new"]
    codes: list[int] | None = None


DEFAULTS = {name: field.default for name, field in Thing.model_fields.items()} | {"made": None, "color": "red"}
LISTS = ("tags", "codes")


def plain(*values):
    return [(value, value) for value in values]


def instants():
    moments = [NOON + timedelta(microseconds=step) for step in (-1, 0, 1, 500_000)]
    moments += [datetime(1969, 12, 31, 23, 59, 59, 999_999, UTC), datetime(2028, 2, 29, tzinfo=UTC)]
    offsets = [timedelta(hours=hours) for hours in (0, -8, 5.5, -0.5, 23.75, -20)] + [timedelta(seconds=-3601)]
    aware = [moment.astimezone(timezone(offset)) for moment in moments for offset in offsets]
    aware += [datetime.min.replace(tzinfo=timezone(timedelta(hours=14))), datetime.max.replace(tzinfo=UTC)]
    naive = [(moment.replace(tzinfo=None).isoformat(), moment) for moment in moments]
    return [(moment.isoformat(), moment) for moment in aware] + naive + [("2030-01-01T12:00:00Z", NOON)]


TEXTS = [
    *("", " ", "a", "a ", "B", "b", "é", "e\u0301", "z", "\uffee", "😀", "*", ".", "null", "true", "[1]", "a\n", "\x7f"),
    *("'; DROP TABLE synod_state; --", "100%", "$1", "?1", '"', "\\", "a\\u0000", "a\\\0", "a\0b", "a\1b", "\\\\u0000"),
    *("茶" * 100, *TWINS, "😀" * 101, random.Random(0).randbytes(2000).hex(), DEFAULTS["status"], "anon"),
]  # fmt: skip

LARGE = (2**63 - 1, 1 - 2**63, 2**63, -(2**63) - 1, 10**400, 10**400 + 1, 10**400 + 2)

FLOATS = (0, -0.0, 0.1, 0.5, -1.5, 9, 10, 1e16, 1e-7, 1e300, -1.7976931348623157e308, 5e-324, 10**30, 0.1 + 0.2, 0.3)

DECIMALS = ("9", "10", "10.00", "9.99", "-1", "1E+2", "0E-8", "-0", "1E-250", "123456789012.345", "123456789012.346")

VALID = {
    **dict.fromkeys(("title", "status", "nick"), plain(*TEXTS)),
    "is_new": plain(False, True),
    "owner": [(str(UUID(int=number)), UUID(int=number)) for number in (0, 10, 9 << 124, 2**128 - 1)],
    "color": plain("red", "Blue"),
    **dict.fromkeys(("number", "made"), plain(0, -1, 5, 7, 9, 10, 2**53, 2**53 + 1, *LARGE)),
    "weight": [(number, float(number)) for number in FLOATS],
    "price": [(text, Decimal(text)) for text in DECIMALS] + [(10, Decimal(10))],
    "at": instants(),
    "day": [(day.isoformat(), day) for day in (date.min, date(1969, 12, 31), date(2028, 2, 29), date.max)],
    "tags": plain(*TEXTS, "new"),
    "codes": plain(0, 1, 11, -1, 2**63 - 1),
}
"""For each field, pairs of a stored value and what it means. For a list, these are its items."""

NESTED = [{"a": "\0"}, ["a\0", 1], [], {}]
NO_NUMBERS = [
    *NESTED,
    "",
    "x",
    "\u0661",
    "NaN",
    "Infinity",
    "1e" + "9" * 30,
    "0x10",
    "\0",
]
NO_TIMES = [
    *NESTED,
    "",
    "now",
    "infinity",
    "2030-02-31",
    "0000-01-01",
    "2030-13-01T00:00",
    "2030-01-01T25:00",
    "2030-01-01\n",
]
UNPARSABLE = {
    **dict.fromkeys(("title", "status", "nick", "is_new", "owner", "color"), NESTED),
    **dict.fromkeys(("number", "made"), (*NO_NUMBERS, 1.5, "1e-999")),
    "weight": (*NO_NUMBERS, "1e999", "1e-999"),
    "price": NO_NUMBERS,
    **dict.fromkeys(("at", "day"), NO_TIMES),
    **dict.fromkeys(LISTS, (5, "a", '["a"]', {"a": "a"}, [["a"], {"a": 1}, None])),
}
