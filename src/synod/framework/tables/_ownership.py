"""When the objects of an attempt stop being writable. A record can be changed only while a commit would save the change.

    the object is                      it becomes read-only
    ---------------------------------  ---------------------------------------------------------------------------
    a record of the attempt            when the last commit has taken its changes
    replaced by `put`                  at once, until a rollback brings it back
    loaded, and the attempt is lost    at the end of the attempt
    added, and the attempt is lost     never: it is the program's own, and the next attempt may change and add it

In the second and third row, the models inside the object stay writable. They may belong to its successor, or to the program.

The origin of a loaded record is its table and key, so that a later `put` can tell that it may be outdated. An object that the program
has built has no known origin, because a constant may be put again and again.
"""

from collections.abc import Iterable

from synod.framework.state.models import UNKNOWN_ORIGIN, Freezer, Frozen, has_detached_change, thaw

from ._record import Record


class Ownership:
    """The read-only objects of one attempt."""

    def __init__(self) -> None:
        self._built: dict[int, object] = {}  # the objects that the program has passed to `add` or `put`, by their IDs
        self._frozen: Frozen = []
        self._first_saved: int | None = None  # where the results of `freeze_saved` begin in `_frozen`

    def note_put(self, record: Record, replaced: object, *, is_loaded: bool) -> None:
        """Note that a record has a new object. `is_loaded` says that this is a copy of the stored record."""
        if not is_loaded:
            self._built[id(record.value)] = record.value
        if replaced is not None:
            Freezer(self._frozen, spares_nested_models=True).freeze(replaced)

    def freeze_saved(self, records: Iterable[Record]) -> None:
        """Make the records read-only, until `thaw`."""
        freezer, self._first_saved = Freezer(self._frozen), len(self._frozen)
        for record in records:
            if record.value is not None:
                is_built = id(record.value) in self._built
                freezer.freeze(record.value, UNKNOWN_ORIGIN if is_built else (record.schema, record.key))

    def mark(self) -> int:
        """Return what `thaw` needs to return to this moment."""
        return len(self._frozen)

    def thaw(self, mark: int = 0) -> None:
        """Make the objects writable that have become read-only since a mark."""
        self._first_saved = None
        thaw(self._frozen[mark:])
        del self._frozen[mark:]

    def end_committed(self, records: Iterable[Record]) -> None:
        """Leave all records read-only."""
        if self._first_saved is None:
            self.freeze_saved(records)
        self._built = {}

    def take_late_change(self) -> bool:
        """Return whether a list or a dict that was taken from a saved record has changed since. That could not be refused."""
        saved, self._frozen = self._frozen[self._first_saved :], []
        return has_detached_change(saved)

    def end_rolled_back(self, records: Iterable[Record]) -> None:
        """Give the program its own objects back. A loaded record may outlive the attempt, as in a cache."""
        self.thaw()
        freezer = Freezer(spares_nested_models=True)
        for record in records:
            if record.value is not None and id(record.value) not in self._built:
                freezer.freeze(record.value, (record.schema, record.key))
        self._built = {}
