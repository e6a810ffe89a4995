"""The columns of views and tables: what queries compare in place of the stored JSON of a field.

A column depends only on the stored JSON and the field's default, because PostgreSQL cannot run a validator. It is never
NULL, so one comparison of rows continues a page. `column_value` and the functions in `postgres_views._view_postgres_sql` must agree.

An index entry has a limited size. So a *long* value of the `TEXT_KINDS` has only its first `TEXT_MAX` characters, its *head*, and
then a hash. That decides equality. It also decides the order, except within a *bucket*, which is all long values with one head.
There, queries compare the `exact_value`, which no index has.
"""

import contextlib
import datetime as dt
import enum
import hashlib
import json
import math
import re
import struct
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any, Final, Literal, NamedTuple, get_args, get_origin
from uuid import UUID

from synod.framework.conversion import ClassField, alternatives, dump
from synod.framework.state.models import to_text

from ._sort_keys import SORT_KEYS, key_of_int
from ._spellings import Base64, respell, respell_text

TEXT_MAX: Final = 100
NUMBER: Final = "-?[0-9]+(?:[.][0-9]+)?(?:[eE][+-]?[0-9]{1,3})?"
NUMBER_CHARS_MAX: Final = 10_000
"""What a column of the kind "number" reads, within the limits of PostgreSQL's `numeric`."""

NOT_A_NUMBER: Final = "NaN"
"""What a column of the kind "addend" has in place of any other value. See `_sums`."""

TEXT_KINDS: Final = ("text", *SORT_KEYS)

PREVIOUS_KINDS: Final = {"integer": "int", "decimal": "float", "clock": "text"}
"""The kinds that the indexes of 0.11.0 have instead: 64 bits, the nearest float, and the text of a time."""

OFFSET: Final = "[+-](?!00:00$)"
"""Finds the offset of a time of day, unless it is that of UTC."""

NONE: Final[dict[str, Any]] = {
    **dict.fromkeys(TEXT_KINDS, ""),
    "int": -(2**63),
    "time": -(2**63),
    "float": -math.inf,
    "any": "",
    "number": "",
}
"""For each kind of column, the value that stands for None. It is lower than all others."""
HIGHEST: Final[dict[str, Any]] = {
    **dict.fromkeys(TEXT_KINDS, "/"),
    "int": 2**63 - 1,
    "time": 2**63 - 1,
    "float": math.inf,
}
"""For each kind of column that can be sorted, a value that no other exceeds. Each text but that of None starts with a dot."""
NESTED: Final = "*"
"""The value of every list and dict in a column of the kind "any", which keeps the types of JSON apart."""
SYNTAX: Final = {
    "int": re.compile(r"-?[0-9]{1,19}(\.0)?"),
    "float": re.compile(r"(-?[0-9]+(\.[0-9]+)?)([eE][+-]?[0-9]+)?"),
    "time": re.compile(
        r"[0-9]{4}-[0-9]{2}-[0-9]{2}([T ]([01][0-9]|2[0-3]):[0-5][0-9](:[0-5][0-9](\.[0-9]{1,6})?)?"
        r"(Z|[+-]([01][0-9]|2[0-3])(:[0-5][0-9]){1,2})?)?"
    ),
}
_KINDS: Final[dict[type, str]] = {
    **dict.fromkeys((bool, str, UUID), "text"),  # bool comes before int, its base class
    int: "integer",
    float: "float",
    Decimal: "decimal",
    **dict.fromkeys((dt.datetime, dt.date), "time"),
}
_PYDANTIC_TYPES: Final[dict[str, type]] = {
    "EmailStr": str,
    **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), dt.datetime),
    **dict.fromkeys(("PastDate", "FutureDate"), dt.date),
}
_CONSTANT_FACTORIES: Final = (str, int, float, bool, Decimal)  # a missing list counts as empty anyway
BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}
_EPOCH: Final = dt.datetime.fromtimestamp(0, dt.UTC)


