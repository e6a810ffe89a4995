"""Runs that keep their key after their shard has moved to another instance.

A long run must not delay the move of its whole shard. So the old owner writes an entry for the run to the cell before it releases
the shard, and deletes the entry when the run ends. The new owner finds the entry, and blocks only that key. The entry is
ephemeral: by the time its session expires, the run has been cancelled.

`KeptRun` is the old owner's side, and `find_kept` the new owner's.
"""

import asyncio
import contextlib
import json

from synod.base import NoNode, SynodError
from synod.client import Lease
from synod.client._internal import Contender, start_own_loop, waiting
from synod.framework.runs import published
lazy from synod.client import Cell

from ._queue import REPLACED, Holder, QueueEntry
from ._stalls import why_lease_ended


def _mark(shard: int) -> str:
    return f"__{shard:04x}__"


class KeptRun:
    """The entry of a run that continues on the previous owner of its shard.

    Args:
        cell: a started client.
        directory: of the entries.
        shard: the number of the shard.
        turn: the run.
        instance: the name of this instance, where requests that share the key find the run.
        fenced: whether the store checks the token of every write; if not, the run ends with the lease.
    """

    def __init__(
        self, cell: Cell, directory: str, shard: int, turn: QueueEntry, *, instance: str, fenced: bool
    ) -> None:
        entry = {"key": turn.key, "what": turn.what, "since": turn.since}
        entry["idempotency_key"] = published(turn.idempotency_key)
        self._cell = cell
        self._turn = turn
        self._fenced = fenced
        self._entry = Contender(cell, directory, _mark(shard), json.dumps(entry | {"instance": instance}).encode())
        self._lease: Lease | None = None
        self._listening: asyncio.Task[None] | None = None

    @property
    def name(self) -> str:
        """The name of the entry."""
        return self._entry.name

    @property
    def path(self) -> str:
        """The znode of the entry."""
        return self._entry.path

    async def write(self) -> None:
        """Create the entry; after that, the shard may be given back.

        Raises:
            SessionExpired: the session is over, and with it the hold on the shard.
            NotApplied: the cell has refused; there is no entry.
        """
        await self._entry.join()
        self._lease = self._cell.lease(f"the key {self._turn.key}", session_id=self._entry.session_id)
        self._lease.on_lost(self._lost)
        self._listening = start_own_loop(self._cell, "the watch on a request whose key has moved", self._listen)

    def _lost(self) -> None:
        if not self._fenced:
            self._turn.cancel(why_lease_ended(self._cell), is_lost=True)

    async def _listen(self) -> None:
        """Cancel the run when the new owner asks for it, with a change of the entry, or when the entry is gone."""
        with contextlib.suppress(SynodError):  # the client is closed
            async for change in self._cell.watch(self._entry.path):
                if change.stat is None:
                    self._turn.cancel("another instance may own its key", is_lost=True)
                    return
                if change.stat.version:
                    self._turn.cancel(REPLACED)

    def end(self) -> None:
        """Delete the entry in the background: the run has ended."""
        if self._lease is not None:
            self._lease.let_go()
        if self._listening is not None:
            self._listening.cancel()
        self._entry.leave_soon()


class KeptElsewhere:
    """A run that continues on another instance, as the new owner of its shard sees it."""

    def __init__(self, cell: Cell, path: str, data: bytes) -> None:
        entry = json.loads(data)
        self._cell = cell
        self._data = data
        self.path = path
        self.key = str(entry["key"])
        self.holder = Holder(
            str(entry["what"]), float(entry["since"]), entry.get("idempotency_key"), entry.get("instance", "")
        )

    async def ended(self) -> None:
        """Wait until the run has ended."""
        await waiting.wait_gone(self._cell, self.path)

    async def cancel(self) -> None:
        """Ask the other instance to cancel the run."""
        with contextlib.suppress(SynodError):  # it has ended, or the request that asks will give up
            await self._cell.set(self.path, self._data)  # the new version says it: see `KeptRun`


async def find_kept(cell: Cell, directory: str, shard: int) -> list[KeptElsewhere]:
    """Return the runs that other instances have kept in a shard that this one has just got.

    The lock of the shard must be held: the old owner writes the entries before it releases the lock.

    Raises:
        SynodError: the cell did not answer; the shard must not be served yet.
    """
    names = [name for name in await cell.children(directory) if _mark(shard) in name]
    found = await asyncio.gather(*(_read(cell, waiting.child_of(directory, name)) for name in names))
    return [kept for kept in found if kept is not None]


async def _read(cell: Cell, path: str) -> KeptElsewhere | None:
    try:
        data, _ = await cell.get(path)
    except NoNode:
        return None
    return KeptElsewhere(cell, path, data)
