"""Copies some objects of a snapshot as they were, together with the objects that contain them. All others stay themselves."""

# ruff: noqa: ANN401 -- a value can have any type

import copy
import types
from collections.abc import Collection, ItemsView, ValuesView
from typing import Any, Final

from synod.framework.conversion import READ_ONLY_MAPPINGS, with_entries

from ._collections import entries_of
from ._snapshot import Contents, Snapshot, write_contents

_IMMUTABLE: Final = (tuple, frozenset, ValuesView, ItemsView, *READ_ONLY_MAPPINGS)


class Copies:
    """Copies of the objects whose IDs are `wanted`. A class that refuses to be copied may raise any error.

    Args:
        changed: the IDs of the objects that have other contents than in the snapshot.
        newer: contents that replace those of the snapshot, by ID.
    """

    def __init__(
        self, snapshot: Snapshot, wanted: Collection[int], *, changed: Collection[int], newer: dict[int, Contents]
    ) -> None:
        self._contents = snapshot.contents() | newer
        self._wanted = _with_containers(wanted, self._contents)
        mutable = [value for number in self._wanted if not isinstance(value := snapshot.objects[number], _IMMUTABLE)]
        duplicates = [*map(copy.copy, mutable)]  # all before any is filled, because they may contain each other
        self._copies = dict(zip(map(id, mutable), duplicates, strict=True))
        self._originals = dict(zip(map(id, duplicates), mutable, strict=True))
        for value in mutable:
            if type(value) is types.SimpleNamespace:  # its dict cannot be replaced
                self._keep(vars(value), vars(self.of(value)))
        for value in mutable:
            contents = self._contents[number := id(value)]
            if number in changed or number in newer or not self._wanted.isdisjoint(map(id, contents)):
                write_contents(self.of(value), [*map(self.of, contents)])

    def _keep(self, value: object, duplicate: object) -> None:
        self._originals.pop(id(self._copies.get(id(value))), None)
        self._copies[id(value)], self._originals[id(duplicate)] = duplicate, value

    def of(self, value: object) -> Any:
        """Return the copy of an object, or the object itself if it needs none."""
        if (number := id(value)) not in self._copies and number in self._wanted:
            self._keep(value, _rebuilt(value, [*map(self.of, self._contents[number])]))
        return self._copies.get(number, value)

    def original(self, value: object) -> Any:
        """Return what an object is a copy of, or the object itself."""
        return self._originals.get(id(value), value)


def _with_containers(wanted: Collection[int], contents: dict[int, Contents]) -> set[int]:
    if len(wanted) == len(contents):
        return {*wanted}
    containers: dict[int, list[int]] = {}
    for number, parts in contents.items():
        for part in contents.keys() & map(id, parts):
            containers.setdefault(part, []).append(number)
    found, pending = set(), [*wanted]
    while pending:
        if (number := pending.pop()) not in found:
            found.add(number)
            pending += containers.get(number, ())
    return found


def _rebuilt(value: Any, parts: list[Any]) -> object:
    if isinstance(value, READ_ONLY_MAPPINGS):
        return with_entries(value, entries_of(parts))
    if isinstance(value, ValuesView):
        return dict(enumerate(parts)).values()
    if isinstance(value, ItemsView):
        return dict(zip(parts[::2], parts[1::2], strict=True)).items()
    return type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)
