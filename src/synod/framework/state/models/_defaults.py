"""The fields that a model has and its stored state lacks.

    such a field                                            in a successful write
    ------------------------------------------------------  ------------------------------------------
    was assigned, even to its default                       is saved, which may create the key
    has a generated value, and the key exists               is saved
    has a generated value, and the key does not exist       is not saved, with a warning
    has its constant default, or is an empty container      is saved only with another change

If the stored object has an undeclared field of the same type instead, the field may have been renamed.
"""

import functools
import logging
from collections.abc import Iterator
from typing import Any

from synod.framework.conversion import ClassField, DumpedModel, class_fields

from ._assignments import Assignments
from ._unknown_fields import origins

_log = logging.getLogger("synod.state")


class Defaults:
    """The defaults of a loaded model that a write must save.

    Args:
        model: the model.
        form: its JSON form, or None if no default is to be saved.
        stored: what the model was loaded from.

    Attributes:
        generated: the fields that may have another value at the next load.
        assignments: to the fields that are not stored.
    """

    def __init__(self, model: object, form: object = None, stored: object = None) -> None:
        self.generated: set[str] = set()
        self.assignments = Assignments(model)
        for record, raw in origins(form, stored):
            for key in missing_fields(record, raw):
                self.generated.update(_generated(record, key))
                self.assignments.watch(record.source, record.spellings[key][-1:])
                for inner, _ in origins(record[key], record[key]):
                    self.assignments.watch(inner.source, [names[-1] for names in inner.spellings.values()])


def possible_renames(form: object, stored: object) -> Iterator[tuple[DumpedModel, dict[str, Any], list[str]]]:
    """Yield each object that has both stored members which it does not read, and fields that show their defaults."""
    for record, raw in origins(form, stored):
        if missing_fields(record, raw):
            declared = {name for names in record.spellings.values() for name in names} | record.keys()
            unread = {name: raw[name] for name in sorted(raw.keys() - declared - record.detail_names().keys())}
            if unread and (defaults := shown_defaults(record, raw)):
                yield record, unread, defaults


def shown_defaults(record: DumpedModel, raw: dict[str, Any]) -> list[str]:
    """Return the fields that are not stored, and that no validator has filled, such as from an older member."""
    return [
        key
        for key in missing_fields(record, raw)
        if record.spellings[key][-1] not in getattr(record.source, "model_fields_set", ())
        and not _is_computed(record, key)
    ]


def warn_of_renames(form: object, stored: object) -> None:
    """Warn if a field shows its default, while the stored object has an undeclared field that could be its value."""
    for record, unread, defaults in possible_renames(form, stored):
        for key in defaults:
            if any(could_be(value, record[key]) for value in unread.values()):
                _warn_of_rename(type(record.source), key, list(unread), is_evident=len(unread) == len(defaults) == 1)


def _warn_of_rename(kind: type, new: str, candidates: list[str], *, is_evident: bool) -> None:
    warned = _renames(kind)
    if new not in warned:
        warned.add(new)
        _log.warning(
            "%s.%s shows its default, and the stored record has the undeclared field %.200s. If you renamed a field, "
            "restore its name, or use pydantic's Field(validation_alias=AliasChoices(%.60s, %r)). The stored field is "
            "kept.",
            *(kind.__name__, new, " and ".join(map(repr, candidates))),
            *(repr(candidates[0]) if is_evident else "OLD_NAME", new),
        )


@functools.lru_cache(maxsize=1024)
def _renames(_kind: type) -> set[str]:
    """Return the fields of a class that were reported. The stored names may be data, and differ for each key."""
    return set()


@functools.lru_cache(maxsize=1024)
def fields_of(kind: type) -> dict[str, ClassField]:
    """Return the fields of a class by the names of their attributes."""
    return {field.name: field for field in class_fields(kind)}


def missing_fields(record: DumpedModel, raw: dict[str, Any]) -> list[str]:
    """Return the fields of a loaded object that the dict lacks from which it was loaded."""
    if record.keys() <= raw.keys():
        return []
    return [key for key, names in record.spellings.items() if key in record and raw.keys().isdisjoint(names)]


def could_be(stored: object, default: object) -> bool:
    """Return whether a stored value has the JSON type of a default, and differs from it."""
    if stored is None or stored == default:
        return False
    kinds = (bool, int | float, str, list, dict)
    return default is None or all(isinstance(stored, kind) == isinstance(default, kind) for kind in kinds)


def _field(record: DumpedModel, key: str) -> ClassField:
    kind, name = record.source.__class__, record.spellings[key][-1]
    return fields_of(kind).get(name) or ClassField(name, (name,), Any, lambda: getattr(kind, name, None))


def _is_computed(record: DumpedModel, key: str) -> bool:
    """Whether code such as a validator or `__post_init__` has replaced a field's constant default."""
    field = _field(record, key)
    return not field.has_factory and (getattr(record.source, field.name) == field.default()) is not True


def _generated(record: DumpedModel, key: str) -> Iterator[str]:
    field, item = _field(record, key), record[key]
    if field.has_factory or _is_computed(record, key):
        if isinstance(item, DumpedModel):
            for inner in missing_fields(item, {}):
                yield from _generated(item, inner)
        elif item not in ([], {}):
            yield f"{type(record.source).__name__}.{field.name}"
