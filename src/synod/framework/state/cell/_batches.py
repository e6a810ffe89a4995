"""Sends the loads and the saves of one turn of the event loop together, because a request costs far more than its parts.

    calls      requests to the cell
    ---------  ---------------------------------------------
    `read`     `sync`, and one `multiRead` of all znodes; a read-only client omits the `sync`
    `commit`   one transaction with the operations of all

Nothing waits for a batch to fill. The members of a batch that the cell rejects are sent again one by one, so that no
request fails because of another.

Each save keeps its own fence and a batch is atomic, so the argument of `_cell_store` still holds. After a lost
response, each member resolves its outcome alone. A rejection costs the other members a second round trip, which is
common in a full service. Holding a batch back until the previous one is confirmed gains nothing, and adds a round trip
over distance.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterator
from functools import partial
from typing import Final, TypeVar

from synod.base import NotApplied, RemoteProtocolError, SynodError, error_for_code
from synod.client import Cell, Unavailable
from synod.framework.state import Holder
from synod.wire import ERR_NO_NODE, OP_ERROR, OP_GET_DATA, Change, Check, GetData, Multi, MultiRead, Reader, Sync

REQUEST_S: Final = 3.0
"""Maximum wait for one response of the cell: longer than an election, and shorter than the lease of an instance."""

MEMBERS_MAX: Final = 12
"""Maximum number of loads or saves in a batch. So many of the largest states and stored responses fit into a frame."""

Found = tuple[bytes, int, int, int] | None
"""The value, the version, the `mtime` and the owner of a znode, or None if it does not exist."""

_Read = tuple[asyncio.Future[list[Found]], list[str]]
_Commit = tuple[asyncio.Future[bool], Holder, list[Change]]
_Member = TypeVar("_Member", _Read, _Commit)

_RESULT: Final = struct.Struct(">i5xi")  # of one read: the operation, and the length of the value or an error code
_STAT: Final = struct.Struct(">24xqi8xq16x")  # its `mtime`, version and owner


class Batches:
    """The loads and saves that wait for the end of this turn of the event loop.

    Args:
        cell: a started client.
        syncs: False allows stale reads.
    """

    def __init__(self, cell: Cell, *, syncs: bool = True) -> None:
        self._cell = cell
        self._syncs = syncs and not cell.read_only
        self._loop = asyncio.get_running_loop()
        self._reads: list[_Read] = []
        self._commits: list[_Commit] = []

    def read(self, paths: list[str]) -> asyncio.Future[list[Found]]:
        """Read one or two znodes, behind a `sync`: ZooKeeper and `reads = "sequential"` allow stale reads."""
        if not (self._reads or self._commits):
            self._loop.call_soon(self._flush)
        found: asyncio.Future[list[Found]] = self._loop.create_future()
        self._reads.append((found, paths))
        return found

    def commit(self, holder: Holder, changes: list[Change]) -> asyncio.Future[bool]:
        """Try to apply changes, on the condition that the holder's fence exists.

        Returns:
            Whether they were applied. After False, send them alone, which tells why if they are rejected again.

        Raises:
            Unavailable: nothing was sent.
            OutcomeUnknown: the response was lost or late.
        """
        if not (self._reads or self._commits):
            self._loop.call_soon(self._flush)
        is_applied: asyncio.Future[bool] = self._loop.create_future()
        self._commits.append((is_applied, holder, changes))
        return is_applied

    def _flush(self) -> None:
        reads, commits, self._reads, self._commits = self._reads, self._commits, [], []
        for loads in _batches_of(reads):  # first, because a read waits for the writes before it
            self._send_reads(loads)
        for saves in _batches_of(commits):
            self._send_commits(saves)

    def _send_reads(self, batch: list[_Read]) -> None:
        request = MultiRead(tuple([GetData(path) for _, paths in batch for path in paths]))
        synced: asyncio.Future[None] | None = None
        try:
            if self._syncs:
                synced = self._cell.submit(Sync("/"), "/", None, timeout=REQUEST_S, repeatable=True)
            take = partial(_take_values, len(request.reads))
            reply = self._cell.submit(request, batch[0][1][0], take, timeout=REQUEST_S, repeatable=True)
        except SynodError as error:
            if synced is not None:
                synced.cancel()
            self._fail_reads(batch, error)
        else:
            reply.add_done_callback(partial(self._on_read, batch, synced))

    def _on_read(
        self, batch: list[_Read], synced: asyncio.Future[None] | None, reply: asyncio.Future[list[Found] | int]
    ) -> None:
        error = reply.exception()
        if synced is not None and not synced.cancel():  # it is done, unless the read has failed first
            error = synced.exception() or error
        if error is not None:
            self._fail_reads(batch, error)
        elif isinstance(values := reply.result(), int):
            paths = " or ".join(batch[0][1])
            self._fail_reads(batch, error_for_code(values, f"{paths} cannot be read (error {values}). Check its ACL."))
        else:
            at = 0
            for found, paths_read in batch:
                if not found.done():
                    found.set_result(values[at : at + len(paths_read)])
                at += len(paths_read)

    def _fail_reads(self, batch: list[_Read], error: BaseException) -> None:
        for found, paths in batch:
            if len(batch) > 1 and not isinstance(error, Unavailable):
                self._send_reads([(found, paths)])
            elif not found.done():
                found.set_exception(error)

    def _send_commits(self, batch: list[_Commit]) -> None:
        operations: list[Change] = []
        try:
            for _, holder, changes in batch:
                # Only now: a run that outlives its shard gets another fence just before the old one is deleted.
                operations += (Check(holder.fence()), *changes)
            reply = self._cell.submit(Multi(tuple(operations)), "", _take_is_applied, timeout=REQUEST_S)
        except SynodError:
            for is_applied, _, _ in batch:
                is_applied.set_result(False)
        else:
            reply.add_done_callback(partial(_on_committed, batch))


def _batches_of(members: list[_Member]) -> Iterator[list[_Member]]:
    """Yield the members that have not been canceled, some at a time."""
    waiting = [member for member in members if not member[0].done()]
    for first in range(0, len(waiting), MEMBERS_MAX):
        yield waiting[first : first + MEMBERS_MAX]


def _on_committed(batch: list[_Commit], reply: asyncio.Future[bool]) -> None:
    error = reply.exception()
    for is_applied, _, _ in batch:
        if is_applied.done():
            continue
        if error is None:
            is_applied.set_result(reply.result())
        elif isinstance(error, NotApplied) and not isinstance(error, Unavailable):
            is_applied.set_result(False)
        else:
            is_applied.set_exception(error)


def _take_is_applied(reader: Reader) -> bool:
    """Read the response to a transaction. If it was rejected, each of its results is an error."""
    return reader.take_int() != OP_ERROR


def _take_values(count: int, reader: Reader) -> list[Found] | int:
    """Read the response to a `multiRead`, or its first error code. `take_multi` would make nine calls for each znode."""
    data, at = reader.data, reader.at
    values: list[Found] = []
    try:
        for _ in range(count):
            op, number = _RESULT.unpack_from(data, at)
            at += _RESULT.size
            if op == OP_GET_DATA:
                end = at + number if number > 0 else at
                mtime_ms, version, owner = _STAT.unpack_from(data, end)
                values.append((data[at:end], version, mtime_ms, owner))
                at = end + _STAT.size
            elif op != OP_ERROR:
                raise RemoteProtocolError(f"a multiRead has a result of the unknown type {op}")
            elif number == ERR_NO_NODE:
                values.append(None)
            else:
                return int(number)
    except struct.error:
        raise RemoteProtocolError("a multiRead has too few results") from None
    return values