def column_value(kind: str, stored: object) -> Any:  # noqa: ANN401 -- its type depends on the kind
    """Return what is compared in place of a JSON value. A value that does not fit its kind counts as None."""
    if kind == "list":
        return {column_value("text", item) for item in stored} if isinstance(stored, list) else set()
    if stored is None:
        return NONE.get(kind)
    if isinstance(stored, list | dict):
        return {"any": NESTED, "addend": NOT_A_NUMBER}.get(kind, NONE.get(kind))
    if kind in TEXT_KINDS:
        return shortened(exact_value(kind, stored))
    text = _text_of(stored)
    if kind == "whole":
        return text.replace("\0", "\1")
    if kind == "any" and isinstance(stored, Base64):
        return column_value("text", f"b{stored}")
    if kind == "number":  # it refines the column of the kind "float", so both count the same values as None
        return NONE[kind] if column_value("float", text) == NONE["float"] else _all_digits(text)
    if kind == "addend":
        return text if len(text) <= NUMBER_CHARS_MAX and re.fullmatch(NUMBER, text) else NOT_A_NUMBER
    if kind == "any":
        return column_value("text", f"'{text}" if isinstance(stored, str) else _canonical(text))
    if parts := SYNTAX[kind].fullmatch(text):
        if kind == "float":  # as in PostgreSQL, a number that overflows or rounds to zero does not fit
            return real if math.isfinite(real := float(text)) and (real or not parts[1].strip("-0.")) else NONE[kind]
        if kind == "int":
            return number if abs(number := int(text.removesuffix(".0"))) < 2**63 else NONE[kind]
        with contextlib.suppress(ValueError):
            time = dt.datetime.fromisoformat(text)
            return ((time if time.tzinfo else time.replace(tzinfo=dt.UTC)) - _EPOCH) // dt.timedelta.resolution
    return NONE[kind]


def exact_value(kind: str, stored: object) -> Any:  # noqa: ANN401 -- its type depends on the kind
    """Like `column_value`, but a long value stays whole."""
    if kind not in TEXT_KINDS or stored is None or isinstance(stored, list | dict):
        return column_value(kind, stored)
    if kind == "text":
        return "." + _text_of(stored).replace("\0", "\1")
    key = key_of_int(stored) if kind == "integer" and type(stored) is int else SORT_KEYS[kind](_text_of(stored))
    return NONE[kind] if key is None else f".{key}"


def _text_of(stored: object) -> str:
    return stored if isinstance(stored, str) else str(stored) if type(stored) is int else to_text(stored)  # for speed


def is_long(value: object) -> bool:
    """Return whether a value of a column, or an exact value, belongs to a bucket."""
    return isinstance(value, str) and len(value) > TEXT_MAX + 1


def shortened(exact: Any) -> Any:  # noqa: ANN401 -- its type depends on the kind
    """Return what a column has for an exact value."""
    return exact[: TEXT_MAX + 1] + hashlib.sha256(exact[1:].encode()).hexdigest() if is_long(exact) else exact


def bucket_edge(value: Any, *, is_upper: bool) -> Any:  # noqa: ANN401 -- its type depends on the kind
    """Return a bound for columns just below or above the bucket of a long value. Any other value is its own bound."""
    return value[: TEXT_MAX + 1] + "g" * is_upper if is_long(value) else value  # a hash is hexadecimal


def _all_digits(text: str) -> str:
    """Return the one spelling of a number that has no exponent and no trailing zeros."""
    if len(text) > NUMBER_CHARS_MAX or not re.fullmatch(NUMBER, text):
        return ""
    digits = f"{Decimal(text) or Decimal():f}"
    return digits.rstrip("0").rstrip(".") if "." in digits else digits


def _canonical(text: str) -> str:
    """Return one spelling for a number or a boolean of JSON. PostgreSQL and Python print floats differently."""
    if re.fullmatch(r"true|false|-?[0-9]+(\.0)?", text):
        return text.removesuffix(".0")
    return "x" + struct.pack(">d", column_value("float", text)).hex()


class Column(NamedTuple):
    """A field that queries may use.

    Attributes:
        kind: "list", a key of `NONE`, "whole" for a text of any length, or "addend". The last two are NULL in place of None.
        names: the names under which the field may be stored, the preferred name first.
        default: the JSON that stands for a missing field.
        parse: brings a query's value, which may be text from a URL, into the spelling that is stored.
        allows_none: whether the model's field can be None.
        choices: the JSON of all valid values of an enum or a `Literal`. Other types have none.
        segment: for an ID field of a table, its place in `key.split("/")`.
        is_path: whether that ID includes all later segments.
        spelling: its type in `_spellings`, or that of its items, if a value can be stored in several ways.
        is_rounded: whether it is the `previous` column of a Decimal. Equality then also compares a second column,
            of the kind "number", which no index has.
    """

    kind: str
    names: tuple[str, ...]
    default: object
    parse: Callable[[Any], object] = dump
    allows_none: bool = True
    choices: tuple[object, ...] = ()
    segment: int = 0
    is_path: bool = False
    spelling: str = ""
    is_rounded: bool = False

    def previous(self) -> Column:
        """Return the column that the indexes of 0.11.0 have for its field."""
        return self._replace(kind=PREVIOUS_KINDS.get(self.kind, self.kind), is_rounded=self.kind == "decimal")

    def is_misjudged(self, form: object) -> bool:
        """Return whether its `previous` column would misplace a JSON form. `misjudged_values_of` in PostgreSQL must agree."""
        if self.kind == "clock":
            return isinstance(form, str) and re.search(OFFSET, form) is not None
        if self.kind not in PREVIOUS_KINDS or (exact := exact_value(self.kind, form)) == NONE[self.kind]:
            return False
        kind = PREVIOUS_KINDS[self.kind]
        return bool((value := column_value(kind, form)) == NONE[kind] or exact_value(self.kind, value) != exact)

    def of(self, state: dict[str, Any]) -> Any:  # noqa: ANN401 -- its type depends on the kind
        """Return its value in a state."""
        return column_value(self.kind, self.form(state))

    def form(self, state: dict[str, Any]) -> object:
        """Return its JSON in a state."""
        stored = self.default
        for name in self.names:
            if name in state:
                stored = state[name]
                break
        if self.spelling and isinstance(stored, list):
            return [respell(self.spelling, item) for item in stored]
        return respell(self.spelling, stored) if self.spelling else stored


