"""Deletes orphans: ephemeral znodes that were created for a caller that no longer waits for them.

If a task is cancelled, or a thread interrupted, while its create is in flight, the znode may still be created. No caller
knows of that znode, so it would block other clients until the session ends. There are two cases:

1. The response arrives. It has the path and the zxid, and `delete_created` deletes exactly that znode.
2. The response is lost as well. `UnconfirmedCreate` searches the session's ephemerals for znodes that match the
   request. It spares every znode that another caller of the same client may have created.

`Cell` sends every request that creates ephemerals through `OrphanCleaner.create`. The rest of this module runs only
after a cancellation or a lost response.

An orphan remains until its session ends in these cases:

- The client has no permission to read or delete the znode.
- Another call in the same session had an unknown outcome for the same znode.
- The response was lost, and the znode's data has changed since, even within the same transaction. Without a response, the
  client recognizes its znode by the data.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from synod.base import NoAuth, NoNode, OutcomeUnknown, SessionExpired, SynodError, Unimplemented, UserError
from synod.wire import (
    CREATE_EPHEMERAL,
    CREATE_SEQUENTIAL,
    Change,
    Create,
    GetEphemerals,
    Multi,
    Reader,
    Request,
    take_children,
)
lazy from synod.client.protocol._session import Session

lazy from ._client import Client

_UNKNOWN_MAX: Final = 256
"""Maximum number of creates with an unknown outcome whose ephemerals the cleanup after a cancelled call spares."""

_RETRY_S: Final = 0.1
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
    created = [result for change, result in zip(changes, results, strict=False) if makes_ephemeral(change)]
    return [path for path in created if isinstance(path, str)]


async def delete_created(cell: Client, paths: Sequence[str], zxid: int) -> None:
    """Delete the ephemerals that a transaction of this client created; retry until they are gone.

    An attempt whose response was lost may have deleted the znode, and another client may have created a new znode at
    the same path. So the znode's czxid and owner are compared before each attempt.
    """
    for path in paths:
        while cell.state != "closed":
            try:
                created = await cell.exists(path)
                if created is None or created.czxid != zxid or created.ephemeral_owner != cell.session_id:
                    break
                # No await since the session was compared: the delete runs in that session or is refused.
                await cell.delete(path)
            except NoNode, NoAuth, SessionExpired, UserError:
                break
            except SynodError:
                await asyncio.sleep(_RETRY_S)
            else:
                break


class OrphanCleaner:
    """Sends one client's requests that create ephemerals, and deletes the ephemerals if their caller is gone."""

    def __init__(self, cell: Client, session: Session) -> None:
        self._cell = cell
        self._session = session
        self._in_flight: dict[asyncio.Future[Any], Request] = {}
        # Creates that raised `OutcomeUnknown` to their callers, with their sessions.
        self._unknown: deque[tuple[int, Request]] = deque(maxlen=_UNKNOWN_MAX)
        self._unconfirmed: list[UnconfirmedCreate] = []
        self._unreported: dict[asyncio.Task[Any] | None, list[UnconfirmedCreate]] = {}  # see `call_for_thread`

    async def create[T](
        self,
        request: Request,
        path: str,
        take: Callable[[Reader], T],
        timeout: float | None,  # noqa: ASYNC109 -- the deadline belongs to the request
        ephemerals: Callable[[T], Sequence[str]] | None,
    ) -> tuple[T, int]:
        """Send a request that creates ephemerals, and return its result and its zxid.

        `ephemerals` extracts the created paths from the result, so that they can be deleted if the caller is cancelled.
        If it is None, the ephemerals stay and the caller is responsible for them.
        """
        future = self._cell.submit(
            request, path, lambda reader: (take(reader), self._session.last_zxid), timeout=timeout
        )
        self._in_flight[future] = request
        future.add_done_callback(self._on_response)
        # The caller wakes two turns after a timeout. A late response in between raises the last zxid to that of its znodes.
        seen: list[int] = []
        if ephemerals is not None:
            future.add_done_callback(lambda _: seen.append(self._session.last_zxid))
        try:
            return await (future if ephemerals is None else asyncio.shield(future))
        except asyncio.CancelledError:
            if ephemerals is None:
                raise
            if future.done():
                self._undo(request, ephemerals, seen, future)
            elif self._session.is_under_way(future):
                future.add_done_callback(partial(self._undo, request, ephemerals, seen))
            else:
                future.cancel()  # it is never sent
            raise
        except OutcomeUnknown:
            if ephemerals is not None:
                if (unreported := self._unreported.get(asyncio.current_task())) is not None:
                    unreported.append(self._track_unconfirmed(request, seen, future))
                self._unknown.append((self._cell.session_id, request))
            raise
        finally:
            del self._in_flight[future]

    def _on_response(self, response: asyncio.Future[tuple[Any, int]]) -> None:
        """Tell the unconfirmed creates which ephemerals belong to another caller, before they find them."""
        self._unconfirmed = [unconfirmed for unconfirmed in self._unconfirmed if not unconfirmed.is_dropped]
        request = self._in_flight.get(response)  # None if this caller was cancelled, too
        if request is not None:
            for unconfirmed in self._unconfirmed:
                _exclude_other(unconfirmed, request, response)

    def _undo[T](
        self,
        request: Request,
        ephemerals: Callable[[T], Sequence[str]],
        seen: Sequence[int],
        response: asyncio.Future[tuple[T, int]],
    ) -> None:
        """Delete the ephemerals of a cancelled call. `seen` has the last zxid at its end, unless it has just ended."""
        if response.cancelled():
            return
        with contextlib.suppress(UserError):  # the client is closed: the end of the session deletes them
            if response.exception() is None:
                result, zxid = response.result()
                created = list(ephemerals(result))
                self._cell.clean_up(created, delete_created(self._cell, created, zxid))
            elif isinstance(response.exception(), OutcomeUnknown):
                self._resolve(self._track_unconfirmed(request, seen, response))

    def _track_unconfirmed[T](
        self, request: Request, seen: Sequence[int], response: asyncio.Future[tuple[T, int]]
    ) -> UnconfirmedCreate:
        """Register a create whose response was lost, so that it learns of the ephemerals of other calls."""
        unconfirmed = UnconfirmedCreate(
            request, after=seen[0] if seen else self._session.last_zxid, session_id=self._cell.session_id
        )
        for future, other in self._in_flight.items():
            if future.done() and future is not response:
                _exclude_other(unconfirmed, other, future)
        for session_id, earlier in self._unknown:
            if session_id == self._cell.session_id:
                unconfirmed.exclude_request(earlier)
        self._unconfirmed.append(unconfirmed)
        return unconfirmed

    def _resolve(self, unconfirmed: UnconfirmedCreate) -> None:
        self._cell.clean_up(unconfirmed.paths, unconfirmed.resolve(self._cell)).add_done_callback(
            lambda _: self._unconfirmed.remove(unconfirmed)
        )

    async def call_for_thread[T](self, call: Callable[[], Awaitable[T]], unreported: list[UnconfirmedCreate]) -> T:
        """Make a call for a thread. If the response is lost, add the create to `unreported`, for `resolve_unreported`.

        The thread may be interrupted after the call has ended, and then never receives its `OutcomeUnknown`.
        """
        task = asyncio.current_task()
        self._unreported[task] = unreported
        try:
            return await call()
        finally:
            del self._unreported[task]

    async def resolve_unreported(self, unreported: Sequence[UnconfirmedCreate]) -> None:
        """Delete the ephemerals of a call whose thread was not told that the outcome is unknown."""
        for unconfirmed in unreported:
            self._resolve(unconfirmed)


