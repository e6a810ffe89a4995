"""Gives a transaction function that runs again its arguments as they were, or refuses the restart.

If an argument has changed, either the function did that, or other code that shares the object. Only an assignment to a field
shows who has made it, so no other change is undone. Instead, the next attempt gets a private copy of the object as it was at the
call. Nobody else has that copy, so a change to it is the function's.

    what the arguments contain                                  after a conflict
    ----------------------------------------------------------  -------------------------------------------------------
    an object of a table's model, or of a model nested in it    `GivenRecords` undoes the function's assignments, and all
                                                                changes to what the attempt was going to save
    another dataclass or model                                  `AssignedFields` undoes the function's assignments
    an iterator, or a file that can be read                     the restart is refused, because its items are gone
    a copy of a dict that gets other values, or a copy of a     the caller's object gets that change in the end
    list that gets another order
    a changed copy of a record, or of a part of a record        likewise
    a copy with any other change, such as an added item         the call is refused, because the caller's object would
                                                                keep the items of an attempt that was not saved

The first attempt gets no copies, because most calls need no other, and the caller may expect to see the function's changes.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from synod.base import UserError
from synod.framework.conversion import is_model
from synod.framework.state import unsaved

from ._assigned_fields import AssignedFields
from ._copies import Copies
from ._snapshot import Change, Contents, Snapshot, is_same, write_contents

_log = logging.getLogger("synod.state")

_OBJECTS_MAX: Final = 10_000
"""More than one commit holds. It bounds the cost of a call that gets a large lookup table, or a whole file and a position in it."""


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

    def __init__(
        self, function: str, args: Sequence[object], kwargs: Mapping[str, object], classes: Collection[type]
    ) -> None:
        self.function, self.args, self.kwargs = function, args, kwargs
        self._given, self._classes = (args, kwargs), classes
        self._at_call = self._at_attempt = self._snapshot()
        self.records = [value for value in self._at_call.objects.values() if type(value) in classes]
        self._in_records = Snapshot(self.records, with_others=True).objects
        self._withheld: dict[int, Change] = {}  # the caller's objects that no attempt gets any more

    def _snapshot(self) -> Snapshot:
        return Snapshot((*self.args, *self.kwargs.values()), with_others=False, objects_max=_OBJECTS_MAX)

    def observe(self, is_own: Callable[[], bool]) -> None:
        """Learn of assignments until `close`. `is_own` returns whether the calling code belongs to the current attempt."""
        if objects := [value for number, value in self._at_call.objects.items() if number not in self._in_records]:
            self._assigned = AssignedFields(objects, is_own)

    def close(self) -> None:
        """Stop learning of assignments."""
        if self._assigned is not None:
            self._assigned.close()
            self._assigned = None

    def original(self, value: object) -> object:
        """Return the caller's object for one that an attempt has got."""
        return value if self._copies is None else self._copies.original(value)

    def collections(self) -> set[int]:
        """Return the IDs of the caller's lists, dicts and sets."""
        return {number for number, value in self._at_call.objects.items() if not is_model(type(value))}

    @property
    def is_read_once(self) -> bool:
        """Whether an iterator or a file prevents a restart."""
        return any(map(_is_read_once, self._at_call.others))

    def _own_changes(self) -> list[Change]:
        if (copies := self._copies) is None:
            return []
        return [change for change in self._at_attempt.changes() if copies.original(change.value) is not change.value]

    def check_own_changes(self) -> None:
        """Raise `UserError` if the function has changed a copy in a way that cannot be passed on to the caller."""
        self._check(self._own_changes())

    def check_rehearsal(self) -> None:
        """Raise the `UserError` that a restart would lead to, if no other code has changed an argument."""
        self._check_readable()
        changes = self._at_call.changes()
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
        if self._assigned is not None:
            self._assigned.undo(self._at_call.changes())
        self._check_readable()
        for change in self._at_call.changes():
            if not (id(change.value) in taken and id(change.value) in self._in_records):
                self._withheld.setdefault(id(change.value), change)
        if not self._withheld:
            return
        try:
            copies = self._copies = Copies(self._at_call, self._withheld)
            self.args = [copies.of(value) for value in self._given[0]]
            self.kwargs = {name: copies.of(value) for name, value in self._given[1].items()}
        except Exception as error:
            raise self.refusal(
                "an argument has changed, and cannot be copied", "Pass plain lists and dicts."
            ) from error
        self._at_attempt = self._snapshot()
        self.records = [value for value in self._at_attempt.objects.values() if type(value) in self._classes]

    def finish(self) -> None:
        """Pass the last attempt's changes on to the caller's objects. What other code has changed since the conflict stays."""
        if (copies := self._copies) is None:
            return
        unexplained = {(number, key) for number, change in self._withheld.items() for key in _changed_parts(change)}
        for change in self._own_changes():
            target = copies.original(change.value)
            withheld = self._withheld.get(id(target))
            left = [*map(copies.original, change.before)] if withheld is None else withheld.now
            _pass_on(change, target, left, copies)
            unexplained -= {(id(target), key) for key in _changed_parts(change)}
        for number, _ in unexplained:
            if (kind := type(self._withheld[number].value)) not in self._classes:  # their assignments were observed
                _warn_of_leftover(self.function, kind.__name__)

    def refusal(self, reason: str, advice: str) -> UserError:
        """Return the error for a function that cannot run again."""
        return unsaved(UserError, f"{self.function} cannot run again after a conflict, because {reason}", advice)


def _pass_on(change: Change, target: Any, left: Contents, copies: Copies) -> None:  # noqa: ANN401 -- any argument
    """Repeat the change of a copy in the caller's object, wherever that still has what the earlier attempts have `left`."""
    items = [*map(copies.original, change.now)]
    if isinstance(target, dict):
        entries, now = _entries(left), _entries(items)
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


def _entries(contents: Contents) -> dict[Any, Any]:
    return dict(zip(contents[: len(contents) // 2], contents[len(contents) // 2 :], strict=True))


def _changed_parts(change: Change) -> list[Any]:
    """Return the changed keys of a dict. Any other object has one part."""
    if not isinstance(change.value, dict):
        return [None]
    before, now = _entries(change.before), _entries(change.now)
    return [key for key in before | now if not is_same(now.get(key, ...), before.get(key, ...))]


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
        return set(change.value) == set(_entries(change.before))
    return isinstance(change.value, list) and sorted(map(id, change.now)) == sorted(map(id, change.before))
