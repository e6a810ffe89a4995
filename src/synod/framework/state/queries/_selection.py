"""A validated query of a table, and its meaning in Python. `_selection_sql` must give it the same meaning."""

import copy
import functools
import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from synod.base import UserError
from synod.framework.conversion import dump
from synod.framework.state import BadQuery
from synod.framework.state.bulk import as_text
from synod.framework.state.models import decode

from ._columns import (
    BOOLEANS,
    NESTED,
    NONE,
    TEXT_KINDS,
    TEXT_MAX,
    Column,
    bucket_edge,
    column_value,
    exact_value,
    is_long,
    shortened,
)
from ._cursors import cursor_of, cursor_value, position_of
from ._table_spec import TableSpec
from ._view_query import compared, range_conditions

NEEDLE_MAX: Final = 1000
"""Keeps the pattern of a search within the limits of both databases."""

_CASED_END: Final = 0x20000
"""No later code point has a case."""

_SHORT_DIGITS_MAX: Final = TEXT_MAX - 25
"""A number with fewer digits is not long, whatever its sign and exponent."""

_AS_ZEROS: Final = bytes.maketrans(b"123456789._", b"0" * 11)

_INVERTED: Final = bytes(range(255, -1, -1))

type _Forms = Callable[[str], object]


class Condition(NamedTuple):
    """One comparison of a column of `TableSpec.stored`, or of the exact value of a field, which has its name plus "~".

    Attributes:
        operator: a filter's suffix other than "isnull", or "item" for a list that has one of some items.
        value: a column's value, a set of them for "in" and "item", or the text to search for.
    """

    column: str
    operator: str
    value: Any


class Selection:
    """The filters, the order and the start of a query. It never changes, so any thread may use it.

    Args:
        from_caller: whether the filters are the application's, whose values mean what they would mean in their fields.
            Otherwise they are stored forms, which are compared as they are.

    Attributes:
        conditions: what the filters mean.
        sorted_by: the fields of `order_by`.
        order: each column that decides the order, and whether it descends. The last one is the key, under "".
        after: the values of these columns behind which the results start, if any.

    Raises:
        UserError: a filter has an unknown field, or an operator that does not fit its field.
        BadQuery: a value, the order or the cursor is invalid.
    """

    def __init__(
        self,
        spec: TableSpec,
        filters: Mapping[str, object],
        order_by: str | Sequence[str] = "",
        after: str | None = None,
        *,
        from_caller: bool = False,
    ) -> None:
        self.spec = spec = spec.queried(filters, order_by)
        self.conditions = [
            condition
            for argument, given in filters.items()
            for condition in _conditions(spec, argument, given, from_caller=from_caller)
        ]
        self.conditions += [  # None matches no range. This bound comes last, so that SQLite prefers any other
            Condition(name, "gt", NONE[spec.kind(name)])
            for name, suffix, _ in self.conditions
            if suffix in ("lt", "lte") and name in spec.columns
        ]
        self._tests = [(*_compared_value(spec, one.column), _test(one)) for one in self.conditions]
        self.order = _order(spec, order_by)
        self.sorted_by = tuple(filter(None, self.order))
        self._label = ",".join("-" * is_descending + name for name, is_descending in self.order.items())
        ties_descend = [False, *self.order.values()][-1]  # so that one scan of an index gives the whole order
        for name in (*spec.ids, ""):
            self.order.setdefault(name, ties_descend)
        self._kinds = {name: spec.kind(name) for name in self.order if name}
        # The IDs have decided the order before the key does, so its column needs no exact value.
        self._after = [] if after in (None, "") else position_of(after, self._label, [*self._kinds.values(), "any"])
        self.after = [*map(shortened, self._after[:-1]), *self._after[-1:]]
        self._start = self._sort_key(self._after) if self._after else None
        fixed = {one.column for one in self.conditions if one.operator == "eq"}
        self._may_be_long = [name for name in self._kinds if name not in fixed and _may_be_long(spec.columns[name])]

    def matches(self, key: str, form_of: _Forms) -> bool:
        """Return whether a record passes the filters, and comes behind the cursor."""
        for name, kind, value_of, test in self._tests:
            if not test(value_of(kind, form_of(name))):
                return False
        return self._start is None or self.position(key, form_of) > self._start

    def is_behind_cursor(self, position: tuple[Any, ...]) -> bool:
        """Return whether a `position` comes behind the cursor, if there is one."""
        return self._start is None or position > self._start

    def position(self, key: str, form_of: _Forms) -> tuple[Any, ...]:
        """Return a sort key that gives the exact order."""
        return self._sort_key(self._values(key, form_of))

    def cursor(self, key: str, form_of: _Forms) -> str:
        """Return the `after` that continues behind a record."""
        values = [cursor_value(kind, form_of(name)) for name, kind in self._kinds.items()]
        return cursor_of(self._label, [*values, column_value("text", as_text(key))])

    def has_buckets(self, rows: Sequence[tuple[str, bytes]]) -> bool:
        """Return whether the engines may have misplaced any of some keys and their states."""
        if not rows:
            return False
        for name in self._may_be_long:
            if _may_have_long_value(self.spec.columns[name], rows):
                return any(self.bucket(key, state) for key, state in rows)
        return False

    def bucket(self, key: str, state: bytes) -> tuple[Any, ...]:
        """Return what a stored record shares with those among which the engines may misplace it. Most records have nothing."""
        return self._bucket(self._values(key, self.spec.forms(key, decode(state))))

    @property
    def starts_in_bucket(self) -> bool:
        """Whether `after` has a long value, so that the engines cannot find the start by their columns."""
        return bool(self._after and self._bucket(self._after))

    def from_start_of_bucket(self) -> Selection:
        """Return a selection for the engines that also has the records before the cursor in its bucket."""
        widened = copy.copy(self)
        if self.starts_in_bucket:
            place = len(self._bucket(self._after)) - 1
            widened.after = [*self.after]
            widened.after[place] = bucket_edge(self.after[place], is_upper=[*self.order.values()][place])
        return widened

    def by_exact_values(self) -> Selection:
        """Return a selection for the engines that sorts long values rightly, which no index can."""
        exact = copy.copy(self)
        exact.order = {name + "~" * (name in self._may_be_long): down for name, down in self.order.items()}
        exact.after = [
            whole if name in self._may_be_long else short
            for name, whole, short in zip(self.order, self._after, self.after, strict=False)
        ]
        return exact

    def _bucket(self, values: list[Any]) -> tuple[Any, ...]:
        for place, name in enumerate(self._kinds):
            if name in self._may_be_long and is_long(values[place]):
                return (*values[:place], bucket_edge(values[place], is_upper=False))
        return ()

    def _values(self, key: str, form_of: _Forms) -> list[Any]:
        values = [exact_value(kind, form_of(name)) for name, kind in self._kinds.items()]
        return [*values, column_value("text", as_text(key))]

    def _sort_key(self, values: list[Any]) -> tuple[Any, ...]:
        pairs = zip(values, self.order.values(), strict=True)
        return tuple([_negated(value) if is_descending else value for value, is_descending in pairs])


