"""The zxid of the transaction that caused a watch event.

A replica sends the zxid only with the last event of a transaction, so the events before it learn theirs a moment later.
Apache ZooKeeper sends no zxid before version 3.9.
"""

from dataclasses import dataclass

from synod.wire import WatcherEvent


@dataclass(slots=True)
class _Transaction:
    zxid: int | None = None


class _Stamped(WatcherEvent):
    """An event with its transaction. To watchers it is an ordinary `WatcherEvent`."""

    transaction: _Transaction

    def __repr__(self) -> str:
        return repr(WatcherEvent(*self))


class EventZxids:
    """Attaches zxids to the events of one client, in the order of their arrival."""

    __slots__ = ("_open",)

    def __init__(self) -> None:
        self._open = _Transaction()

    def stamp(self, event: WatcherEvent, zxid: int) -> WatcherEvent:
        """Return the event with the zxid of its frame, which is negative if the frame has none."""
        stamped = _Stamped(*event)
        stamped.transaction = self._open
        if zxid > 0:
            self._open.zxid = zxid
            self._open = _Transaction()
        return stamped


def zxid_of(event: WatcherEvent | None) -> int | None:
    """Return the zxid of the transaction that caused an event, or None if it is unknown."""
    return event.transaction.zxid if isinstance(event, _Stamped) else None