def bases_of(annotation: object) -> set[type | None]:
    """Return the keys of `_KINDS` that an annotation allows, and None if it allows another type."""
    bases: set[type | None] = set()
    for option in alternatives(annotation):
        if get_origin(option) is Literal or isinstance(option, enum.EnumType):
            bases.update(*(bases_of(type(dump(value))) for value in get_args(option) or list[object](option)))
        elif not isinstance(option, type):
            bases.add(None)
        elif option is not type(None):
            base = next((base for base in _KINDS if issubclass(option, base)), None)
            bases.add(base or _PYDANTIC_TYPES.get(option.__name__))
    return bases


def _choices(options: Sequence[object]) -> tuple[object, ...]:
    """Return the JSON of each value of these types except None, or nothing if one of the types has no list of values."""
    values: list[object] = []
    for option in (one for union in options for one in alternatives(union) if one is not type(None)):
        if get_origin(option) is Literal:
            values += get_args(option)
        elif isinstance(option, type) and issubclass(option, enum.Enum) and not issubclass(option, enum.Flag):
            values += list(option)  # not for flags, which can be combined
        else:
            return ()
    return tuple(form for form in map(dump, values) if form is not None)


def _allows_none(field: ClassField) -> bool:
    return (field.has_default and not field.has_factory and field.default() is None) or any(
        option is type(None) or (get_origin(option) is Literal and None in get_args(option))
        for option in alternatives(field.annotation)
    )


def plain_column(field: ClassField, kind: str) -> Column:
    """Return a column of a given kind for a field."""
    is_constant = not field.has_factory or field.factory in _CONSTANT_FACTORIES
    try:
        default = json.loads(to_text(dump(field.default()))) if is_constant else None
    except ValueError:  # such as infinity, which no state can hold either
        default = None
    return Column(kind, tuple(dict.fromkeys((*field.keys, field.name))), default, allows_none=_allows_none(field))


def column_of(field: ClassField) -> Column | None:
    """Return the column of a field, if a view supports its type."""
    options = [option for option in alternatives(field.annotation) if option is not type(None)]
    is_list = all(get_origin(option) in (list, set, frozenset, tuple, Sequence) for option in options)
    if is_list:
        options = [item for option in options for item in get_args(option) if item is not ...]
    bases = set[type | None]().union(*map(bases_of, options))
    kinds = {base and _KINDS[base] for base in bases}
    if is_list:
        kinds = {"list"} if kinds and kinds <= {"text", "integer"} else set()
    elif len(kinds) > 1 and kinds <= {"integer", "float", "decimal"}:
        kinds = {"decimal"}
    if len(kinds) != 1 or not isinstance(kind := kinds.pop(), str):
        return None
    column = plain_column(field, kind)._replace(choices=_choices(options))
    if bases == {bool}:
        return column._replace(parse=lambda given: BOOLEANS[str(dump(given)).lower()], spelling="bool")
    if bases == {UUID}:
        return column._replace(
            parse=lambda given: str(given if type(given) is UUID else UUID(str(given))), spelling="uuid"
        )
    if kind == "time":
        spelling = "datetime" if dt.datetime in bases else "date"
        return column._replace(parse=lambda given: respell_text("datetime", dump(given)), spelling=spelling)
    if kind in ("float", "decimal"):
        return column._replace(spelling="float")
    return column._replace(spelling="int" if bases == {int} else "")
