"""A request that awaits its response, and the events that a `Session` reports to its host."""

from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple

from synod.base import Micros, OutcomeUnknown, SynodError
from synod.wire import CREATE_EPHEMERAL, CREATE_SEQUENTIAL, Create, Multi, Reader, Request, WatcherEvent

from ._error_messages import describe
from ._watches import Watcher

type State = Literal["connecting", "connected", "suspended", "expired", "closed"]

_EPHEMERAL: Final = (CREATE_EPHEMERAL, CREATE_EPHEMERAL | CREATE_SEQUENTIAL)


class Pending:
    """A request that has no response yet.

    `sink` is opaque to the session and belongs to the host. `done` is true once the response has arrived or the caller
    has stopped waiting. `sets_watch` stays true after the watcher was removed, because the server still sets the watch.
    """

    __slots__ = (
        "deadline", "done", "kind", "max_age", "op", "path", "proves", "record", "repeatable", "sent_at", "sets_watch",
        "sink", "take", "watcher", "xid",
    )  # fmt: skip

    def __init__(
        self,
        op: int,
        path: str,
        record: bytes,
        take: Callable[[Reader], Any] | None,
        sink: object,
        deadline: Micros | None,
        watcher: Watcher | None,
        kind: int,
        *,
        repeatable: bool,
    ) -> None:
        self.op = op
        self.max_age: Micros | None = None
        self.path = path
        self.record = record
        self.take = take
        self.sink = sink
        self.deadline = deadline
        self.watcher = watcher
        self.sets_watch = watcher is not None
        self.kind = kind
        self.repeatable = repeatable
        self.proves = not repeatable  # a write: its response shows that the cell has the session
        self.xid = 0
        self.sent_at: Micros  # set when the request is sent
        self.done = False

    @property
    def name(self) -> str:
        """The operation and its path, for messages."""
        return describe(self.op, self.path)

    def unreadable(self, kind: type[SynodError], what: str) -> SynodError:
        """Return the error for a response that cannot be read: a write was done nevertheless."""
        if self.repeatable:
            return kind(f"{self.name}: {what}. Nothing was changed. Request less data at a time.")
        return OutcomeUnknown(f"{self.name}: {what}, but the operation was applied. Read the znode to get the result.")


def makes_ephemerals(request: Request) -> bool:
    """Whether a request creates a znode that lives as long as the session."""
    if isinstance(request, Multi):
        return any(map(makes_ephemerals, request.changes))
    return isinstance(request, Create) and request.flags in _EPHEMERAL


class Answer(NamedTuple):
    """A request has completed, with a value or an error."""

    sink: Any
    value: Any
    error: SynodError | None


class WatchFired(NamedTuple):
    """A watch event for these watchers. It precedes every response that reflects the change."""

    watchers: list[Watcher]
    event: WatcherEvent


class Changed(NamedTuple):
    """The session's state has changed; `reason` says why."""

    state: State
    reason: str


class LeaseExpired(NamedTuple):
    """The lease has expired: from now on, another client may hold the locks of this session."""

    session_id: int


type Event = Answer | WatchFired | Changed | LeaseExpired
