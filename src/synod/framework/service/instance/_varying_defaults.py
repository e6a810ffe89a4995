"""Finds the defaults that differ between starts, such as `datetime.now()`, `uuid4()` or an environment variable.

A default is part of an index's definition, so each value costs new indexes in PostgreSQL. One process cannot tell such a
default from a constant. The published schemas therefore record the values that each field has had with the same source files.

    a start has                  lists, table queries and the published schema use
    ---------------------------  ---------------------------------------------------------------------
    the first value              that value
    a second value               that value, with a warning, because a setting may have been changed
    any further value            the second value, with a warning

A release that edits a default has other source files, so its value is a first one.
"""

import contextlib
import hashlib
import inspect
import json
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from synod.base import BadVersion, NodeExists, SynodError
from synod.client import Cell
from synod.framework.conversion import ClassField, class_fields
from synod.framework.http.serving import supervisor
from synod.framework.state.location import read_schemas, write_schemas
from synod.framework.state.queries import ViewSpec, plain_column

_log = logging.getLogger("synod.state")

_VALUES_MAX: Final = 2

_TEXT_MAX: Final = 500
_EARLIER_FIELDS: Final = 200
"""These bound the znode. Fields of other releases are kept for instances that still run, and for a rollback."""


async def settle_defaults(cell: Cell, service: str, specs: Sequence[ViewSpec]) -> None:
    """Give tables and views the defaults from the table above. Call this before their engine is made."""
    fields = [(spec, *found) for spec in specs for found in _defaults_of(spec)]
    try:
        recorded = await _record(cell, service, {name: text for _, _, name, text in fields}) if fields else {}
    except SynodError as error:
        _log.warning("%s starts without comparing its defaults with those of earlier starts: %s", service, error)
        return
    for spec, field, name, text in fields:
        values = recorded[name]
        spec.use_default(field, json.loads(text if text in values else values[-1]), varies=len(values) > 1)
        if len(values) > 1:
            used = "this start's value" if text in values else "the value of an earlier start, unlike the model"
            warning = (
                f"the default of {spec.model.__name__}.{field.name} differs between starts of the same code. For records "
                f"of {spec.template} that lack the field, queries use {used}. Use a default_factory for a time or an ID, "
                "or write a constant in the model's file."
            )
            _log.warning("%s", warning)
            supervisor.tell("warning", text=warning)


def _defaults_of(spec: ViewSpec) -> Iterator[tuple[ClassField, str, str]]:
    """Yield each field whose default could have many values, with the name of its entry and the default as JSON."""
    source = hashlib.blake2b(ascii((spec.shape, spec.model.__qualname__)).encode(), digest_size=8)
    for base in spec.model.__mro__:
        if class_fields(base):
            with contextlib.suppress(OSError, TypeError):  # such as a class from an interactive session
                source.update(Path(inspect.getfile(base)).read_bytes())
    for field in class_fields(spec.model):
        default = None if field.has_factory else plain_column(field, "any").default
        if not isinstance(default, bool | dict | None) and len(text := json.dumps(default)) <= _TEXT_MAX:
            yield field, f"{source.hexdigest()}.{field.name}", text


async def _record(cell: Cell, service: str, own: dict[str, str]) -> dict[str, tuple[str, ...]]:
    """Add this start's values, and return all values of its fields. Instances that start together see each other's."""
    while True:
        old, version = await read_schemas(cell, service)
        known = dict(old.defaults)
        values = {name: tuple(dict.fromkeys((*known.get(name, ()), text)))[:_VALUES_MAX] for name, text in own.items()}
        with contextlib.suppress(BadVersion, NodeExists):
            if not values.items() <= known.items():
                others = [entry for entry in old.defaults if entry[0] not in own][: len(own) + _EARLIER_FIELDS]
                await write_schemas(cell, service, old._replace(defaults=(*values.items(), *others)), version)
            return values