class UnconfirmedCreate:
    """A cancelled request whose response was lost, so that it may or may not have created ephemerals.

    Args:
        after: the last zxid that the client had seen before; older znodes cannot be from this request.
    """

    __slots__ = ("_after", "_known", "_lost", "_session_id", "is_dropped", "paths")

    def __init__(self, request: Request, *, after: int, session_id: int) -> None:
        self._lost = ephemerals_in(request)
        self.paths = [lost.path for lost in self._lost]
        self.is_dropped = False  # set by a thread that gets the error after all: its ephemerals stay
        self._after = after
        self._session_id = session_id
        self._known: set[int] = set()

    def exclude_zxid(self, zxid: int) -> None:
        """Spare the ephemerals that another caller created in this transaction."""
        self._known.add(zxid)

    def exclude_request(self, request: Request) -> None:
        """Spare the paths of another caller's request whose response was lost: that caller may look for its znodes.

        Sequential znodes are distinguished by their data.
        """
        for other in ephemerals_in(request):
            self._lost = [
                lost
                for lost in self._lost
                if lost.path != other.path
                or (lost.flags & CREATE_SEQUENTIAL and (lost.data or b"") != (other.data or b""))
            ]

    async def resolve(self, cell: Client) -> None:
        """Delete the ephemerals if they were created; retry until they are gone."""
        while self._lost and cell.state != "closed":
            try:
                await cell.sync()  # after this they were created, or never will be
                if cell.session_id != self._session_id:
                    return
                for prefix in dict.fromkeys(lost.path for lost in self._lost):
                    for path in await cell.submit(GetEphemerals(prefix), prefix, take_children, repeatable=True):
                        await self._delete(cell, prefix, path)
            except NoNode, NoAuth, SessionExpired, Unimplemented, UserError:
                return
            except SynodError:
                await asyncio.sleep(_RETRY_S)
            else:
                return

    async def _delete(self, cell: Client, prefix: str, path: str) -> None:
        """Delete an ephemeral of this session if it is the one that was asked for at a path or prefix."""
        if not self._requested_data(prefix, path):
            return
        try:
            data, stat = await cell.get(path)
        except NoNode, NoAuth:  # it was another caller's, or cannot be compared
            return
        if data in self._requested_data(prefix, path) and stat.czxid > self._after and stat.czxid not in self._known:
            await delete_created(cell, [path], stat.czxid)

    def _requested_data(self, prefix: str, path: str) -> list[bytes]:
        """Return the data of the unconfirmed creates that may have produced this znode."""
        return [
            lost.data or b""
            for lost in self._lost
            if lost.path == prefix and (path[:-10] if lost.flags & CREATE_SEQUENTIAL else path) == prefix
        ]


def _exclude_other(unconfirmed: UnconfirmedCreate, request: Request, response: asyncio.Future[tuple[Any, int]]) -> None:
    """Make an unconfirmed create spare whatever another caller's request has created, or may have created."""
    if response.cancelled():
        return
    if response.exception() is None:
        unconfirmed.exclude_zxid(response.result()[1])
    elif isinstance(response.exception(), OutcomeUnknown):
        unconfirmed.exclude_request(request)
