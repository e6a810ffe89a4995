"""Finds a stored record that loads, but whose model then shows another value than is stored.

Queries and unique values see the stored JSON, and a handler sees what the model makes of it. A new validator, a generated default
or a changed type can separate the two, until the record is saved again.

    place              counts as the same value
    -----------------  ------------------------------------------------------------------------------------------
    an ID              the text in the key
    a column           whatever queries equate, such as "5" and 5, or the same items of a list in another order
    a nested value     the same spellings, and a set in another order
    a missing field    the default that queries use. Where they use none, a constant default
    any                what the field's own serializer writes, such as encrypted text, which a save would keep
"""

# ruff: noqa: ANN401 -- JSON

import contextlib
import datetime as dt
import json
from collections.abc import Callable, Collection, Iterator
from decimal import Decimal
from typing import Any, Final

from synod.framework.conversion import (
    DumpedModel,
    Members,
    Text,
    constant_default,
    dump,
    dump_with_serializers,
    load,
    stored_fields,
)
from synod.framework.state.models import decode
from synod.framework.state.queries import respell

from ._schema import Schema

type _Place = tuple[str | int, ...]

_FIELDS_SHOWN: Final = 5


def _instant(text: str) -> dt.datetime:
    time = dt.datetime.fromisoformat(text)
    return time if time.tzinfo else time.replace(tzinfo=dt.UTC)


_SPELLINGS: Final[dict[str, Callable[[str], object]]] = {
    "float": Decimal,
    "datetime": _instant,
    "time": dt.time.fromisoformat,
    "uuid": str,
    "bool": str.lower,
    "duration": Decimal,
}
"""What makes a respelled text comparable."""


def changed_values(table: Schema, key: str, state: bytes) -> str | None:
    """Describe the fields that show another value than queries see. None also for a record that cannot be loaded."""
    try:
        if (completed := table.load_completed(key, state)) and _are_defaults(table, completed[1]):
            return None
        stored = decode(table.with_ids(key, state))
        value = load(stored, table.model)
        if not table.has_id(key, value):
            texts = table.spec.id_texts(key)
            names = [field.name for field in table.ids if field.text(getattr(value, field.name)) != texts[field.name]]
            return (
                f"{', '.join(names)} shows another ID than the key has. Table.migrate cannot change an ID, so use the "
                "previous model to add a copy with the new ID, and to delete the record"
            )
        places = _changed_places(table, stored, value)
        varying = [*_differences(dump(value), dump(load(stored, table.model)), ())] if places else []
    except ValueError:
        return None
    reasons = {
        ".".join(map(str, place)): "at each load" if _overlaps(place, varying) else "than queries see"
        for place in places[:_FIELDS_SHOWN]
    }
    return "; ".join(f"{name} shows another value {reason}" for name, reason in reasons.items()) or None


def changed_fields(table: Schema, fields: Collection[str], key: str, state: bytes) -> str | None:
    """Describe those of some fields that show another value than queries see. None also for a record that cannot be loaded."""
    with contextlib.suppress(ValueError):
        if (completed := table.load_completed(key, state)) and _are_defaults(table, completed[1]):
            return None
        stored = decode(table.with_ids(key, state))
        changed = {place[0] for place in _changed_places(table, stored, load(stored, table.model)) if place}
        if names := sorted(name for name in fields if table.spec.columns[name].names[0] in changed):
            return f"{', '.join(names)} shows another value than is stored, so queries and unique values would miss it"
    return None


def _are_defaults(table: Schema, added: dict[str, Any]) -> bool:
    """Return whether the fields that a record lacks show what queries use for them."""
    columns = table.spec.columns.values()
    return all(any(one.names[0] == name and one.default == item for one in columns) for name, item in added.items())


