"""When the objects of an attempt stop being writable. A record can be changed only while a commit would save the change.

    the object is                      it becomes read-only
    ---------------------------------  ---------------------------------------------------------------------------
    a record of the attempt            when the last commit has taken its changes
    the state of a stream's own key    when the stream has ended, because its end saves that state again
    loaded, and replaced by `put`      at the end of the attempt. Until then, the program may add it to a table again
    loaded, and the attempt is lost    at the end of the attempt
    added, and the attempt is lost     never: it is the program's own, and the next attempt may change and add it

In the third and fourth row, the models inside the object stay writable. They may belong to the program.

The origin of a loaded record is its table and key, so that a later `put` can tell that it may be outdated. An object that the program
has built has no known origin, because a constant may be put again and again.
"""

from collections.abc import Iterable
from typing import NamedTuple

from synod.framework._errors import UnsavedChange
from synod.framework.state import unsaved
from synod.framework.state.models import UNKNOWN_ORIGIN, Freezer, Frozen, has_detached_change, thaw

from ._record import Record
from .snapshots import Snapshot


class _Replaced(NamedTuple):
    """An object as it was when `put` replaced it. `shared` has the IDs of the parts that its successor has got."""

    record: Record
    value: object
    contents: Snapshot
    shared: Iterable[int]


class Ownership:
    """The objects that one attempt has loaded or added.

    Attributes:
        is_streaming: whether the record of the request's own key stays writable until `end_stream`.
    """

    is_streaming = False
    _streamed: tuple[object, object] | None = None  # that record, and its origin

    def __init__(self) -> None:
        self._built: dict[int, object] = {}  # the objects that the program has passed to `add` or `put`, by their IDs
        self._replaced: list[_Replaced] = []
        self._frozen: Frozen = []

    def note_put(self, record: Record, replaced: object, *, is_loaded: bool) -> None:
        """Note that a record has a new object. `is_loaded` says that this is a copy of the stored record."""
        if not is_loaded:
            self._built[id(record.value)] = record.value
        if replaced is not None:
            shared = Snapshot([record.value], with_others=False).objects
            self._replaced.append(_Replaced(record, replaced, Snapshot([replaced], with_others=False), shared))

    def mark(self) -> int:
        """Return what `roll_back` needs to return to this moment."""
        return len(self._replaced)

    def roll_back(self, mark: int) -> None:
        """Forget the replacements since a mark."""
        del self._replaced[mark:]

    def check_replaced(self, records: Iterable[Record]) -> None:
        """Raise `UserError` if a commit would leave out a change to an object that `put` has replaced."""
        saved: dict[int, object] | None = None
        for replaced in self._replaced:
            changes = [change for change in replaced.contents.changes() if change.now != change.before]
            if changed := {id(change.value) for change in changes}.difference(replaced.shared):
                saved = saved or Snapshot([record.value for record in records], with_others=False).objects
                if not changed <= saved.keys():
                    cause = f"a record of {replaced.record.schema.template} was changed after put had replaced it"
                    raise unsaved(UnsavedChange, cause, "Change the object that was passed to put.")

    def freeze_saved(self, records: Iterable[Record]) -> None:
        """Make the records read-only, until `thaw`."""
        freezer = Freezer(self._frozen)
        for record in records:
            if record.value is None:
                continue
            origin = UNKNOWN_ORIGIN if id(record.value) in self._built else (record.schema, record.key)
            if self.is_streaming and record.is_shared:
                self._streamed = record.value, origin
            else:
                freezer.freeze(record.value, origin)

    def end_stream(self) -> None:
        """Make the record of the request's own key read-only, unless it is already."""
        if self._streamed is not None:
            Freezer(self._frozen).freeze(*self._streamed)
            self._streamed = None

    def thaw(self) -> None:
        """Make those records writable again, with the very collections that they had."""
        thaw(self._frozen)
        self._frozen = []

    def end(self, records: Iterable[Record], *, is_committed: bool) -> None:
        """Leave everything read-only that the table says. A loaded record may outlive a lost attempt, as in a cache."""
        unsaved_objects = [(replaced.record, replaced.value) for replaced in self._replaced]
        if not is_committed:
            self.thaw()
            unsaved_objects += [(record, record.value) for record in records if record.value is not None]
        elif not self._frozen:
            self.freeze_saved(records)
        for record, value in unsaved_objects:
            if id(value) not in self._built:
                Freezer(spares_nested_models=True).freeze(value, (record.schema, record.key))
        self._built, self._replaced = {}, []

    def take_late_change(self) -> bool:
        """Return whether a list or a dict that was taken from a saved record has changed since. That could not be refused."""
        saved, self._frozen = self._frozen, []
        return has_detached_change(saved)
