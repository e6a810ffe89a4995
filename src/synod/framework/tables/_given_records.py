"""The objects of the tables' models that an attempt has got as arguments.

The caller expects `add(order)` to save its own `order`, so a restart changes these objects back in place. If one of them was
loaded before the transaction, the commit would not save its changes, and so would save a half. Such a commit is refused.

A field that another task or transaction assigns meanwhile is neither changed back nor blamed on the function.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from synod.base import UserError
from synod.framework.conversion import Mismatch, attribute_names, dump
from synod.framework.state import unsaved

from .snapshots import Change, Snapshot

if TYPE_CHECKING:
    from ._transaction import Transaction


class GivenRecords:
    """The records that the functions of one attempt were given. Always `close` it."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction, self._catalog = transaction, transaction.engine.catalog
        self._snapshots: list[Snapshot] = []
        self._ids: set[int] = set()
        self._loaded: dict[int, tuple[str, object]] = {}  # each with the name of its function
        self._own: set[tuple[int, str]] = set()  # assignments
        self._foreign: set[tuple[int, str]] = set()

    def add(self, function: str, records: Iterable[object], *, loaded: Iterable[object]) -> None:
        """Remember some records as they are now. `loaded` are those of them that a table has handed out, or that were sent."""
        self._loaded.update({id(record): (function, record) for record in loaded if id(record) not in self._ids})
        snapshot = Snapshot([record for record in records if id(record) not in self._ids], with_others=True)
        self._snapshots.append(snapshot)
        self._catalog.follow_assignments()
        for number in snapshot.objects.keys() - self._ids:
            self._ids.add(number)
            self._catalog.given.setdefault(number, set()).add(self)

    def note_assignment(self, target: object, name: str, *, is_own: bool) -> None:
        """Note who has assigned a field. Any thread may do that."""
        (self._own if is_own else self._foreign).add((id(target), name))

    def excuse(self, records: Iterable[object]) -> None:
        """Let the commit ignore records that were passed to `put`, or to a function whose exception was caught."""
        for record in records:
            self._loaded.pop(id(record), None)

    @property
    def is_contested(self) -> bool:
        """Whether both this attempt and other code have assigned one field, which therefore cannot be changed back."""
        return not self._own.isdisjoint(self._foreign)

    def _changes(self, spared: set[tuple[int, str]]) -> Iterator[Change]:
        names: dict[int, list[str]] = {}
        for number, name in spared.copy():
            names.setdefault(number, []).append(name)
        for snapshot in reversed(self._snapshots):
            for change in snapshot.changes():
                if (rest := change.without(names.get(id(change.value), ()))) is not None:
                    yield rest

    def restore(self) -> None:
        """Undo the attempt's changes."""
        for change in self._changes(self._foreign):
            change.undo()

    async def check(self) -> None:
        """Raise `UserError` if the commit would leave out a change to a loaded record."""
        if not self._loaded:
            return
        changes = {id(change.value): change for change in self._changes(self._foreign - self._own)}
        if not changes:
            return
        for function, record in [*self._loaded.values()]:
            if (names := _changed_fields(record, changes)) and await self._is_lost(record, names):
                self.restore()
                raise unsaved(
                    UserError,
                    f"{function} changed {type(record).__name__}.{names[0]} in an argument, which its transaction has "
                    "not loaded and so would not save",
                    "Pass the record's ID, and load the record inside the function. To build a result, change a copy.",
                )

    async def _is_lost(self, record: object, names: list[str]) -> bool:
        """The function may also have deleted the stored record, or have made the same change to it."""
        is_stored = False
        for schema in self._catalog.schemas:
            if type(record) is schema.model and (key := schema.key_of(schema.id_of(record))) is not None:
                if (stored := await self._transaction.get(schema, key)) is None:
                    continue
                is_stored = True
                with contextlib.suppress(Mismatch):
                    if all(dump(getattr(stored, name)) == dump(getattr(record, name, None)) for name in names):
                        return False
        return is_stored

    def close(self) -> None:
        """Stop learning of assignments."""
        for number in self._ids:
            (attempts := self._catalog.given.get(number, set())).discard(self)
            if not attempts:
                self._catalog.given.pop(number, None)


def _changed_fields(record: Any, changes: dict[int, Change]) -> list[str]:  # noqa: ANN401 -- an object of a model
    assigned = changes[id(record)].fields() if id(record) in changes else []
    return [
        name
        for name in (*attribute_names(record.__class__), *["model_extra"] * hasattr(record, "model_extra"))
        if name in assigned
        or not changes.keys().isdisjoint(Snapshot([getattr(record, name, None)], with_others=True).objects)
    ]
