"""Refuses a filter that compares a time without a time zone with times that have one, or the reverse, as Python does.

Columns count a naive time as UTC, so such a filter would be wrong by the offset of the machine's zone. `AwareDatetime` and
`NaiveDatetime` say which kind a field has. For `datetime` and `time`, only the records tell. So until a process has seen a stored
value of a filter's kind, each such query first reads one of the records that its other filters match. A field with both kinds
allows both. A date has no kind, and stands for midnight. Nor has a filter in UTC, which is exact for naive times in UTC, nor have
`datetime.min` and `datetime.max`.
"""

import contextlib
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final

from synod.framework.conversion import alternatives, dump, stored_fields
from synod.framework.state import BadQuery

from ._columns import column_value
from ._view_query import ViewSpec

_DATE: Final = re.compile("[0-9]{4}-?[0-9]{2}-?[0-9]{2}")
_CLOCK: Final = re.compile(r"(?:^|[T ])[0-9]{2}:[0-9]{2}[0-9:.]*([Z+-])?")
_FITS_BOTH: Final = re.compile(r"(Z|[+-]00:?00)$|^0001-01-01T00:00:00(?!\.)|^9999-12-31T23:59:59\.999999")

_DECLARED: Final = {"AwareDatetime": True, "NaiveDatetime": False}

_EARLIEST: Final = {"time": "0001-01-01T00:00:00+23:59", "clock": "00:00:00+23:59"}
"""For each kind of column with times, a bound that excludes only None."""

_SAMPLE: Final = 100
"""Before a refusal, so many of the earliest and of the latest values are searched for one of the filter's kind."""

type ReadForms = Callable[[str, dict[str, object], str, int], Awaitable[list[object]]]
"""Takes a field, filters, an order and a limit. Returns the JSON form of that field in each record of the result."""


async def check_time_zones(spec: ViewSpec, filters: dict[str, object], read: ReadForms) -> None:
    """Raise `BadQuery` for such a filter. An iterator among the filters may be replaced with a list."""
    for argument in filters:
        name, suffix = (argument, "eq") if argument in spec.columns else argument.rpartition("__")[::2]
        if name not in spec.columns or spec.columns[name].kind not in _EARLIEST or suffix == "isnull":
            continue
        filters.update({key: [*given] for key, given in filters.items() if isinstance(given, Iterator)})
        given = filters[argument]
        values = given if suffix == "in" and isinstance(given, Iterable) else [given]
        is_range = suffix in ("lt", "lte", "gt", "gte")
        for is_aware in {_kind_of_filter(spec, name, value, is_range=is_range) for value in values}:
            if is_aware is not None and not await _is_comparable(spec, name, filters, read, is_aware=is_aware):
                raise BadQuery(_refusal(argument, name, is_aware=is_aware))


def _refusal(argument: str, name: str, *, is_aware: bool) -> str:
    if is_aware:
        return (
            f"the value of {argument} has a time zone, but the values of {name} have none. Convert it to the zone in which "
            "they were stored, and remove that zone with replace(tzinfo=None)."
        )
    return (
        f"the value of {argument} has no time zone, but the values of {name} have one. Pass a time with a zone, such as "
        "datetime.now(UTC) or 2027-01-05T12:00Z."
    )


def _is_aware(form: object) -> bool | None:
    """Return whether the JSON form of a time has an offset. Return None for any other value."""
    found = _CLOCK.search(form) if isinstance(form, str) else None
    return None if found is None else found[1] is not None


def _kind_of_filter(spec: ViewSpec, name: str, given: object, *, is_range: bool) -> bool | None:
    """Return `_is_aware` for a filter's value, or None if it is a date or that kind is known to fit.

    A validator may add or remove the zone. Equality uses its result, and a range is right if that is the same moment.
    """
    column = spec.columns[name]
    try:
        if column.spelling == "date" or _DATE.fullmatch(str(dump(given))):
            return None
        form = column.parse(given)
    except ValueError:  # the query has its own error for that
        return None
    if (is_aware := _is_aware(form)) is None or (name, is_aware) in spec.time_kinds or _FITS_BOTH.search(str(form)):
        return None
    with contextlib.suppress(ValueError):
        converted = column.parse(spec.lookup_value(name, given))
        if not is_range or column_value(column.kind, converted) == column_value(column.kind, form):
            return None if _FITS_BOTH.search(str(converted)) else _is_aware(converted)
    return is_aware


async def _is_comparable(
    spec: ViewSpec, name: str, filters: dict[str, object], read: ReadForms, *, is_aware: bool
) -> bool:
    """Return whether a field has values of a kind, or no value with which a filter would be compared."""
    if (name, is_aware) in spec.time_kinds:
        return True
    [field] = (field for field in stored_fields(spec.model) if field.name == name)
    options = [option for option in alternatives(field.annotation) if option is not type(None)]
    kinds = {_DECLARED.get(getattr(option, "__name__", "")) for option in options}
    if None in kinds:
        has_value: dict[str, object] = {f"{name}__gte": _EARLIEST[spec.columns[name].kind]}
        others = {key: given for key, given in filters.items() if name not in (key, key.rpartition("__")[0])}
        if not (forms := await read(name, others | has_value, "", 1)):
            return True
        for order_by in (f"-{name}", name):
            if all(_is_aware(form) is (not is_aware) for form in forms):
                forms = await read(name, has_value, order_by, _SAMPLE)
        kinds = {*map(_is_aware, forms)}
    if kinds == {not is_aware}:
        return False
    spec.time_kinds.add((name, is_aware))
    return True
