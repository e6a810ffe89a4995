"""Keeps the changes of a lost attempt out of a transaction function's arguments, or refuses the restart.

If an argument has changed, either the function did that, or other code that shares the object. So the function gets private copies
of dicts, lists and sets. Models keep their identity, because an assignment to a field shows who has made it.

    what the arguments contain                                  what happens
    ----------------------------------------------------------  -------------------------------------------------------
    a dict, list or set that is in no model                     each attempt gets a copy of it as it was at the call,
                                                                and the last attempt's changes are merged back
    an object of a table's model, or of a model nested in it    after a conflict, `GivenRecords` undoes the function's
                                                                assignments, and all changes to what it was going to save
    another dataclass or model                                  `AssignedFields` undoes the function's assignments
    an iterator, or a file that can be read                     the restart is refused, because its items are gone

Any other change during a lost attempt has an unknown author, such as one to a list in a dataclass. It stays, and the next attempt
gets a copy of the object as it was at the call.

    the next attempt                                            what happens
    ----------------------------------------------------------  -------------------------------------------------------
    changes a record, or a part of a record                     the caller's object gets that change in the end
    assigns the same keys of a dict, or sorts a list            likewise
    does anything else to an object that is in no record        the call is refused, because the caller's object may
                                                                have a change of an attempt that was not saved
"""

import contextlib
import functools
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, cast

from synod.base import UserError
from synod.framework.conversion import is_model
from synod.framework.state import unsaved

from ._assigned_fields import AssignedFields
from ._collections import MERGE_BY_TYPE, Merge, changed_keys, entries_of, loose_collections
from ._copies import Copies
from ._reservation import Reservation
from ._snapshot import Change, Contents, Snapshot, is_same, write_contents

_log = logging.getLogger("synod.state")

_OBJECTS_MAX: Final = 10_000
"""For each argument, and more than one commit holds. It bounds the cost of a call that gets a large lookup table,
or a whole file and a position in it."""

_COLLISIONS_MAX: Final = 8
"""Other calls cause one, because the next attempt has a reservation. More come from code that keeps changing the argument."""


