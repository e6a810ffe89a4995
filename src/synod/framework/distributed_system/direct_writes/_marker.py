"""One proof that none of a batch's locks has a contender, in place of a proof for each key.

A contender of any release needs its lock's directory. A `check` cannot see the children of the namespace, but each creation among
them advances the number that the next sequential child gets. A *marker* is an ephemeral sequential child. A system creates one,
and then looks for the directories of its keys. Each transaction begins with:

    create   the next marker
    check    the marker whose number is one higher   fails if anybody has created a directory since the old marker
    delete   the old marker                          fails if the namespace was deleted meanwhile, and counts from 0 again

So a key that had no directory behind the first marker has had none since. Every write of another client creates a directory or a
marker, so the key is also still as it was read, unless it has expired. Imports, restores and `synod state --set` create neither, but they
run only while no system has a receipt (`_direct_commits`).

The proof fails while others lock or write in the namespace. Some batches then do without a marker.
"""

import asyncio
import contextlib
from typing import Final

from synod.base import NoAuth, NoNode, QuotaExceeded, SynodError, UserError
from synod.client._internal import directories
from synod.framework.key_locks import MARKER
from synod.framework.state.cell import REQUEST_S, CellStore
from synod.wire import CREATE_EPHEMERAL_SEQUENTIAL, Change, Check, Create, Delete, GetEphemerals, take_children

_NUMBER_MAX: Final = (1 << 31) - 3
"""Apache ZooKeeper's counter stops at 2^31 - 1, so the next marker's number proves something only if it is lower than that."""

_LISTED_MAX: Final = 2000  # a longer listing costs more than to read the directories of one batch
_PAUSE_BATCHES_MAX: Final = 16  # so a busy namespace wastes one transaction in 17
_RETRY_S: Final = 0.1


class Marker:
    """The marker of one system, which one batch uses at a time."""

    def __init__(self, store: CellStore, namespace: str) -> None:
        self._store, self._cell, self._namespace = store, store.cell, namespace
        self._prefix: str | None = None  # while a marker may exist
        self._number: int | None = None
        self._listed: frozenset[str] | None = None
        self._pause_batches = self._batches_to_skip = 0

    @property
    def is_placed(self) -> bool:
        """Whether the next transaction can use `proof`."""
        return self._number is not None

    @property
    def listed(self) -> frozenset[str] | None:
        """The names of the locks that may have a directory. None means any lock."""
        return self._listed

    async def place(self) -> None:
        """Create a marker, unless there is one or it would probably fail. Raise `SynodError` if the cell is silent."""
        if self.is_placed:
            return
        if self._batches_to_skip:
            self._batches_to_skip -= 1
            return
        try:
            await self._create()
        except NoAuth, NoNode, QuotaExceeded:  # the last also if the namespace has run out of numbers
            self.note_failure()

    async def _create(self) -> None:
        cell = self._cell
        if (stat := await cell.exists(self._namespace, timeout=REQUEST_S)) is None:
            await directories.make_directory(cell, self._namespace)
        prefix = self._prefix = f"{self._namespace}/{MARKER}{next(self._store.write_ids):016x}-"
        path = await cell.create(prefix, ephemeral=True, sequential=True, timeout=REQUEST_S)
        if stat is None or stat.children_count <= _LISTED_MAX:
            names = await cell.children(self._namespace, timeout=REQUEST_S)
            self._listed = frozenset(names) - {path.rpartition("/")[2]}
        self._continue_at(int(path.removeprefix(prefix)))

    def _continue_at(self, number: int) -> None:
        if 0 <= number <= _NUMBER_MAX:
            self._number = number
        else:
            self.note_failure()

    def proof(self, *, is_last: bool) -> list[Change]:
        """Return the first operations of a transaction. The last transaction leaves no marker."""
        assert self._prefix is not None
        assert self._number is not None
        old, new = (f"{self._prefix}{number:010d}" for number in (self._number, self._number + 1))
        is_next = Delete(new) if is_last else Check(new)
        return [Create(self._prefix, flags=CREATE_EPHEMERAL_SEQUENTIAL), is_next, Delete(old)]

    def note_applied(self, *, is_last: bool) -> None:
        """Continue after a transaction with `proof`."""
        assert self._number is not None
        self._pause_batches = 0
        if is_last:
            self._prefix = self._number = self._listed = None
        else:
            self._continue_at(self._number + 1)

    def note_failure(self) -> None:
        """Do without a marker for some batches, and for twice as many if the next marker fails too."""
        self._batches_to_skip = self._pause_batches = min(2 * self._pause_batches or 1, _PAUSE_BATCHES_MAX)
        self.discard()

    def discard(self) -> None:
        """Delete the marker in the background, if there is one. It blocks nobody, but keeps the namespace's directory."""
        prefix, self._prefix, self._number, self._listed = self._prefix, None, None, None
        if prefix is not None:
            with contextlib.suppress(UserError):  # the client is closed, which has ended its session
                self._cell.clean_up([prefix], self._delete(prefix))

    async def _delete(self, prefix: str) -> None:
        """After a lost response, the marker's number is not known."""
        cell = self._cell
        while not cell.is_closed:
            try:
                await cell.sync()
                for path in await cell.submit(GetEphemerals(prefix), prefix, take_children, repeatable=True):
                    await cell.delete(path)
            except NoNode, NoAuth, UserError:
                return
            except SynodError:
                await asyncio.sleep(_RETRY_S)
            else:
                return
