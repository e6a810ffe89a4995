"""One record that a table has handed out, and how it differs from what was handed out."""

import contextlib
import copy
import json
import sys
import weakref
from typing import Any, Final, NamedTuple

from synod.base import UserError
from synod.framework._work import ABSENT, Work
from synod.framework.conversion import Mismatch, attribute_names, dump
from synod.framework.state.models import watch_assignments

from ._schema import Schema
lazy from ._cached_records import CachedRecords
lazy from ._unsaved import UnsavedRecords

WATCH_BYTES: Final = 200
"""Counts for each record on top of its size."""


class Difference(NamedTuple):
    """A `Change` between two results of `Schema.fingerprint`. `key` is None if the record's ID is invalid."""

    schema: Schema
    key: str | None
    before: object
    after: object

    @property
    def template(self) -> str:
        return self.schema.template

    @property
    def place(self) -> object:
        return self.schema, self.key

    def is_in(self, form: object) -> bool:
        if form is ABSENT:
            return True
        if form is None or self.before is None or self.after is None:
            return False
        before, after, stored = _fields(self.before), _fields(self.after), _fields(form)
        changed = [name for name in {*before, *after} if before.get(name) != after.get(name)]
        return all(stored.get(name) == after.get(name) for name in changed)


def _fields(form: Any) -> dict[str, object]:  # noqa: ANN401 -- text or bytes
    fields: dict[str, object] = json.loads(form)
    return fields


def key_of(schema: Schema, value: object) -> str | None:
    """Return the key of a record, whatever the program has assigned to its ID."""
    try:
        return schema.key_of(schema.id_of(value))
    except UserError, AttributeError:
        return None


def has_same_field(one: object, other: object, name: str) -> bool:
    """Return whether two records would store the same value in a field."""
    with contextlib.suppress(Mismatch):
        return bool(dump(getattr(one, name, None)) == dump(getattr(other, name, None)))
    return False


class Watch:
    """One object of a table's model. Its forms are results of `Schema.fingerprint`.

    Attributes:
        owner: what compares it from time to time. None for an argument of a sent call, and once the owner has closed.
        works: those that must not succeed if its change is lost. The one that has loaded it comes first.
        kept: the record, or its shallow copy, or None.
        reference: the record, once it has outlived its first comparison.
        base: the form in which it has nothing to save.
        latest: its form at the latest comparison.
        logged: its form at the latest warning.
        reader: the write or task that answers for a change inside the record.
        is_comparing: whether the reads of its fields are those of `compare`.
        is_over: whether a transaction has taken the record, or nothing more can be learned about it.
        is_reverted: whether a change was undone that may have been meant for `put`.
    """

    __slots__ = (
        "__weakref__",
        "_key",
        "base",
        "id",
        "is_comparing",
        "is_over",
        "is_reverted",
        "kept",
        "latest",
        "logged",
        "owner",
        "reader",
        "reference",
        "schema",
        "works",
    )

    def __init__(
        self, schema: Schema, value: object, owner: UnsavedRecords | None = None, fingerprint: object = None
    ) -> None:
        self.schema, self.id, self.owner = schema, id(value), owner
        self.is_over = self.is_reverted = self.is_comparing = False
        self.kept: object = value
        self.reference: weakref.ref[object] | None = None
        self.works: tuple[Work, ...] = ()
        self.reader: weakref.ref[CachedRecords] | None = None
        self._key: str | None = None
        self.base = self.latest = self.logged = fingerprint or schema.fingerprint(value)

    @property
    def record(self) -> object:
        """The record, or None if it is gone."""
        reference = self.reference
        return self.kept if reference is None else reference()

    @property
    def size(self) -> int:
        """What the record counts toward the limits of memory and time."""
        return WATCH_BYTES + (len(self.latest) if isinstance(self.latest, str | bytes) else 0)

    @property
    def is_held(self) -> bool:
        """Whether the program still has the record."""
        if (reference := self.reference) is not None:
            return reference() is not None
        own = 2 + (0 if self.owner is None else self.owner.references_for(self))  # `kept`, and the argument
        return self.kept is not None and sys.getrefcount(self.kept) > own

    def compare(self) -> None:
        """Look at the record, or at what is left of it."""
        record = self.record
        if (value := self.kept if record is None else record) is None:
            return
        self.is_comparing = True
        try:
            latest = self.schema.fingerprint(value)
        finally:
            self.is_comparing = False
        if latest == self.base:
            self.latest = self.base
        else:
            self.latest, self._key = latest, key_of(self.schema, value)

    def difference(self, before: object) -> Difference | None:
        """Return how the latest comparison differs from an earlier form, unless the record has nothing to save."""
        if self.is_over or self.latest in (before, self.base):
            return None
        return Difference(self.schema, self._key, before, self.latest)

    def accept(self) -> None:
        """Count the changes so far as saved."""
        self.compare()
        self.base = self.logged = self.latest

    def undo(self, change: Difference) -> None:
        """Give the changed fields their earlier values, as far as those can be loaded."""
        form: Any = change.before
        if change.key is None or form is None or (record := self.record) is None:
            return
        self.is_reverted = True
        with contextlib.suppress(UserError):
            earlier = self.schema.load(change.key, form.encode() if isinstance(form, str) else form)
            for name in attribute_names(self.schema.model):
                if not has_same_field(record, earlier, name):
                    object.__setattr__(record, name, getattr(earlier, name))
        self.follow(record)  # the shallow copy has the changed values
        self.compare()

    def join(self, work: Work) -> None:
        """Let some work fail if it ends with a change to this record."""
        if work not in self.works:
            self.works = (*self.works, work)
            work.held.add(self)

    def leave(self, work: Work) -> None:
        """Tell some work of a change, now that it cannot `put` the record any more. The work's error replaces a warning."""
        self.compare()
        self._tell(work)
        self.logged = self.latest
        self.works = tuple([other for other in self.works if other is not work])
        if self.owner is not None and not self.is_over:
            self.owner.watches.offer(self)

    def leave_all(self) -> None:
        """Tell all work of the change that the last comparison has found."""
        works, self.works = self.works, ()
        for work in works:
            self._tell(work)

    def _tell(self, work: Work) -> None:
        if (change := self.difference(self.base)) is not None:
            work.note_change(change)
        work.held.discard(self)

    def weaken(self) -> None:
        """Stop keeping the record alive. A class with slots has no weak references, so its records stay."""
        if self.reference is None and type(self.kept).__weakrefoffset__:
            self.reference = weakref.ref(self.kept)
            self.kept = None

    def follow(self, record: object) -> None:
        """Learn of the later changes of the record, which the program still has."""
        watch_assignments(record, self)
        if self.reference is not None:
            self.reference, self.kept = weakref.ref(record, self._note_dropped), None
            # A class may refuse copies, and is then compared only while it is alive.
            with contextlib.suppress(Exception):
                self.kept = copy.copy(record)

    def note(self, target: object, _name: str) -> None:
        """Note an assignment, in any thread."""
        if target is not self.record:
            return
        if (owner := self.owner) is not None:
            owner.call_soon(owner.look_soon, self, target)
        elif self.works:  # the shallow copy lacks the assignment
            self.compare()
            self.follow(target)

    def _note_dropped(self, _reference: object) -> None:
        if (owner := self.owner) is not None:
            owner.call_soon(owner.compare_last, self)
