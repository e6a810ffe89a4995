"""Which narrow guards a write advances, and which of them protect a query. `commit._committer` says why that is enough.

A *prefix* is the first fields of an index, or of a composite ID. A write advances the value guard of each prefix, for the old
state and for the new one. So a record can match `book="emma"` before or after a write only if that write advances the guard of
this value. A query whose equality filters fix no prefix depends on the guard of all narrow writes to its table.
"""

import itertools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import xxhash

from synod.framework.state.commit import GUARDS, VALUE_GUARDS, Search, guard_of
from synod.framework.state.models import EMPTY, decode
from synod.runtime.version import __version__

from ._columns import column_value
from ._table_spec import TableSpec

_VALUES_MAX: Final = 32
"""A query with more combinations of values depends on its whole table."""

type _Prefix = tuple[str, ...]


class IndexedTable(NamedTuple):
    """What the guards of a table depend on."""

    spec: TableSpec
    guard: int
    unique: Collection[_Prefix]
    has_lifetime: bool


class ValueGuards:
    """The `Narrowing` of some tables. A key of any other table advances the guard of its table."""

    def __init__(self, tables: Sequence[IndexedTable]) -> None:
        prefixes = {table.spec: _prefixes_of(table) for table in tables}
        narrow = {table.guard for table in tables if prefixes[table.spec]}  # no other table would gain
        self._by_guard = {
            guard: {table.spec: prefixes[table.spec] for table in tables if table.guard == guard} for guard in narrow
        }
        described = sorted(_described(*one) for specs in self._by_guard.values() for one in specs.items())
        # Without synod's version, a correction to the comparison of values would change the guards silently.
        self.signature = xxhash.xxh3_64_hexdigest(ascii([__version__, *described]).encode())

    def of_write(self, key: str, old: bytes, new: bytes) -> Collection[int]:
        """Return the guards that a write advances."""
        guard = guard_of(key)
        for spec, prefixes in self._by_guard.get(guard, {}).items():
            if spec.pattern.fullmatch(key):
                advanced = {GUARDS + guard}
                for state in (old, new):
                    if state == EMPTY or not prefixes:
                        continue
                    if (values := _stored_values(spec, prefixes, key, decode(state))) is None:
                        return (guard,)
                    for prefix in prefixes:
                        advanced.update(_guards(spec, prefix, values))
                return advanced
        return (guard,)

    def of_query(self, search: Search) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the `table_guards` and the `value_guards` of a query."""
        guard, spec = search.guard, search.selection.spec
        values: dict[str, Collection[object]] = {}
        for name, operator, value in search.selection.conditions:
            if operator in ("eq", "in", "item"):
                values[name] = (value,) if operator == "eq" else value
        for prefix in self._by_guard.get(guard, {}).get(spec, ()):
            if all(name in values for name in prefix) and math.prod(len(values[one]) for one in prefix) <= _VALUES_MAX:
                return (guard, GUARDS + guard), (guard, *_guards(spec, prefix, values))
        return (guard, GUARDS + guard) if guard in self._by_guard else (guard,), ()


def _prefixes_of(table: IndexedTable) -> list[_Prefix]:
    """Return the prefixes of a table. Those that probably match the fewest records come first."""
    spec = table.spec
    indexes = () if table.has_lifetime else (*spec.indexes, spec.ids[:-1])

    def rank(prefix: _Prefix) -> tuple[object, ...]:
        columns = [spec.columns[name] for name in prefix]
        with_many_values = sum(not column.choices and column.spelling != "bool" for column in columns)
        return prefix not in table.unique, -with_many_values, -len(prefix), prefix

    return sorted({index[: end + 1] for index in indexes for end in range(len(index))}, key=rank)


def _described(spec: TableSpec, prefixes: list[_Prefix]) -> str:
    """Return all that decides the guards of a table, apart from synod's own code."""
    columns = [spec.columns[name] for prefix in sorted(prefixes) for name in prefix]
    ways = [(column.kind, column.names, column.spelling, column.segment) for column in columns]
    return repr((spec.shape, sorted(prefixes), ways))


def _stored_values(
    spec: TableSpec, prefixes: list[_Prefix], key: str, state: dict[str, Any]
) -> dict[str, Collection[object]] | None:
    """Return what queries compare in each indexed field. Return None if one is missing: releases may disagree on defaults."""
    form_of, values = spec.forms(key, state), dict[str, Collection[object]]()
    for name in {name for prefix in prefixes for name in prefix}:
        column = spec.columns[name]
        if not column.segment and state.keys().isdisjoint(column.names):
            return None
        value = column_value(column.kind, form_of(name))
        values[name] = value if column.kind == "list" else (value,)
    return values


def _guards(spec: TableSpec, prefix: _Prefix, values: Mapping[str, Collection[object]]) -> Iterable[int]:
    """Yield the guard of each combination of values."""
    for texts in itertools.product(*[map(_text, values[name]) for name in prefix]):
        encoded = "\0".join((spec.shape, *prefix, *texts)).encode("utf-8", "surrogatepass")
        yield VALUE_GUARDS[xxhash.xxh32_intdigest(encoded) % len(VALUE_GUARDS)]


def _text(value: Any) -> str:  # noqa: ANN401 -- text or a number
    """Return one spelling for the values that queries take for equal, such as 1 and 1.0, or 0.0 and -0.0."""
    return value if isinstance(value, str) else repr(value + 0.0)
