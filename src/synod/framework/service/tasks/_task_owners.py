"""Where tasks run, and how they get there while the ports between the instances are closed.

A task runs only at the owner of its random key, which keeps two attempts apart. It is filed in that key's bucket, so the owner
finds it without help. The sender forwards a task only to save it the wait for a scan.

    while an owner cannot be reached   what happens
    ---------------------------------  --------------------------------------------------------------------------------
    at the other instances             they leave its tasks alone. Postponing one would make a running attempt fail
    at that owner                      it scans more often. It learns of the problem from the probes of other instances

A stored task may also be in a random bucket. Such a task cannot be moved, because the bucket is part of its idempotency
key. The owner of that bucket forwards it, so it waits while the ports are closed.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from synod.base import SynodError
from synod.formats.services import shard_of
from synod.framework.shards import Ownership

from ._failure_log import FailureLog

_log = logging.getLogger("synod.state")

_AVOID_S: Final = 10.0
"""For so long, no task is forwarded to an unreachable owner. Each attempt takes seconds, and delays this instance's own tasks."""


class OwnerUnreachable(SynodError):
    """There is no connection to the instance named `owner`, which may be running the task nevertheless."""

    def __init__(self, function: str, *, owner: str) -> None:
        super().__init__(f"the instance {owner}, which runs the task {function}, cannot be reached")
        self.owner = owner


class TaskOwners:
    """What one instance knows about the owners of tasks. The call of a keyed function is not a task here."""

    def __init__(self, ownership: Ownership, task_key: Callable[[str], str | None]) -> None:
        self._ownership = ownership
        self._key_of = task_key
        self._unreachable: set[str] = set()
        self._failure_log = FailureLog()

    def is_own(self, to: str) -> bool:
        """Return whether the target of a call is a task that runs in this instance."""
        key, shards = self._key_of(to), self._ownership.shards
        return key is not None and shards[shard_of(key, len(shards))].queue.is_open

    def is_unreachable(self, to: str) -> bool:
        """Return whether the target of a call is a task whose owner could not be reached just now."""
        if not self._unreachable or (key := self._key_of(to)) is None:
            return False
        owner = self._ownership.directory.owner_of(key)
        return owner is not None and owner.name in self._unreachable

    def note_unreachable(self, error: OwnerUnreachable) -> None:
        """Avoid an owner for a while."""
        if error.owner not in self._unreachable:
            self._unreachable.add(error.owner)
            asyncio.get_running_loop().call_later(_AVOID_S, self._unreachable.discard, error.owner)
        if self._failure_log.allows("", error):
            _log.warning(
                "%s: %s. That instance or its successor finds its tasks in the store, so they may start later. If it "
                "is still running, open the internal ports in the firewall between the instances.",
                self._ownership.directory.service,
                error,
            )