def _compared_value(spec: TableSpec, column: str) -> tuple[str, str, Callable[[str, object], Any]]:
    """Return the field of a condition, with the kind and the function that give the value to compare."""
    if column.endswith("~"):
        return column[:-1], spec.kind(column[:-1]), exact_value
    return column.removesuffix("."), spec.stored[column].kind, column_value


def _may_be_long(column: Column) -> bool:
    return column.kind in TEXT_KINDS and column.spelling not in ("bool", "uuid", "time")


def _may_have_long_value(column: Column, rows: Sequence[tuple[str, bytes]]) -> bool:
    """Rule out most results at a fraction of the cost of `Selection.bucket`."""
    keys, states = zip(*rows, strict=True)
    if column.segment:  # a surrogate takes nine characters
        return max(map(len, keys)) > _SHORT_DIGITS_MAX or not "".join(keys).isascii()
    if len(str(column.default)) > _SHORT_DIGITS_MAX:
        return True
    if column.kind == "text":
        suspects = filter(_unless_short_text(column.names).search, states)
        return any(is_long(column.of(decode(state))) for state in suspects)
    return b"0" * _SHORT_DIGITS_MAX in b"".join(states).translate(_AS_ZEROS)


@functools.cache
def _unless_short_text(names: tuple[str, ...]) -> re.Pattern[bytes]:
    """Return a pattern for the states in which a member with one of these names may be a long text."""
    if not all(name.isascii() and name.isidentifier() for name in names):  # JSON has several spellings for it
        return re.compile(b"")
    return re.compile(rf'"(?:{"|".join(names)})"(?!:null|:"[^"\\]{{0,{TEXT_MAX}}}")'.encode())


def _negated(value: str | float) -> bytes | float:
    """Reverse the order. A column's text has no NUL, so the last byte puts a prefix behind all longer texts."""
    return value.encode().translate(_INVERTED) + b"\xff" if isinstance(value, str) else -value


def _order(spec: TableSpec, order_by: object) -> dict[str, bool]:
    terms = [] if order_by in ("", None) else [order_by] if isinstance(order_by, str) else order_by
    if not isinstance(terms, list | tuple) or not all(isinstance(term, str) for term in terms):
        raise BadQuery('order_by must be a field such as "price" or "-price", or a list of such fields')
    order: dict[str, bool] = {}
    for term in terms:
        if (name := term.removeprefix("-")) and "lt" not in spec.operators.get(name, ()):
            raise BadQuery(  # the response must not list the fields, some of which may be private
                f"cannot order by {name!r:.60}. It must be a field with text, a number, a boolean, a UUID, an enum, a "
                "date, a time or a duration."
            )
        order.setdefault(name, term.startswith("-"))
    if "" in order:  # as in a view, "-" alone reverses the default order
        order = {name: order.get(name, order[""]) for name in (*filter(None, order), *spec.ids, "")}
    return order


