"""Fails a write that changes a result of `state_of`, because nothing saves that change: it may be half of a transfer.

A change is saved only if the changed part has become a part of the write's own state. That is decided by identity, because two
keys can have equal values by chance.
"""

from synod.framework._errors import UnsavedChange
from synod.framework.state import unsaved
from synod.framework.state.models import WorkingCopy
from synod.framework.tables.snapshots import Change, Snapshot


class StateCopy:
    """A result of `state_of`, as a write has got it. `own` is the state of the write's key."""

    def __init__(self, key: str, value: object, own: WorkingCopy | None) -> None:
        self._key, self._own = key, own
        self._contents = Snapshot([value], with_others=False)  # an object such as a path fills caches when it is read

    def check(self) -> None:
        """Raise `UserError` if a save would leave out a change."""
        if not (changes := [change for change in self._contents.changes() if change.now != change.before]):
            return
        saved = Snapshot([] if self._own is None else self._own.objects(), with_others=False).objects
        for change in changes:
            if id(change.value) not in saved and not any(_was_copied(change, part) for part in saved.values()):
                raise unsaved(
                    UnsavedChange,
                    f"a write changed the result of state_of({self._key!r:.200}), which is a copy",
                    "Change the write's own key through synod.state(), and another key by awaiting a function with "
                    "@app.writes(key=...). To build a result, change a copy.deepcopy() of it.",
                )


def _was_copied(change: Change, target: object) -> bool:
    """Return whether a changed dict was passed to the `update` of another dict.

    The target then has all its values. One of them must be an object that was loaded with the dict, unlike a shared small number.
    """
    source = change.value
    if not isinstance(source, dict) or not isinstance(target, dict):
        return False
    if not all(name in target and target[name] is item for name, item in source.items()):
        return False
    loaded = {id(item) for item in change.before if isinstance(item, list | dict | str) and not _may_be_shared(item)}
    return not loaded.isdisjoint(map(id, source.values()))


def _may_be_shared(item: object) -> bool:
    return isinstance(item, str) and len(item) <= 1