class Arguments:
    """The arguments of one call.

    Args:
        classes: the tables' models, and the models inside them.

    Attributes:
        args: for the next attempt, like `kwargs`.
        records: the objects of those classes among the arguments.
    """

    _assigned: AssignedFields | None = None
    _copies: Copies | None = None
    _private: Snapshot | None = None  # of the attempt's copies of the loose collections
    _reservation: Reservation | None = None
    _merges: Sequence[Merge] = ()
    _collisions = 0

    def __init__(
        self, function: str, args: Sequence[object], kwargs: Mapping[str, object], classes: Collection[type]
    ) -> None:
        self.function, self.args, self.kwargs = function, args, kwargs
        self._given, self._classes = (args, kwargs), classes
        self._at_call = self._at_attempt = self._snapshot()
        self.records = [value for value in self._at_call.objects.values() if type(value) in classes]
        self._in_records = Snapshot(self.records, with_others=True).objects
        self._withheld: dict[int, Change] = {}  # the caller's objects that no attempt gets any more
        self._loose = loose_collections(self._at_call.objects, self._at_call.contents)
        self._refreshed: dict[int, Contents] = {}
        if self._loose:
            self._loose -= self._in_records.keys()
            self._copy(changed=())

    def _copy(self, *, changed: Collection[int]) -> None:
        try:
            wanted = self._loose | self._withheld.keys()
            copies = self._copies = Copies(self._at_call, wanted, changed=changed, newer=self._refreshed)
            self.args = [copies.of(value) for value in self._given[0]]
            self.kwargs = {name: copies.of(value) for name, value in self._given[1].items()}
        except Exception as error:
            cause = f"an argument of {self.function} cannot be copied"
            raise unsaved(UserError, cause, "Pass plain lists and dicts.") from error
        private = [copies.of(self._at_call.objects[number]) for number in self._loose]
        self._private = Snapshot(private, with_others=False, objects_max=len(private))

    def _shared_changes(self) -> list[Change]:
        """Return the changes of the caller's objects that the function may have made."""
        return [change for change in self._at_call.changes() if id(change.value) not in self._loose]

    def _snapshot(self) -> Snapshot:
        snapshot = Snapshot((), with_others=False)
        for value in (*self.args, *self.kwargs.values()):  # a large argument must not hide the contents of a small one
            snapshot.add([value], with_others=False, objects_max=_OBJECTS_MAX)
        if records := self._records_in_mappings(snapshot.others):
            snapshot.add(records, with_others=False, objects_max=_OBJECTS_MAX)
        return snapshot

    def _records_in_mappings(self, others: Iterable[object]) -> list[object]:
        """Find the records in mappings of other classes, such as a `ChainMap`. All else in them may be a cache or a client.

        This reads their attributes, because their items may come from a file or a server.
        """
        records: list[object] = []
        seen: set[int] = set()
        pending = [*others]
        while pending and len(seen) < _OBJECTS_MAX:
            if issubclass(type(value := pending.pop()), Mapping) and id(value) not in seen:
                inside = Snapshot([value], with_others=True, objects_max=_OBJECTS_MAX)
                seen.update(inside.objects)
                records += [part for part in inside.objects.values() if type(part) in self._classes]
                pending += inside.others
        return records

    def observe(self, is_own: Callable[[], bool]) -> None:
        """Learn of assignments until `close`. `is_own` returns whether the calling code belongs to the current attempt."""
        if objects := [value for number, value in self._at_call.objects.items() if number not in self._in_records]:
            self._assigned = AssignedFields(objects, is_own)

    def close(self) -> None:
        """Stop learning of assignments, and let other calls merge."""
        self._release()
        if self._assigned is not None:
            self._assigned.close()
            self._assigned = None

    def _release(self) -> None:
        if self._reservation is not None:
            self._reservation.release()
            self._reservation = None

    def original[T](self, value: T) -> T:
        """Return the caller's object for one that an attempt has got."""
        return value if self._copies is None else cast("T", self._copies.original(value))

    def collections(self) -> set[int]:
        """Return the IDs of the caller's lists, dicts and sets."""
        return {number for number, value in self._at_call.objects.items() if not is_model(type(value))}

    @property
    def others(self) -> list[object]:
        """The objects of ordinary classes, which are neither copied nor restored here."""
        return self._at_call.others

    @property
    def is_read_once(self) -> bool:
        """Whether an iterator or a file prevents a restart."""
        return any(map(_is_read_once, self._at_call.others))

    def _own_changes(self) -> list[Change]:
        """Return the changes of the attempt's copies, except those of loose collections."""
        if not self._withheld:
            return []
        changes = [(change, self.original(change.value)) for change in self._at_attempt.changes()]
        return [change for change, target in changes if target is not change.value and id(target) not in self._loose]

    def _unexplained(self, own: list[Change]) -> list[object]:
        """Return the caller's objects that keep a change from the time of a lost attempt."""
        parts = {(number, key) for number, change in self._withheld.items() for key in _changed_parts(change)}
        parts -= {(id(self.original(change.value)), key) for change in own for key in _changed_parts(change)}
        return [self._withheld[number].value for number in {number for number, _ in parts}]

    def check_own_changes(self) -> None:
        """Raise `UserError` if the function has changed a copy in a way that cannot be passed on to the caller."""
        if not self._withheld:
            return
        self._check(own := self._own_changes())
        for value in self._unexplained(own):
            is_foreign = is_model(type(value)) and self._assigned is not None and not self._assigned.has_assigned(value)
            if not is_foreign and id(value) not in self._in_records:
                raise self.refusal(
                    f"a {type(value).__name__} among its arguments has changed, perhaps in the attempt that was not saved",
                    "Pass a plain dict or list as an argument of its own, or return your results.",
                )

    async def reserve(self) -> bool:
        """Prepare the merge that follows the commit. Return False if other code has changed what the function has changed."""
        if self._private is None:
            return True
        changes = self._private.changes()
        self._merges = [MERGE_BY_TYPE[type(change.value)](change, self.original) for change in changes]
        if not (parts := {part for merge in self._merges for part in merge.parts}):
            return True
        self._reservation = self._reservation or Reservation()
        await self._reservation.take(parts)
        if not (outdated := [merge.target for merge in self._merges if merge.is_outdated()]):
            return True
        self._collisions += 1
        if self._collisions > _COLLISIONS_MAX:
            raise self.refusal(
                f"both it and other code keep changing a {type(outdated[0]).__name__} among its arguments",
                "Return your results, and make the change after the call.",
            )
        self._refreshed |= Snapshot(outdated, with_others=False, objects_max=len(outdated)).contents()
        return False

    def check_rehearsal(self) -> None:
        """Raise the `UserError` that a restart would lead to, if no other code has changed an argument."""
        self._check_readable()
        changes = self._shared_changes()
        self._check(changes if self._assigned is None else self._assigned.remaining(changes))

    def _check(self, changes: Iterable[Change]) -> None:
        for change in changes:
            if not _has_same_members(change) and id(self.original(change.value)) not in self._in_records:
                raise self.refusal(
                    f"it changes a {type(change.value).__name__} among its arguments",
                    "Change a copy inside the function, and return your results.",
                )

    def _check_readable(self) -> None:
        for value in self._at_call.others:
            if _is_read_once(value):
                raise self.refusal(
                    f"an iterator or a file ({type(value).__name__}) among its arguments cannot be read twice",
                    "Read it before the call, as with list(rows), or open the file inside the function.",
                )

    def prepare_restart(self, taken: Collection[int]) -> None:
        """Set the arguments of the next attempt, or raise `UserError`. The lost attempt had `taken` some objects to save them."""
        if not self._collisions:
            self._release()
        if self._assigned is not None:
            self._assigned.undo(self._at_call.changes())
        self._check_readable()
        for change in self._shared_changes():
            if not (id(change.value) in taken and id(change.value) in self._in_records):
                self._withheld.setdefault(id(change.value), change)
        if not self._withheld and not self._loose:
            return
        self._copy(changed={*self._withheld, *(id(change.value) for change in self._at_call.changes())})
        self._at_attempt = self._snapshot()
        self.records = [value for value in self._at_attempt.objects.values() if type(value) in self._classes]

    def finish(self) -> None:
        """Pass the last attempt's changes on to the caller's objects. What other code has changed since the conflict stays."""
        if (copies := self._copies) is None:
            return
        for merge in self._merges:
            merge.apply()
        self._release()
        if not self._withheld:
            return
        for change in (own := self._own_changes()):
            target = copies.original(change.value)
            withheld = self._withheld.get(id(target))
            left = [*map(copies.original, change.before)] if withheld is None else withheld.now
            _pass_on(change, target, left, copies)
        for value in self._unexplained(own):
            if id(value) in self._in_records and type(value) not in self._classes:  # whose assignments were observed
                _warn_of_leftover(self.function, type(value).__name__)

    def refusal(self, reason: str, advice: str) -> UserError:
        """Return the error for a function that cannot run again."""
        return unsaved(UserError, f"{self.function} cannot run again after a conflict, because {reason}", advice)


