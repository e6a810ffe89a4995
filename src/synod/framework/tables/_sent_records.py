"""Compares the records of a sent call when it returns: the copies among its arguments, those that it has loaded, and cached ones."""

import contextlib
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping

from synod.framework._work import Work, checked_work
from synod.framework.conversion import class_fields, is_model

from ._cached_records import CachedRecords
from ._catalog import Catalog
from ._schema import Schema
from ._watch import Watch


@contextlib.asynccontextmanager
async def watching_sent_call(catalog: Catalog, name: str, arguments: Iterable[object]) -> AsyncIterator[None]:
    """Raise `UnsavedChange` if the body changes a record that nothing saves. In a transaction, the commit raises it instead."""
    schemas = _schemas_of(catalog)
    received = [Watch(schemas[type(record)], record) for record in _records_in(arguments, schemas)]
    work, cached = Work(name, is_bounded=True), None
    for watch in received:
        catalog.watches.add(watch)
    if (transaction := catalog.transaction()) is None:
        cached = catalog.cached_of[work] = CachedRecords(catalog.watches, work)
        for watch in received:
            watch.join(work)
    elif records := [watch.record for watch in received]:
        transaction.give(name, records, loaded=records)
    try:
        with checked_work(work):
            yield
            if cached is not None and (error := cached.check(lambda _, change: work.has_stored(change))):
                raise error
    finally:
        for watch in received:
            catalog.watches.remove(watch)


def hand_over(catalog: Catalog, arguments: Iterable[object]) -> None:
    """Note that a function which can save records gets these arguments, with their changes so far."""
    for record in _records_in(arguments, _schemas_of(catalog)):
        catalog.watches.accept(record)


def _schemas_of(catalog: Catalog) -> dict[type, Schema]:
    return {schema.model: schema for schema in reversed(catalog.schemas)}


def _records_in(arguments: Iterable[object], schemas: Mapping[type, Schema]) -> Iterator[object]:
    """Find the outermost objects of the tables' models. An object inside a record is a part of that record."""
    waiting, seen = list(arguments), set()
    while waiting:
        value = waiting.pop()
        if isinstance(value, str | int | float) or id(value) in seen:
            continue
        seen.add(id(value))
        if type(value) in schemas:
            yield value
        elif isinstance(value, Mapping):
            waiting.extend(value.values())
        elif isinstance(value, list | tuple | set | frozenset | deque):
            waiting.extend(value)
        elif is_model(type(value)):
            waiting.extend(getattr(value, field.name, None) for field in class_fields(type(value)))
            waiting.extend((getattr(value, "model_extra", None) or {}).values())
