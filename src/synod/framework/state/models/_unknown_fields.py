"""Keeps the stored fields that a model does not declare, so that an older release does not erase those of a newer one.

    an object that is saved                                      gets the unknown fields of
    -----------------------------------------------------------  ------------------------------------
    was loaded, wherever it is now                               itself
    is new, in a field or under a dict key                       the object of its class that it replaces
    is new, in a list or a set                                   an equal object that it replaces

An index does not identify an item: after `pop(0)`, every item would get the fields of its neighbor. So a changed copy of an
item loses them, with a warning.
"""

# ruff: noqa: ANN401 -- any JSON

from collections.abc import Iterator
from typing import Any

from synod.framework.conversion import DumpedModel, Mismatch, are_plain, dump

from ._warnings import warn_once


def with_unknown_fields(now: Any, *, before: Any, stored: Any, keeps_spellings: bool = True) -> Any:
    """Return the plain JSON to store for a model.

    Args:
        now: the model's JSON form.
        before: its form when it was loaded.
        stored: what it was loaded from.
        keeps_spellings: whether an unchanged value keeps its stored form, such as 5 for `Decimal(5)`, for code that reads the dict.
    """
    loaded = {id(record.source): (record, raw) for record, raw in origins(before, stored)}
    used = {id(record.source) for record, _ in origins(now, now)}

    def is_replaced(old: object) -> bool:
        return isinstance(old, DumpedModel) and id(old.source) not in used

    def is_new(item: object) -> bool:
        return isinstance(item, DumpedModel) and id(item.source) not in loaded

    def merge(new: Any, old: Any) -> Any:
        if isinstance(new, list):
            if are_plain(new):
                return list(new)
            gone = [item for item in old if is_replaced(item)] if isinstance(old, list) else []
            pairs = [(item, gone.pop(gone.index(item)) if item in gone else None) for item in new]
            added = {type(item.source) for item, equal in pairs if equal is None and is_new(item)}
            for item in gone:
                if type(item.source) in added and id(item.source) in loaded:
                    _warn_of_loss(*loaded[id(item.source)])
            return [merge(item, equal) for item, equal in pairs]
        if not isinstance(new, dict):
            return str.__str__(new) if isinstance(new, str) else new
        if not isinstance(new, DumpedModel):
            return {str(key): merge(item, old.get(key) if isinstance(old, dict) else None) for key, item in new.items()}
        origin = loaded.get(id(new.source))
        if origin is None and is_replaced(old) and type(old.source) is type(new.source):
            origin = loaded.get(id(old.source))
        old, raw = origin or ({}, {})
        merged = {name: item for name, item in raw.items() if name in new or name not in old}
        for key, item in new.items():
            names = stored_names(new, key, raw)
            is_unchanged = not isinstance(item, dict | list) and names[0] in raw and repr(item) == repr(old.get(key))
            if not (is_unchanged and keeps_spellings and (raw[names[0]] == item or _is_plain_form(new, key))):
                merged.update(dict.fromkeys(names, merge(item, old.get(key))))
        return merged

    return merge(now, before)


def _is_plain_form(record: DumpedModel, key: str) -> bool:
    """A serializer's text for a new value may equal the plain form of the old value, as in a field of `Base64Bytes`."""
    try:
        return key not in record.spellings or dump(getattr(record.source, record.spellings[key][-1])) == record[key]
    except Mismatch:
        return False


def _warn_of_loss(record: DumpedModel, raw: dict[str, Any]) -> None:
    declared = {name for names in record.spellings.values() for name in names}
    if raw.keys() - declared - record.keys():
        warn_once(
            f"a {type(record.source).__name__} in a list was replaced by a new object, so the stored fields that its class "
            "lacks were dropped. If a newer release needs them, change the items of the list in place."
        )


def stored_names(form: dict[str, Any], key: str, stored: dict[str, Any]) -> list[str]:
    """Return where a field is stored. A field with an alias stays under the names that other code already reads."""
    names = form.spellings.get(key, ()) if isinstance(form, DumpedModel) else ()
    return [name for name in names if name in stored] or [key]


def origins(form: Any, stored: Any) -> Iterator[tuple[DumpedModel, dict[str, Any]]]:
    """Yield each object of a loaded model with the dict that it was loaded from."""
    if isinstance(form, dict) and isinstance(stored, dict):
        if isinstance(form, DumpedModel):
            yield form, stored
        for key, item in form.items():
            if isinstance(item, dict | list):
                yield from origins(item, stored.get(stored_names(form, key, stored)[0]))
    elif isinstance(form, list) and isinstance(stored, list) and not are_plain(form):
        for item, raw in match_items(form, stored):
            yield from origins(item, raw)


def match_items(items: list[Any], stored: list[Any]) -> Iterator[tuple[Any, Any]]:
    """Pair loaded items with stored ones. A set or a validator may have reordered them, or left some out."""
    if not all(isinstance(item, DumpedModel) for item in items) or not all(isinstance(raw, dict) for raw in stored):
        yield from zip(items, stored, strict=False)
        return
    # Only the fields whose values were loaded verbatim can identify an item.
    names = [
        name
        for name in (items[0] if items else ())
        if {repr(item.get(name)) for item in items} <= {repr(raw.get(name)) for raw in stored}
    ]
    groups: dict[str, list[Any]] = {}
    for raw in reversed(stored):
        groups.setdefault(repr([raw.get(name) for name in names]), []).append(raw)
    matches = [(groups.get(repr([item.get(name) for name in names])) or [None]).pop() for item in items]
    yield from zip(items, stored if None in matches else matches, strict=False)
