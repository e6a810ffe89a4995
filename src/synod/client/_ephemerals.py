"""Delete the ephemerals that a call has created for a caller that no longer waits for them.

The caller was cancelled, or its thread interrupted, while the request was under way. It does not know of the znode, so
nothing else would delete it before the session ends. Read `delete_made`, then `Doubt.settle`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from synod.base import NoAuth, NoNode, SessionExpired, SynodError, Unimplemented, UserError
from synod.wire import (
    CREATE_EPHEMERAL,
    CREATE_SEQUENTIAL,
    Change,
    Create,
    GetEphemerals,
    Multi,
    Request,
    take_children,
)

if TYPE_CHECKING:
    from ._cell import Cell

_AGAIN_S: Final = 0.1
"""Pause in seconds between two attempts to delete an ephemeral whose caller was cancelled."""


def makes_ephemeral(change: Change) -> bool:
    """Whether a change creates an ephemeral."""
    return isinstance(change, Create) and change.flags in (CREATE_EPHEMERAL, CREATE_EPHEMERAL | CREATE_SEQUENTIAL)


def ephemerals_in(request: Request) -> list[Create]:
    """Return the changes of a request that create ephemerals."""
    changes = request.changes if isinstance(request, Multi) else (request,)
    return [change for change in changes if isinstance(change, Create) and makes_ephemeral(change)]


def ephemerals_of(changes: Sequence[Change], results: Sequence[object]) -> list[str]:
    """Return the paths of the ephemerals that a transaction has created; none when it was refused."""
    made = [result for change, result in zip(changes, results, strict=False) if makes_ephemeral(change)]
    return [path for path in made if isinstance(path, str)]


async def delete_made(cell: Cell, paths: Sequence[str], zxid: int) -> None:
    """Delete the ephemerals that a transaction of this client has created; retry until they are gone.

    An attempt whose answer was lost may have deleted the znode, and another client may have created a new one at the
    same path. So the znode's czxid and owner are compared before each attempt.
    """
    for path in paths:
        while cell.state != "closed":
            try:
                made = await cell.exists(path)
                if made is None or made.czxid != zxid or made.ephemeral_owner != cell.session_id:
                    break
                # No await since the session was compared: the delete runs in that session or is refused.
                await cell.delete(path)
            except (NoNode, NoAuth, SessionExpired, UserError):
                break
            except SynodError:
                await asyncio.sleep(_AGAIN_S)
            else:
                break


class Doubt:
    """A cancelled call that may have created ephemerals: the answer to it was lost.

    Args:
        request: of the call.
        after: the last zxid that the client had seen before.
    """

    __slots__ = ("_after", "_known", "_lost", "_session_id", "is_dropped", "paths")

    def __init__(self, request: Request, *, after: int, session_id: int) -> None:
        self._lost = ephemerals_in(request)
        self.paths = [lost.path for lost in self._lost]
        self.is_dropped = False  # set by a thread that gets the error after all: its ephemerals stay
        self._after = after
        self._session_id = session_id
        self._known: set[int] = set()

    def others_made(self, zxid: int) -> None:
        """Note that another caller has created ephemerals since."""
        self._known.add(zxid)

    def others_found(self, request: Request) -> None:
        """Note that another caller has lost an answer, and may know of an ephemeral at the same path: it stays.

        Sequential ones are told apart by their data.
        """
        for other in ephemerals_in(request):
            self._lost = [
                lost
                for lost in self._lost
                if lost.path != other.path
                or (lost.flags & CREATE_SEQUENTIAL and (lost.data or b"") != (other.data or b""))
            ]

    async def settle(self, cell: Cell) -> None:
        """Delete the ephemerals if they were created; retry until they are gone."""
        while self._lost and cell.state != "closed":
            try:
                await cell.sync()  # after this they were created, or never will be
                if cell.session_id != self._session_id:
                    return
                for prefix in dict.fromkeys(lost.path for lost in self._lost):
                    for path in await cell.submit(GetEphemerals(prefix), prefix, take_children, repeatable=True):
                        await self._delete(cell, prefix, path)
            except (NoNode, NoAuth, SessionExpired, Unimplemented, UserError):
                return
            except SynodError:
                await asyncio.sleep(_AGAIN_S)
            else:
                return

    async def _delete(self, cell: Cell, prefix: str, path: str) -> None:
        """Delete an ephemeral of this session if it is the one that was asked for at a path or prefix."""
        if not self._asked_for(prefix, path):
            return
        try:
            data, stat = await cell.get(path)
        except (NoNode, NoAuth):  # it was another caller's, or cannot be compared
            return
        if data in self._asked_for(prefix, path) and stat.czxid > self._after and stat.czxid not in self._known:
            await delete_made(cell, [path], stat.czxid)

    def _asked_for(self, prefix: str, path: str) -> list[bytes]:
        """Return the data of the creates in doubt that may have made this znode."""
        return [
            lost.data or b""
            for lost in self._lost
            if lost.path == prefix and (path[:-10] if lost.flags & CREATE_SEQUENTIAL else path) == prefix
        ]