def _changed_places(table: Schema, stored: dict[str, Any], value: object) -> list[_Place]:
    if not (places := [*_in_record(table, stored, dump(value))]):
        return []
    serialized = dump_with_serializers(value)
    unlike_serialized = [*_differences(stored, serialized, ())]
    salted = [*_differences(serialized, dump_with_serializers(value), ())]
    return [
        place
        for place in places
        if not _overlaps(place, salted) and (_overlaps(place, unlike_serialized) or _is_missing(table, stored, place))
    ]


def _is_missing(table: Schema, stored: dict[str, Any], place: _Place) -> bool:
    return any(one.names[0] == place[0] and stored.keys().isdisjoint(one.names) for one in table.spec.columns.values())


def _overlaps(place: _Place, others: list[_Place]) -> bool:
    return any(place[: len(other)] == other[: len(place)] for other in others)


def _in_record(table: Schema, stored: dict[str, Any], shown: Any) -> Iterator[_Place]:
    if not isinstance(shown, DumpedModel):  # a root model
        yield from _differences(stored, shown, ())
        return
    for column in table.spec.columns.values():
        if column.segment or (key := column.names[0]) not in shown:
            continue
        if column.kind != "list" and (isinstance(shown[key], dict | list) or isinstance(stored.get(key), dict)):
            yield from _in_field(stored, shown, key, ())
            continue
        with contextlib.suppress(ValueError):  # such as an infinite default, which has no JSON form
            if column.of(stored) != column.of(shown):
                yield (key,)


def _in_field(stored: dict[str, Any], shown: DumpedModel, key: str, place: _Place) -> Iterator[_Place]:
    names, place = shown.spellings[key], (*place, key)
    if found := [name for name in names if name in stored]:
        yield from _differences(stored[found[0]], shown[key], place)
        return
    [field] = (field for field in stored_fields(type(shown.source)) if field.name == names[-1])
    if isinstance(shown[key], DumpedModel) and field.factory is type(shown[key].source):
        yield from _differences({}, shown[key], place)
    elif default := constant_default(field):
        yield from _differences(default["default"], shown[key], place)
    elif field.has_factory or not field.has_default:
        yield place


def _differences(stored: Any, shown: Any, place: _Place) -> Iterator[_Place]:
    """Yield the innermost places at which a value's form is more than another spelling of some JSON."""
    if stored == shown:
        return
    if isinstance(shown, DumpedModel) and isinstance(stored, dict):
        for key in shown.spellings:
            yield from _in_field(stored, shown, key, place) if key in shown else ()
    elif isinstance(shown, dict) and isinstance(stored, dict):
        for key in shown:
            if key in stored:
                yield from _differences(stored[key], shown[key], (*place, key))
        if shown.keys() != stored.keys():
            yield place
    elif isinstance(shown, Members) and isinstance(stored, list):
        texts = {json.dumps(item) for item in shown}
        others = [item for item in stored if json.dumps(item) not in texts]
        if len(stored) < len(shown) or not all(any(_is_same(item, one) for one in shown) for item in others):
            yield place
    elif isinstance(shown, list) and isinstance(stored, list) and len(shown) == len(stored):
        for index, (before, after) in enumerate(zip(stored, shown, strict=True)):
            yield from _differences(before, after, (*place, index))
    elif not _is_respelled(stored, shown):
        yield place


def _is_same(stored: object, shown: object) -> bool:
    return next(_differences(stored, shown, ()), None) is None


def _is_respelled(stored: object, shown: object) -> bool:
    if isinstance(stored, dict) and isinstance(shown, Text):
        with contextlib.suppress(ValueError):
            return bool(dump(load(stored, bytes)) == shown)
    if not isinstance(stored, str | int | float) or not isinstance(shown, str | int | float):
        return False
    if isinstance(shown, str) and not isinstance(shown, Text):
        return str(stored) == shown
    for spelling, read in _SPELLINGS.items():
        with contextlib.suppress(ValueError, ArithmeticError):
            if read(str(respell(spelling, stored))) == read(str(respell(spelling, shown))):
                return True
    return False
