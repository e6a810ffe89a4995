"""Keeps what is stored wherever a model shows the same value as when it was loaded.

A model may show something else than is stored, such as "other" for an enum member that only a newer release knows. To save what
it shows would overwrite a value that the program has never touched. So three forms are compared at every depth: what the model
shows now, what it showed, and what is stored.

    a part of the record                           is stored as
    ---------------------------------------------  ----------------------------------------------------------
    shows what it showed                           it was
    shows another value, or is new                 the model writes it
    is an item or a key that a validator hides     it was, while its collection has the same items and was not assigned

Which stored item a shown one came from can only be inferred. So the result is loaded, and a field that would then show something
else than the program has left in it is stored as the model writes it.
"""

# ruff: noqa: ANN401 -- any JSON

from typing import Any, Final, NamedTuple

from synod.framework.conversion import DumpedModel, Mismatch, dump, load

from ._defaults import fields_of
from ._unknown_fields import match_items, origins, stored_names


class Origin(NamedTuple):
    """What a part of a record showed, and what is stored for it. `...` stands for nothing.

    Attributes:
        is_assigned: whether the program has put another object in its place.
    """

    shown: Any = ...
    stored: Any = ...
    is_assigned: bool = False


_NEW: Final = Origin()

type _Places = list[int | None]
"""For each item of one list, its index in another list."""


def with_untouched(
    written: dict[str, Any], now: dict[str, Any], origin: Origin, *, is_reloaded: bool = False
) -> dict[str, Any]:
    """Return the state to store.

    Args:
        written: the state as the model writes it.
        now: the model's JSON form.
        origin: its earlier form, and the state that belongs to that.
        is_reloaded: whether the model was loaded anew from that state, so that it shares no object with the earlier form.
    """
    if not isinstance(now, DumpedModel) or origin.shown == origin.stored:
        return written
    earlier = [Origin(*pair) for pair in origins(origin.shown, origin.stored)]
    if is_reloaded:
        by_stored = {id(one.stored): one for one in earlier}
        by_object = {id(form.source): by_stored.get(id(raw), _NEW) for form, raw in origins(now, origin.stored)}
    else:
        by_object = {id(one.shown.source): one for one in earlier}
    kept = _Merge(by_object, now, is_reloaded=is_reloaded).fields(written, now, origin)
    return written if _is_same(kept, written) else _verified(kept, written, type(now.source))


def _verified(kept: dict[str, Any], written: dict[str, Any], model: type) -> dict[str, Any]:
    """Return `written`, with each field of `kept` that does not change what the model shows."""

    def shown(state: dict[str, Any]) -> object:
        try:
            return dump(load(state, model))
        except Mismatch:
            return None

    expected = shown(written)
    if shown(kept) == expected:
        return kept
    for name, item in kept.items():
        if item != written[name] and shown(written | {name: item}) == expected:
            written = written | {name: item}
    return written


