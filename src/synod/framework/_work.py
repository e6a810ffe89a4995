"""Code that holds records outside a transaction, and has an end: a task, a run of a job, a WebSocket or a script.

Such code may change a record and `put` it much later, so only its end can tell that a change is lost. Failing at the assignment
would also repeat what a task has done before it, such as sending a mail. Jobs and tables do not import each other, so both use this
module. Start with `checked_work`.
"""

import contextlib
from collections import OrderedDict
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final, Protocol

from synod.base import UserError
from synod.runtime.contexts import uninherited

_KEYS_MAX: Final = 1000
"""For so many records beyond those that it holds, the work remembers what is stored. It remembers as many lost changes."""

_FORMS_MAX: Final = 4
"""Of each record. A change that was saved is not lost by a later commit."""


class UnsavedChange(UserError):
    """Code has changed something that no commit saves. Running it again would not help."""


class Change(Protocol):
    """What has changed in a record. A form is the JSON of a record, or `ABSENT`."""

    @property
    def template(self) -> str:
        """That of the record's table. The key may be a secret, such as a token."""

    @property
    def place(self) -> object:
        """The table and the key."""

    @property
    def before(self) -> object:
        """The form without the change."""

    def is_in(self, form: object) -> bool:
        """Return whether a stored record has the changed values too, or is deleted."""


class HeldRecord(Protocol):
    """A record that some work may have changed."""

    def leave(self, work: Work) -> None:
        """Tell the work of a change, because it ends."""


ABSENT: Final = sentinel("ABSENT")
"""The form of a record that does not exist."""


class Work:
    """One run of such code. Any thread may use it.

    Args:
        name: for messages.
        is_script: whether its records count as a cache of the process, which requests may use while it runs.
        is_bounded: whether it has a time limit. Other work may never end, so its changes are also logged.

    Attributes:
        held: the records that it has loaded or assigned to, for as long as they are watched.
    """

    def __init__(self, name: str, *, is_script: bool = False, is_bounded: bool = False) -> None:
        self.name, self.is_script, self.is_bounded = name, is_script, is_bounded
        self.is_running = True
        self.held: set[HeldRecord] = set()
        self._stored: OrderedDict[object, tuple[object, ...]] = OrderedDict()  # the newest form first
        self._lost: dict[object, Change] = {}

    def note_stored(self, place: object, form: object, *, is_own: bool = True) -> None:
        """Note what the work has loaded or committed. It may have saved a change through another object of that record.

        What other code has seen counts only for a record that this work has recently used.
        """
        earlier = self._stored.pop(place, ())
        if not earlier and not is_own:
            return
        self._stored[place] = earlier if earlier and earlier[0] == form else (form, *earlier)[:_FORMS_MAX]
        if len(self._stored) > _KEYS_MAX + len(self.held):
            self._stored.popitem(last=False)
        if (change := self._lost.get(place)) is not None and change.is_in(form):
            self._lost.pop(place, None)

    def has_stored(self, change: Change) -> bool:
        """Return whether the work has seen the changed values in the store, since it has loaded the record."""
        for form in self._stored.get(change.place, ()):
            if change.is_in(form):
                return True
            if form == change.before:
                break
        return False

    def note_change(self, change: Change) -> None:
        """Note a change to an object that can no longer be passed to `put`."""
        if not self.has_stored(change) and len(self._lost) < _KEYS_MAX:
            self._lost[change.place] = change

    def end(self) -> UnsavedChange | None:
        """Return the error of the work, if it has lost a change."""
        for record in [*self.held]:
            record.leave(self)
        lost, self.is_running = [*self._lost.values()], False
        self.held, self._stored, self._lost = set(), OrderedDict(), {}
        if not lost:
            return None
        return UnsavedChange(
            f"{self.name} changed a record of {lost[0].template} outside a transaction, and that change was not saved. "
            "What it has done otherwise stays done. Load and change the record in a function with @app.transaction, or "
            "pass the record to one that puts it. To build a result, change a copy."
        )


CURRENT_WORK: Final[ContextVar[Work | None]] = uninherited(ContextVar("synod_work", default=None))
"""Each request resets it, because a script may serve requests in its own context."""


def current_work() -> Work | None:
    """Return the work that the calling code belongs to, unless that has ended."""
    work = CURRENT_WORK.get()
    return work if work is not None and work.is_running else None


@contextlib.contextmanager
def checked_work(work: Work) -> Iterator[None]:
    """Raise `UnsavedChange` after a body that would otherwise succeed, although it has lost a change."""
    before = CURRENT_WORK.set(work)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # the garbage collector or a fixture may end the body in any context
            CURRENT_WORK.reset(before)
        error = work.end()
    if error is not None:
        raise error


def checked_script(name: str) -> contextlib.AbstractContextManager[None]:
    """Do that for a block of a script. Inside other work, only the end of that work counts."""
    return checked_work(Work(name, is_script=True)) if current_work() is None else contextlib.nullcontext()