def _pass_on(change: Change, target: Any, left: Contents, copies: Copies) -> None:  # noqa: ANN401 -- any argument
    """Repeat the change of a copy in the caller's object, wherever that still has what the earlier attempts have `left`."""
    items = [*map(copies.original, change.now)]
    if isinstance(target, dict):
        entries, now = entries_of(left), entries_of(items)
        for key in _changed_parts(change):
            if not is_same(dict.get(target, key, ...), entries.get(key, ...)):
                continue
            if key in now:
                target[key] = now[key]
            else:
                target.pop(key, None)
    elif is_model(type(target)):
        for name in change.fields():
            object.__setattr__(target, name, copies.original(getattr(change.value, name)))
    elif Counter(map(id, target)) == Counter(map(id, items if _has_same_members(change) else left)):
        write_contents(target, items)


def _changed_parts(change: Change) -> list[Any]:
    """Return the changed keys of a dict. Any other object has one part."""
    if not isinstance(change.value, dict):
        return [None]
    return changed_keys(entries_of(change.before), entries_of(change.now))


@functools.lru_cache(maxsize=1024)
def _warn_of_leftover(function: str, kind: str) -> None:
    _log.warning(
        "a %s among the arguments of %s changed during an attempt that lost a conflict, and keeps that change. If other "
        "code made the change, that is right. If the function made it, let the function return its results instead.",
        *(kind, function),
    )


def _is_read_once(value: Any) -> bool:  # noqa: ANN401 -- any argument
    """An upload or a temporary file is no iterator, but wraps one."""
    with contextlib.suppress(Exception):  # most objects have no such method, and a closed file raises an error
        if not value.readable():
            return False
    with contextlib.suppress(Exception):  # a lazy object may fail to load itself
        return isinstance(value, Iterator | AsyncIterator) or (hasattr(value, "read") and hasattr(value, "seek"))
    return False


def _has_same_members(change: Change) -> bool:
    if isinstance(change.value, dict):
        return set(change.value) == set(entries_of(change.before))
    return isinstance(change.value, list) and sorted(map(id, change.now)) == sorted(map(id, change.before))
