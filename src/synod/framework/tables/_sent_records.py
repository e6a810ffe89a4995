"""Compares the records of a sent call when it returns: the copies among its arguments, and those that it has loaded."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping

from synod.framework.conversion import class_fields, is_model

from ._catalog import Catalog
from ._schema import Schema
from ._unsaved import CURRENT_CALL, SentCall, Watch


@contextlib.contextmanager
def watching_sent_call(
    catalog: Catalog, name: str, arguments: Iterable[object], *, is_transaction: bool
) -> Iterator[None]:
    """Warn if the body changes a record that nothing saves. An exception discards changes anyway, so it gets no warning.

    With `is_transaction`, the commit is refused too, because it would save a half.
    """
    schemas = {schema.model: schema for schema in reversed(catalog.schemas)}
    received = [Watch(schemas[type(record)], record) for record in _records_in(arguments, schemas)]
    for watch in received:
        catalog.watches.add(watch)
    if is_transaction and received and (transaction := catalog.transaction()) is not None:
        records = [watch.record for watch in received]
        transaction.give(name, records, loaded=records)
    call, has_returned = SentCall(name), False
    before = CURRENT_CALL.set(call)
    try:
        yield
        has_returned = True
    finally:
        call.is_running = False
        with contextlib.suppress(ValueError):  # the garbage collector closes a coroutine in any context
            CURRENT_CALL.reset(before)
        for watch in received:
            watch.compare()
            if watch.take_change() and has_returned:
                what = (
                    f"was changed by {name}, which was sent a copy of it, so that change was not saved. Send the "
                    "record's ID, and load and change the record in a function with @app.transaction. To build a "
                    "result, change another copy."
                )
                catalog.watches.warn(watch.schema, what, call.loop.time())
            catalog.watches.remove(watch)
        while call.loaded:
            watch = call.loaded.pop()
            assert watch.owner is not None
            watch.compare()
            if has_returned:
                watch.owner.report(watch)
            else:
                watch.take_change()
            watch.call = None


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
