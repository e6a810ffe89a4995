"""A place in a lock's queue: an ephemeral sequential znode that is always cleaned up, even after lost responses.

Locks, elections, semaphores and double barriers all use it. A contender joins a directory, and keeps its place until it
leaves or its session ends. The sequence number determines the order. It increases with every create in the directory,
and so does the czxid, which serves as the fencing token. Names end as kazoo's do (`<unique name>__lock__<number>`), so
synod and kazoo clients can share a queue.

If the response to a create is lost, the client does not know the sequence number, or whether the znode exists. The
unique prefix lets it find the znode again.

Read `join`, then `_recover` and `leave`.
Ref: kazoo `recipe/lock.py` (the prefix that finds a lost create, after Netflix Curator); Hunt 2010 s2.4.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from synod.base import NoNode, NotApplied, OutcomeUnknown, QuotaExceeded, SessionExpired, SynodError
from synod.client._errors import Unavailable
from synod.client.znodes._directory import (
    NUMBER_RENEW,
    EmptyDirectories,
    missing_containers,
    number_of,
    renew_directory,
)
from synod.client.znodes._waiting import TRANSIENT_ERRORS, backoff, child_of
from synod.wire import (
    CREATE_CONTAINER,
    CREATE_EPHEMERAL,
    CREATE_SEQUENTIAL,
    OPEN_ACL,
    Create,
    GetChildren,
    Reader,
    Stat,
    take_path_stat,
    validate_path,
)

lazy from ._client import LockClient


def queue_of(directory: str) -> str:
    """Return the key under which `Cell.clean_up` tracks all contenders of a directory. No znode has this path."""
    return f"{directory}/"


class Contender:
    """A place in the queue of `directory`.

    Args:
        cell: a started client.
        directory: created if it is missing.
        mark: the text between the name and the sequence number.
        data: a description of this contender that other clients can read.
        name: a unique name; random if empty.
    """

    def __init__(self, cell: LockClient, directory: str, mark: str, data: bytes, *, name: str = "") -> None:
        self.directory = directory
        self.prefix = (name or cell.draw_name()) + mark
        self.name = ""
        self.directory_data = b""  # of the directory, if `join` creates it
        self.expects_directory = True  # otherwise `join` also creates it in its first round trip
        self.has_made_directory = False
        self.czxid = 0
        self.session_id = 0
        self._cell = cell
        self._data = data
        self._sent = False
        self._is_deleted = False
        self._after_listing: Callable[[], None] | None = None

    def prepare(self, *, directory_data: bytes, after_listing: Callable[[], None] | None) -> None:
        """Before `join`, set the data of a new directory, and a function that sends a request right behind each listing."""
        self.directory_data, self._after_listing = directory_data, after_listing

    def note_deleted(self) -> None:
        """Note that a transaction has deleted the znode, so that `leave` sends nothing."""
        self._is_deleted = True

    @property
    def path(self) -> str:
        """The path of its znode, once it has joined."""
        return child_of(self.directory, self.name)

    async def join(self) -> list[str]:
        """Create the znode and list the directory, in one round trip. Return the names, including this contender's.

        Raises:
            NotApplied: the cell rejected the create, so there is no znode.
            SessionExpired: the session has ended, so there is no znode.
        """
        prefix_path = child_of(self.directory, self.prefix)
        validate_path(prefix_path, sequential=True)
        is_renewed = False
        missing = [] if self.expects_directory else [self.directory]
        data = {self.directory: self.directory_data}
        while True:
            # Send nothing while disconnected, so that a caller who gives up has nothing to clean up.
            if self._cell.state != "connected":
                await self._cell.wait_connected()
            self._sent = True
            *made, created, listed = await asyncio.gather(
                *[self._send_create(path, data.get(path, b""), CREATE_CONTAINER) for path in missing],
                self._send_create(prefix_path, self._data, CREATE_EPHEMERAL | CREATE_SEQUENTIAL),
                self._list_once(),
                return_exceptions=True,
            )
            if made and isinstance(made[-1], tuple):
                self.has_made_directory = True
                EmptyDirectories.of(self._cell).made(self.directory, made[-1][1].czxid)
            if isinstance(created, NoNode):
                try:
                    missing = await missing_containers(self._cell, self.directory, made)
                except QuotaExceeded:
                    self._sent = False
                    await self._delete_unused(missing, made)
                    raise  # the caller would wait for room, and not know it
                except TRANSIENT_ERRORS as error:
                    await backoff(self._cell, error)
            elif isinstance(created, Unavailable):
                self._sent = False
            elif isinstance(created, OutcomeUnknown):
                recovered = await self._recover()
                if recovered is not None:
                    self._take(*recovered)
                    return await self.list_names()
            elif (
                isinstance(created, QuotaExceeded)
                and not is_renewed
                and await renew_directory(self._cell, self.directory, after_refusal=True)
            ):
                is_renewed = True  # if the directory had run out of numbers, the next try succeeds
            elif isinstance(created, BaseException):
                self._sent = not isinstance(created, NotApplied)  # a rejected create left no znode
                await self._delete_unused(missing, made)
                raise created
            else:
                self._take(*cast("tuple[str, Stat]", created))
                return listed if isinstance(listed, list) else await self.list_names()

    async def _delete_unused(self, directories: Sequence[str], made: Sequence[object]) -> None:
        """Delete the directories that were just created: the cell never deletes a container that had no child."""
        created = [(path, one[1].czxid) for path, one in zip(directories, made, strict=True) if isinstance(one, tuple)]
        await EmptyDirectories.of(self._cell).unused(created)

    def _take(self, path: str, stat: Stat) -> None:
        self.name = path.rpartition("/")[2]
        self.czxid, self.session_id = stat.czxid, stat.ephemeral_owner

    def _send_create(self, path: str, data: bytes, flags: int) -> asyncio.Future[tuple[str, Stat]]:
        return self._send(Create(path, data, OPEN_ACL, flags, with_stat=True), take_path_stat)

    def _list_once(self) -> Awaitable[list[str]]:
        listing = self._send(GetChildren(self.directory), lambda reader: [*reader.take_strings()])
        if self._after_listing is not None:
            self._after_listing()
        return listing

    def _send[T](self, request: Create | GetChildren, take: Callable[[Reader], T]) -> asyncio.Future[T]:
        """Send a request now, and return its result or any error. A method of `Cell` would cost a task for each request."""
        try:
            return self._cell.submit(request, request.path, take, repeatable=isinstance(request, GetChildren))
        except SynodError as error:
            refused = asyncio.get_running_loop().create_future()
            refused.set_exception(error)
            return refused

    async def list_names(self) -> list[str]:
        """Return the names in the directory, retrying until the cell responds."""
        while True:
            try:
                return await self._list_once()
            except NoNode:
                return []
            except TRANSIENT_ERRORS as error:
                await backoff(self._cell, error)

    async def has_joined(self) -> bool:
        """Find out whether the znode was created, if `join` was interrupted."""
        if not self.name:
            recovered = await self._recover()
            if recovered is not None:
                self._take(*recovered)
        return bool(self.name)

    async def _recover(self) -> tuple[str, Stat] | None:
        """Find the znode of a create whose response was lost.

        After the sync, the create has either been applied or never will be. The znode must belong to this session,
        because a clone of this process may have generated the same prefix.
        """
        while True:
            try:
                await self._cell.sync(self.directory)
                for name in await self._cell.children(self.directory):
                    if name.startswith(self.prefix):
                        path = child_of(self.directory, name)
                        stat = await self._cell.exists(path)
                        if stat is not None and stat.ephemeral_owner == self._cell.session_id:
                            return path, stat
            except NoNode:
                return None
            except TRANSIENT_ERRORS as error:
                await backoff(self._cell, error)
            else:
                return None

    async def leave(self, *, patience: float | None = None) -> None:
        """Delete the znode.

        Args:
            patience: seconds to wait; None uses the client's timeout. The deletion then continues in the background until
                the znode is gone or the session ends.
        """
        if not self._sent:
            return
        done = False
        if self._cell.refusal:  # no response can come soon
            patience = 0
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._cell.timeout if patience is None else patience):
                    await self._remove()
                    done = True
        finally:
            if not done:
                self.leave_soon()

    async def wait_for_earlier(self) -> None:
        """Wait for this client's contenders that are leaving the directory in the background."""
        await self._cell._cleanups.wait(queue_of(self.directory), None)  # noqa: SLF001 -- a part of the client

    def leave_soon_and(self, then: Callable[[], Awaitable[None]]) -> None:
        """Leave in the background, and then call `then`. `wait_for_earlier` waits for both steps."""

        async def work() -> None:
            if self._sent:
                await self._remove()
            await then()

        if self._cell.state != "closed":
            self._cell.clean_up([queue_of(self.directory)], work())

    def leave_soon(self) -> None:
        """Delete the znode in the background."""
        if self._sent and self._cell.state != "closed":
            self._cell.clean_up([queue_of(self.directory)], self._remove())

    async def _remove(self) -> None:
        """Delete the znode; retry until it is gone or the session has ended."""
        while True:
            try:
                if self._is_deleted or not await self.has_joined():
                    break
                await self._cell.delete(self.path)
            except NoNode, SessionExpired:
                break
            except SynodError as error:
                try:
                    await backoff(self._cell, error)
                except SynodError:
                    return  # the client is closed: the end of the session deletes the znode
            else:
                break
        self._sent = False
        EmptyDirectories.of(self._cell).used(self.directory)
        if number_of(self.name) >= NUMBER_RENEW:
            await renew_directory(self._cell, self.directory)