class _Merge:
    """One pass over a record. `by_object` has the origins of its nested models, by their IDs."""

    def __init__(self, by_object: dict[int, Origin], now: DumpedModel, *, is_reloaded: bool) -> None:
        self._by_object, self._is_reloaded = by_object, is_reloaded
        self._in_use = {id(self._origin_of(form).shown) for form, _ in origins(now, now)}

    def _origin_of(self, form: object) -> Origin:
        return self._by_object.get(id(form.source), _NEW) if isinstance(form, DumpedModel) else _NEW

    def fields(self, written: dict[str, Any], now: DumpedModel, origin: Origin) -> dict[str, Any]:
        merged = dict(written)
        for key, item in now.items():
            for name in written.keys() & stored_names(now, key, origin.stored):
                part = Origin(
                    origin.shown.get(key, ...), origin.stored.get(name, ...), self._is_assigned(now, origin.shown, key)
                )
                merged[name] = self._part(written[name], item, part)
        return merged

    def _is_assigned(self, now: DumpedModel, shown: object, key: str) -> bool:
        """A deep copy has other objects in all of its fields, so only their values can tell."""
        if self._is_reloaded or not isinstance(shown, DumpedModel) or now.objects.get(key) is shown.objects.get(key):
            return False
        return now.source is shown.source or not _is_same(now[key], shown.get(key))

    def _part(self, written: Any, now: Any, origin: Origin) -> Any:
        if isinstance(now, DumpedModel) and isinstance(written, dict):
            return self._model(written, now, origin)
        kind: Any = list if isinstance(now, list) else dict
        if isinstance(now, kind) and isinstance(written, kind) and len(now) == len(written):
            merge: Any = self._list if kind is list else self._dict
            if isinstance(origin.shown, kind) and isinstance(origin.stored, kind):
                return merge(written, now, origin)
            if not _is_kept(now, origin):
                return merge(written, now, Origin(kind(), kind()))  # it may contain models that were moved
        return origin.stored if _is_kept(now, origin) else written

    def _model(self, written: dict[str, Any], now: DumpedModel, origin: Origin) -> Any:
        """A loaded object has its own origin wherever it is now. A new one is compared with the object that it replaces."""
        if (own := self._origin_of(now)) is not _NEW:
            known = {name for key in own.shown for name in stored_names(own.shown, key, own.stored)} | written.keys()
            unknown = {name: item for name, item in own.stored.items() if name not in known}  # a serializer omits them
            return self.fields(written, now, own) | unknown
        if not isinstance(origin.stored, dict):
            return origin.stored if _is_kept(now, origin) else self.fields(written, now, Origin({}, {}))
        is_of_class = isinstance(origin.shown, DumpedModel) and type(origin.shown.source) is type(now.source)
        is_replaced = is_of_class and id(origin.shown) not in self._in_use
        return self.fields(written, now, origin if is_replaced else Origin({}, {}))

    def _list(self, written: list[Any], now: list[Any], origin: Origin) -> list[Any]:
        shown, stored = origin.shown, origin.stored
        places = _stored_places(shown, stored)
        sources = self._sources(now, shown)
        if len(now) == len(shown):
            for index in set(range(len(shown))).difference(sources):
                if sources[index] is None and (place := places[index]) is not None:
                    is_validated = self._is_reloaded and isinstance(now[index], list | dict)
                    if is_validated or _is_changed_copy(now[index], shown[index], stored[place], shown):
                        sources[index] = index
        items = []
        for item, form, source in zip(written, now, sources, strict=True):
            place = None if source is None else places[source]
            part = _NEW if source is None or place is None else Origin(shown[source], stored[place])
            items.append(_Item(self._part(item, form, part), form, source, place))
        return _arranged(items, shown, stored, is_assigned=origin.is_assigned)

    def _sources(self, now: list[Any], shown: list[Any]) -> _Places:
        """Return where each item was. A model, a list or a dict is known by its identity, and anything else by its value."""
        if self._is_reloaded:
            objects, earlier = [self._origin_of(form).shown for form in now], shown
        else:
            objects, earlier = getattr(now, "objects", now), getattr(shown, "objects", shown)
        kept = {id(item) for item, form in zip(earlier, shown, strict=True) if isinstance(form, list | dict)}
        kept.intersection_update(map(id, objects))

        def marks(items: list[Any], forms: list[Any]) -> list[str]:
            return [f"@{id(item)}" if id(item) in kept else repr(form) for item, form in zip(items, forms, strict=True)]

        return _equal_places(marks(objects, now), marks(earlier, shown))

    def _dict(self, written: dict[str, Any], now: dict[str, Any], origin: Origin) -> dict[str, Any]:
        shown, stored = [*origin.shown.items()], [*origin.stored.items()]
        sources = {key: index for index, key in enumerate(origin.shown)}
        places = _stored_places([*origin.shown], [*origin.stored])
        items = []
        for (name, item), (key, form) in zip(written.items(), now.items(), strict=True):
            place = places[sources[key]] if key in sources else None
            if place is None:
                entry = name, self._part(item, form, _NEW)
            else:
                entry = stored[place][0], self._part(item, form, Origin(origin.shown[key], stored[place][1]))
            items.append(_Item(entry, (key, form), sources.get(key), place))
        return dict(_arranged(items, shown, stored, is_assigned=origin.is_assigned))