def _conditions(spec: TableSpec, argument: str, given: object, *, from_caller: bool) -> list[Condition]:
    name, suffix = (argument, "eq") if argument in spec.columns or "__" not in argument else argument.rsplit("__", 1)
    model = spec.model.__name__
    if name not in spec.columns:
        advice = ". Only find() has offset=, and only page() has after=." if argument in ("offset", "after") else ""
        raise UserError(f"unknown filter {argument!r:.60}: the fields of {model} are {', '.join(spec.columns)}{advice}")
    column, operators = spec.columns[name], spec.operators[name]
    if given is None and (suffix == "ne" or (suffix == "eq" and column.allows_none)):
        suffix, given = "isnull", suffix == "eq"
    if suffix not in operators:
        filters = ", ".join(f"{name}__{one}".removesuffix("__eq") for one in operators)
        raise UserError(
            f"{argument!r:.60} is not a filter for the type of {model}.{name}, which has: {filters}. For another "
            "comparison, store the value in a field of its own, as text or a number."
        )

    if suffix == "isnull":
        if (is_null := BOOLEANS.get(str(given).lower())) is None:
            raise BadQuery(f"the value of {argument} must be true or false")
        name += "." * (column.kind == "list")
        return [Condition(name, "eq" if is_null else "ne", NONE[spec.stored[name].kind])]
    if suffix in ("contains", "icontains") and column.kind != "list":
        if (
            not isinstance(given, str)
            or len(needle := dump(given)) > NEEDLE_MAX
            or re.search("[\ud800-\udfff]", needle)
        ):
            raise BadQuery(f"the value of {argument} must be text of at most {NEEDLE_MAX} characters")
        return [Condition(f"{name}.", suffix, column_value("whole", needle))]
    if suffix in ("lt", "lte", "gt", "gte"):
        return [Condition(*one) for one in range_conditions(column, name, suffix, argument, given)]
    if suffix != "in":
        given = [given]
    elif isinstance(given, str | bytes | bytearray | Mapping) or not isinstance(given, Iterable):
        raise BadQuery(f"the value of {argument} must be a list of values")
    if from_caller:
        given = [value for one in given for value in spec.equal_values(name, argument, one)]
    return _equality(spec, name, argument, list(given), is_negated=suffix == "ne")


def _equality(spec: TableSpec, name: str, argument: str, given: list[object], *, is_negated: bool) -> list[Condition]:
    """Return the conditions for a field that equals one of some values, or none of them."""
    column = spec.columns[name]
    values = {name: frozenset(compared(column, argument, one, is_range=False) for one in given)}
    if NESTED in values[name]:
        raise BadQuery(f"the value of {argument} cannot be a list, a dict or a model")
    if column.kind == "list":
        return [Condition(name, "item", values[name])]
    if column.is_rounded:  # an index finds the candidates, and all digits decide
        name += "."
        values[name] = frozenset(column_value("number", column.parse(one)) for one in given)
    if is_negated:
        return [Condition(name, "ne", value) for value in values[name]]
    return [
        Condition(one, "eq", *some) if len(some) == 1 else Condition(one, "in", some) for one, some in values.items()
    ]


def _test(condition: Condition) -> Callable[[Any], object]:
    """Return a function of a column's value, whose result is true if the condition holds."""
    _, name, value = condition
    if name == "icontains":
        search = re.compile(regex_of(value)).search
        return lambda text: text is not None and search(text)
    if name == "item":
        return lambda items: not value.isdisjoint(items)
    if name == "contains":
        return lambda whole: whole is not None and value in whole
    mirrored = {"in": "contains", "lt": "gt", "lte": "ge", "gt": "lt", "gte": "le"}.get(name, name)
    return functools.partial(getattr(operator, mirrored), value)


@functools.cache
def _cases() -> dict[str, str]:
    """Return all cases of each letter that has several. The databases' own rules depend on their locale."""
    groups = {"": "\ufffd\ufffe\uffff"}  # SQLite's GLOB cannot tell these apart
    for letter in map(chr, range(_CASED_END)):
        if (upper := letter.upper()) != letter or letter.lower() != letter:
            folded = (upper if len(upper) == 1 else letter).lower()[0]
            groups[folded] = groups.get(folded, "") + letter
    return {letter: group for group in groups.values() for letter in group}


def regex_of(needle: str) -> str:
    """Return a regular expression, for Python and PostgreSQL, that finds a text in any case."""
    return "".join("[" + "".join(f"\\U{ord(one):08x}" for one in _cases().get(char, char)) + "]" for char in needle)


def glob_of(needle: str) -> str:
    """Return the same for SQLite's GLOB."""
    parts = (f"[{_cases().get(char, char)}]" if char in _cases() or char in "*?[" else char for char in needle)
    return f"*{''.join(parts)}*"
