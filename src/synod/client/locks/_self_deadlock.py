"""Detects a task or thread that is about to wait for a lock that it holds itself.

Locks are not reentrant, and the cell cannot tell that two contenders have the same owner. Without this check, a caller
that locks one path through two `Lock` objects would hang. `fences/_lock_owner` defines who the owner is.

| the caller holds the lock through | without a timeout | with a timeout |
|---|---|---|
| an enclosing `async with` | `LocalProtocolError` | `acquire` returns False immediately |
| an earlier `acquire` | `LocalProtocolError` | `acquire` waits, because another task may release the lock |
"""

import asyncio
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from synod.base import LocalProtocolError
from synod.client.fences._lock_owner import caller
lazy from synod.client.connection._lease import Lease

ALREADY_HELD: Final = "This {} already holds the {} through another object, and locks are not reentrant"

_THROUGH_WRITER: Final = (
    "This {} already holds the {} through another object. A writer is waiting for that lock, and this call would "
    "wait for the writer forever"
)

_held_by: Final[WeakKeyDictionary[object, WeakValueDictionary[str, Lease]]] = WeakKeyDictionary()
"""For each owner, the leases of its locks by contender name."""


class Ownership:
    """Records that a task or thread holds a lock, until `end`."""

    __slots__ = ("_held", "_name")

    def __init__(self, owner: object, name: str, lease: Lease) -> None:
        held = _held_by.get(owner)
        if held is None:
            held = _held_by[owner] = WeakValueDictionary()
        held[name] = lease
        self._held = held
        self._name = name

    def is_of(self, owner: object) -> bool:
        """Whether this task or thread is the owner."""
        return _held_by.get(owner) is self._held

    def end(self) -> None:
        """Record that the lock was released."""
        self._held.pop(self._name, None)


def would_deadlock(
    what: str,
    enclosing: set[str],
    *,
    waits_for: Callable[[set[str]], bool],
    waits_through_others: Callable[[set[str]], bool],
    has_timeout: bool,
) -> bool:
    """Return whether the caller's new contender should give up because it would wait for the caller itself.

    Args:
        what: names the lock in the error message.
        enclosing: the contenders of the caller's enclosing `async with` blocks.
        waits_for: whether the new contender must wait for any of the given contenders.
        waits_through_others: whether it must wait for a third contender that waits for one of the given contenders.
        has_timeout: whether the wait has a time limit.

    Raises:
        LocalProtocolError: the caller would wait for itself forever.
    """
    if waits_for(enclosing):
        if has_timeout:
            return True
        raise LocalProtocolError(f"{ALREADY_HELD.format('task', what)}. Use the lock that you already hold.")
    if has_timeout:
        return False
    owner = caller()
    held = {name for name, lease in _held_by.get(owner, {}).items() if not lease.lost.is_set()}
    kind = "task" if isinstance(owner, asyncio.Task) else "thread"
    if held and waits_for(held):
        raise LocalProtocolError(
            f"{ALREADY_HELD.format(kind, what)}. Use the lock that you already hold, or pass a timeout if other code "
            "will release it."
        )
    if held and waits_through_others(held):
        raise LocalProtocolError(
            f"{_THROUGH_WRITER.format(kind, what)}. Use the lock that you already hold, or pass a timeout if the "
            "writer may give up."
        )
    return False