class _Item(NamedTuple):
    """An item of a list, or an entry of a dict.

    Attributes:
        merged: what to store for it.
        form: what it shows now.
        source: its index among the items that were shown.
        place: its index among the stored items.
    """

    merged: Any
    form: Any
    source: int | None
    place: int | None


def _arranged(items: list[_Item], shown: list[Any], stored: list[Any], *, is_assigned: bool) -> list[Any]:
    """Return a collection to store. With the same items as before, it keeps its hidden ones. If nothing has moved, it keeps its order."""
    sources = [item.source for item in items if item.source is not None]
    untraced = [(item.form, shown[item.source]) for item in items if item.source is not None and item.place is None]
    if is_assigned or not len(items) == len(sources) == len(shown) or not all(_is_same(*pair) for pair in untraced):
        return [item.merged for item in items]
    by_place = {item.place: item.merged for item in items if item.place is not None}  # hidden items give the others
    merged = [by_place[place] for place in (sorted(by_place) if sources == sorted(sources) else by_place)]
    for place, hidden in enumerate(stored):
        if place not in by_place:
            merged.insert(place, hidden)
    return merged


def _is_changed_copy(now: Any, before: Any, stored: Any, shown: list[Any]) -> bool:
    """Return whether a new model has fields without a constant default that identify it as the one that was at its index."""
    if not isinstance(now, DumpedModel) or not isinstance(before, dict) or not isinstance(stored, dict):
        return False
    fields = fields_of(now.source.__class__).values()
    keys = now.keys() & {field.keys[0] for field in fields if field.has_factory or not field.has_default}
    same = {key: now[key] for key in keys if now[key] and now[key] == before.get(key) == stored.get(key)}
    others = (other for other in shown if other is not before and isinstance(other, dict))
    return bool(same) and not any(same.items() <= other.items() for other in others)


def _stored_places(shown: list[Any], stored: list[Any]) -> _Places:
    """Return which stored item each shown one came from. Converted items are paired in order, unless some are hidden."""
    if all(isinstance(form, DumpedModel) for form in shown) and all(isinstance(raw, dict) for raw in stored):
        indexes = {id(raw): index for index, raw in enumerate(stored)}
        matches = {id(form): indexes[id(raw)] for form, raw in match_items(shown, stored)}
        return [matches.get(id(form)) for form in shown]
    places = _equal_places([*map(repr, shown)], [*map(repr, stored)])
    if len(shown) != len(stored):
        return places
    unused = iter(sorted(set(range(len(stored))).difference(places)))
    return [next(unused) if place is None else place for place in places]


def _equal_places(items: list[str], others: list[str]) -> _Places:
    """Pair equal items. Of several, those come first that have kept their distance from the start or from the end."""
    places: _Places = [None] * len(items)
    unused = dict(enumerate(others))
    for indexes, offset in ((range(len(items)), 0), (range(len(items))[::-1], len(others) - len(items))):
        for index in indexes:
            if places[index] is None and unused.get(index + offset) == items[index]:
                places[index] = index + offset
                del unused[index + offset]
            elif len(items) != len(others):
                break
    by_value: dict[str, list[int]] = {}
    for place, other in reversed(unused.items()):
        by_value.setdefault(other, []).append(place)
    for index, item in enumerate(items):
        if places[index] is None and by_value.get(item):
            places[index] = by_value[item].pop()
    return places


def _is_kept(now: object, origin: Origin) -> bool:
    """A value that is stored as it is shown loses nothing if it is written, and a new serializer may encrypt it then."""
    return origin.stored is not ... and _is_same(now, origin.shown) and not _is_same(now, origin.stored)


def _is_same(one: object, other: object) -> bool:
    return repr(one) == repr(other)  # unlike `==`, this tells 1 from True
