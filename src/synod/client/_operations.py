"""The operations of a cell, as methods: each one makes one or more requests, and needs nothing else of the client.

Read `get`, then `create_stat`, which retries and cleans up, then `_multi`. `_requests` sends the requests.
"""

# ruff: noqa: ASYNC109 - the deadline belongs to the request, and also holds while that waits for a connection
from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from synod.base import (
    BadArguments,
    ConfigError,
    Micros,
    NoAuth,
    NodeExists,
    NoNode,
    NotApplied,
    NotEmpty,
    OutcomeUnknown,
    SynodError,
    UserError,
)
from synod.wire import (
    ACL,
    CREATE_CONTAINER,
    CREATE_EPHEMERAL,
    CREATE_SEQUENTIAL,
    CREATE_TTL,
    CREATE_TTL_SEQUENTIAL,
    ERR_NODE_EXISTS,
    ERR_RUNTIME_INCONSISTENCY,
    OK,
    OP_WHO_AM_I,
    OPEN_ACL,
    VERSION_ANY,
    Bare,
    Create,
    Delete,
    Exists,
    GetACL,
    GetChildren,
    GetData,
    Id,
    Multi,
    MultiResult,
    Reader,
    Request,
    SetACL,
    SetData,
    Stat,
    Sync,
    take_acl,
    take_children_stat,
    take_data,
    take_ids,
    take_multi,
    take_path,
    take_path_stat,
    take_stat,
    validate_path,
)
from synod.wire import (
    Change as WireChange,
)

from ._arguments import credentials_bytes, text
from ._ephemerals import Doubt, delete_made, ephemerals_of, makes_ephemeral
from ._errors import Unavailable
from ._explain import refused
from ._requests import Requests
from ._transaction import Transaction
from ._watch import Changes
from ._watches import CHILD, Watcher

_log = logging.getLogger("synod.client._operations")

T = TypeVar("T")

DELETES_AT_ONCE: Final = 500
"""Maximum number of deletes in flight: enough to hide the round trip, few enough not to block other requests."""


class Operations(Requests):
    """The methods of `Cell` that read, change and watch znodes."""

    # -- znodes ---------------------------------------------------------------------------------------

    async def get(
        self,
        path: str,
        *,
        watch: Watcher | None = None,
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> tuple[bytes, Stat]:
        """Return a znode's data and stat.

        Args:
            path: of the znode.
            watch: called once, when the data changes, the znode is deleted, or the session ends.
            max_age: in seconds: how old the state may be at the moment at which the replica gets the request. For
                clients that only read, and for a cell with `reads = "sequential"`.
            timeout: in seconds; None uses the client's timeout.

        Raises:
            NoNode: there is no such znode.
            TooOld: the state is older than `max_age`, and the replica hears no leader or is far behind.
        """
        validate_path(path)
        request = GetData(path, watch is not None)
        return await self._call(request, path, take_data, timeout, watcher=watch, repeatable=True, max_age=max_age)

    async def exists(
        self,
        path: str,
        *,
        watch: Watcher | None = None,
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> Stat | None:
        """Return a znode's stat, or None if there is no such znode; `watch` is set in both cases. See `get`."""
        validate_path(path)
        request = Exists(path, watch is not None)
        try:
            return await self._call(request, path, take_stat, timeout, watcher=watch, repeatable=True, max_age=max_age)
        except NoNode:
            return None

    async def children(
        self,
        path: str,
        *,
        watch: Watcher | None = None,
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> list[str]:
        """Return the names of a znode's children, sorted. See `get`.

        Raises:
            NoNode: there is no such znode.
        """
        return (await self.children_stat(path, watch=watch, max_age=max_age, timeout=timeout))[0]

    async def children_stat(
        self,
        path: str,
        *,
        watch: Watcher | None = None,
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> tuple[list[str], Stat]:
        """Return the names of a znode's children, sorted, and the znode's own stat. See `get`.

        Raises:
            NoNode: there is no such znode.
        """
        validate_path(path)
        request = GetChildren(path, watch is not None, with_stat=True)
        names, stat = await self._call(
            request, path, take_children_stat, timeout, watcher=watch, kind=CHILD, repeatable=True, max_age=max_age
        )
        return sorted(names), stat

    async def set(self, path: str, data: bytes, *, version: int = VERSION_ANY, timeout: float | None = None) -> Stat:
        """Replace a znode's data.

        Args:
            path: of the znode.
            data: the new content.
            version: the version that the znode must have; -1 accepts any.
            timeout: in seconds; None uses the client's timeout.

        Raises:
            NoNode, BadVersion: nothing was changed.
            OutcomeUnknown: the data may have been replaced.
        """
        validate_path(path)
        return await self._call(SetData(path, data, version), path, take_stat, timeout)

    async def create(
        self,
        path: str,
        data: bytes = b"",
        *,
        ephemeral: bool = False,
        sequential: bool = False,
        container: bool = False,
        ttl_ms: int | None = None,
        makepath: bool = False,
        acl: Sequence[ACL] = OPEN_ACL,
        timeout: float | None = None,
    ) -> str:
        """Create a znode and return its path, which for a sequential one includes the number.

        Args:
            path: of the znode; for a sequential one, the part before the number.
            data: its content.
            ephemeral: the cell deletes the znode when the session ends.
            sequential: the cell appends a rising number of ten digits to the path.
            container: the cell deletes the znode some time after its last child was deleted.
            ttl_ms: the cell deletes the znode when it has had no children and no change for this time.
            makepath: create missing parents as well.
            acl: the access control list of the znode, and of parents that are created.
            timeout: in seconds; None uses the client's timeout.

        Raises:
            NodeExists, NoNode: nothing was created.
            OutcomeUnknown: the znode may have been created.
        """
        path, _ = await self.create_stat(
            path,
            data,
            ephemeral=ephemeral,
            sequential=sequential,
            container=container,
            ttl_ms=ttl_ms,
            makepath=makepath,
            acl=acl,
            timeout=timeout,
        )
        return path

    async def create_stat(
        self,
        path: str,
        data: bytes = b"",
        *,
        ephemeral: bool = False,
        sequential: bool = False,
        container: bool = False,
        ttl_ms: int | None = None,
        makepath: bool = False,
        acl: Sequence[ACL] = OPEN_ACL,
        timeout: float | None = None,
        give_back: bool = True,
    ) -> tuple[str, Stat]:
        """As `create`, but return the new znode's stat as well.

        If the caller is cancelled, an ephemeral that was created nevertheless is deleted. With `give_back=False` it
        stays: recipes look for it themselves.
        """
        validate_path(path, sequential=sequential)
        flags = _flags(ephemeral=ephemeral, sequential=sequential, container=container, ttl_ms=ttl_ms)
        acl = tuple(acl)
        request = Create(path, data, acl, flags, with_stat=True, ttl_ms=ttl_ms)
        until = self._deadline(timeout)
        while True:
            try:
                if not ephemeral:
                    return await self._call(request, path, take_path_stat, self._left(until))
                made = _path_in if give_back else None
                return (await self._hold(request, path, take_path_stat, self._left(until), made))[0]
            except NodeExists:
                if not await self._wait_clean(path, self._left(until)):
                    raise
            except NoNode:
                if not makepath:
                    raise
                await self.ensure_path(path.rpartition("/")[0], acl=acl, timeout=self._left(until))

    async def ensure_path(self, path: str, *, acl: Sequence[ACL] = OPEN_ACL, timeout: float | None = None) -> None:
        """Create the znode and its parents, where they are missing."""
        if path in ("", "/"):
            self._started()
            await self._ensure_chroot(timeout)  # it may have been deleted since the start
            return
        validate_path(path)
        until = self._deadline(timeout)
        acl = tuple(acl)
        try:
            await self._call(Create(path, b"", acl), path, take_path, self._left(until))
        except NodeExists:
            return
        except NoNode:
            await self.ensure_path(path.rpartition("/")[0], acl=acl, timeout=self._left(until))
            await self.ensure_path(path, acl=acl, timeout=self._left(until))
        except UserError:
            raise
        except NotApplied:  # this client may not create it, or not now: no matter if it exists
            if not await self._is_there(path, self._left(until)):
                raise

    async def _ensure_chroot(self, timeout: float | None) -> None:
        """Create the chroot znode and its parents, where they are missing.

        Raises:
            ConfigError: the znode is missing, and this client cannot create it.
            Unavailable: the cell did not respond in time.
        """
        if not self.chroot:
            return
        until = self._deadline(timeout)

        def send(request: Exists | Create) -> Awaitable[None]:
            # Creating twice does no harm, so it is retried after a lost connection, like a read.
            return self.submit(request, request.path, None, timeout=self._left(until), repeatable=True, in_chroot=False)

        missing: list[str] = []
        path = self.chroot
        with contextlib.suppress(NoAuth):  # the znode exists, and this client may not read it
            while path:
                with contextlib.suppress(NoNode):
                    await send(Exists(path))
                    break
                missing.append(path)
                path = path.rpartition("/")[0]
        try:
            for path in reversed(missing):
                with contextlib.suppress(NodeExists):
                    await send(Create(path))
        except Unavailable:
            raise
        except NotApplied as refusal:
            raise ConfigError(
                f"the chroot {self.chroot} does not exist, and this client cannot create it: check its spelling, or ask "
                f"an operator to create it ({refusal})"
            ) from refusal
        if missing:
            _log.info("created the chroot %s", self.chroot)

    async def _is_there(self, path: str, timeout: float | None) -> bool:
        try:
            return await self.exists(path, timeout=timeout) is not None
        except NoAuth:
            return True
        except SynodError:
            return False

    async def delete(
        self, path: str, *, version: int = VERSION_ANY, recursive: bool = False, timeout: float | None = None
    ) -> None:
        """Delete a znode.

        Args:
            path: of the znode.
            version: the version that the znode must have; -1 accepts any.
            recursive: delete its descendants first, one by one and not in one transaction.
            timeout: in seconds, for the whole call; None uses the client's timeout for each request.

        Raises:
            NoNode, BadVersion, NotEmpty: the znode was not deleted.
            OutcomeUnknown: the znode may have been deleted.
        """
        validate_path(path)
        until = None if timeout is None else self._deadline(timeout)
        while True:
            try:
                await self._call(Delete(path, version), path, None, self._left(until))
            except NotEmpty:
                if not recursive:
                    raise
            else:
                return
            await self._delete_children(path, until)

    async def _delete_children(self, path: str, until: Micros | None) -> None:
        """Delete all children, many at once. Only those that have children themselves are handled one by one."""
        try:
            names = iter(await self.children(path, timeout=self._left(until)))
        except NoNode:
            return
        while below := [_join(path, name) for name in itertools.islice(names, DELETES_AT_ONCE)]:
            tries: list[Coroutine[Any, Any, None]] = [
                self._call(Delete(child), child, None, self._left(until)) for child in below
            ]
            for child, outcome in zip(below, await asyncio.gather(*tries, return_exceptions=True), strict=True):
                if isinstance(outcome, NotEmpty):
                    with contextlib.suppress(NoNode):
                        await self._delete_below(child, until)
                elif isinstance(outcome, BaseException) and not isinstance(outcome, NoNode):
                    raise outcome

    async def _delete_below(self, path: str, until: Micros | None) -> None:
        """Delete a znode and its children. If it gets new ones at the same time, the caller's next round deletes it."""
        await self._delete_children(path, until)
        with contextlib.suppress(NotEmpty):
            await self._call(Delete(path), path, None, self._left(until))

    async def sync(self, path: str = "/", *, timeout: float | None = None) -> None:
        """Wait until the replica has applied every change that any client knew of when this was called."""
        validate_path(path)
        await self._call(Sync(path), path, take_path, timeout, repeatable=True)

    # -- several at once ------------------------------------------------------------------------------

    async def multi(
        self, changes: Sequence[WireChange], *, timeout: float | None = None, give_back: bool = True
    ) -> list[str | Stat | None]:
        """Apply all of these changes, or none; for `give_back` see `create_stat`.

        Returns:
            One result per change: the path of a create, the stat of a set, else None.

        Raises:
            NotApplied: a change was refused, so none was applied. The error has the type that belongs to that change.
            OutcomeUnknown: either all or none of the changes were applied.
        """
        return (await self._multi(tuple(changes), timeout=timeout, give_back=give_back))[0]

    async def _multi(
        self, changes: Sequence[WireChange], *, timeout: float | None = None, give_back: bool = True
    ) -> tuple[list[str | Stat | None], int]:
        """As `multi`, but return the transaction's zxid as well if it creates ephemerals, else 0."""
        for change in changes:
            validate_path(change.path, sequential=isinstance(change, Create) and bool(change.flags & CREATE_SEQUENTIAL))
        request, zxid, until = Multi(tuple(changes)), 0, self._deadline(timeout)
        if any(map(makes_ephemeral, changes)):

            def made(results: Sequence[MultiResult]) -> list[str]:
                return ephemerals_of(changes, [_outcome(result) for result in results])

            results, zxid = await self._hold(request, "", take_multi, timeout, made if give_back else None)
        else:
            results = await self._call(request, "", take_multi, timeout)
        for index, (change, result) in enumerate(zip(changes, results, strict=False)):
            if result.op == -1 and result.err not in (OK, ERR_RUNTIME_INCONSISTENCY):
                if result.err == ERR_NODE_EXISTS and await self._wait_clean(change.path, self._left(until)):
                    return await self._multi(changes, timeout=self._left(until), give_back=give_back)
                size = len(getattr(change, "data", None) or b"")
                error = refused(change.op, change.path, result.err, size=size)
                raise type(error)(f"operation {index + 1} of {len(changes)}, none of which was done: {error}")
        return [_outcome(result) for result in results], zxid

    def transaction(self, *, give_back: bool = True) -> Transaction:
        """Collect changes that are applied together: call `commit`, or use it as `async with`.

        For `give_back` see `create_stat`.
        """
        return Transaction(self.multi if give_back else partial(self.multi, give_back=False))

    # -- permissions ----------------------------------------------------------------------------------

    async def get_acl(self, path: str, *, timeout: float | None = None) -> tuple[list[ACL], Stat]:
        """Return a znode's access control list, and its stat."""
        validate_path(path)
        acl, stat = await self._call(GetACL(path), path, take_acl, timeout, repeatable=True)
        return list(acl), stat

    async def set_acl(
        self, path: str, acl: Sequence[ACL], *, version: int = VERSION_ANY, timeout: float | None = None
    ) -> Stat:
        """Replace a znode's access control list; `version` is the version of the list (`Stat.aversion`)."""
        validate_path(path)
        return await self._call(SetACL(path, tuple(acl), version), path, take_stat, timeout)

    async def add_auth(self, scheme: str, credentials: str | bytes, *, timeout: float | None = None) -> None:
        """Authenticate, now and after every reconnect.

        Raises:
            AuthFailed: the credentials were refused; the client reconnects without them.
        """
        driver, loop = self._started()
        future: asyncio.Future[None] = loop.create_future()
        self._session.add_auth(
            text(scheme, "a scheme"), credentials_bytes(credentials), sink=future, deadline=self._deadline(timeout)
        )
        driver.touched()
        await future

    async def who_am_i(self, *, timeout: float | None = None) -> list[Id]:
        """Return the identities of this session, as the cell sees them."""
        return list(await self._call(Bare(OP_WHO_AM_I), "", take_ids, timeout, repeatable=True))

    # -- watching -------------------------------------------------------------------------------------

    def watch(self, path: str, *, children: bool = False) -> Changes:
        """Iterate over the states of a znode: first the present one, then one after every change.

        When changes come faster than they are read, several are merged into one `Change`, whose `gap` is true. `gap` is
        also true after the session was replaced by a new one. The iterator ends when the client is closed. A step may
        time out, as in `asyncio.wait_for(anext(changes), 5)`: the next step goes on from there.

        Args:
            path: of the znode, which need not exist.
            children: watch the names of its children instead of its data.
        """
        validate_path(path)
        return Changes(self, path, children=children)

    # -- ephemerals whose caller may be cancelled ------------------------------------------------------

    async def _hold(
        self,
        request: Request,
        path: str,
        take: Callable[[Reader], T],
        timeout: float | None,
        ephemerals: Callable[[T], Sequence[str]] | None,
    ) -> tuple[T, int]:
        """Create ephemerals, and return the answer and its zxid.

        If the caller is cancelled, the ephemerals that were created nevertheless are deleted. `ephemerals` returns
        their paths, given the answer; without it they stay.
        """
        future = self.submit(request, path, lambda reader: (take(reader), self._session.last_zxid), timeout=timeout)
        self._holds[future] = request
        future.add_done_callback(self._hold_answered)
        # The caller wakes two turns after a timeout. A late answer in between raises the last zxid to that of its znodes.
        seen: list[int] = []
        if ephemerals is not None:
            future.add_done_callback(lambda _: seen.append(self._session.last_zxid))
        try:
            return await (future if ephemerals is None else asyncio.shield(future))
        except asyncio.CancelledError:
            if ephemerals is None:
                raise
            if future.done():
                self._give_back(request, ephemerals, seen, future)
            elif self._session.is_under_way(future):
                future.add_done_callback(partial(self._give_back, request, ephemerals, seen))
            else:
                future.cancel()  # it is never sent
            raise
        except OutcomeUnknown:
            if ephemerals is not None:
                if (untold := self._untold.get(asyncio.current_task())) is not None:
                    untold.append(self._doubt(request, seen, future))
                self._unknown.append((self.session_id, request))
            raise
        finally:
            del self._holds[future]

    def _hold_answered(self, answered: asyncio.Future[tuple[Any, int]]) -> None:
        """Tell the doubts of cancelled calls which ephemerals are not theirs, before they see these."""
        self._doubts = [doubt for doubt in self._doubts if not doubt.is_dropped]
        request = self._holds.get(answered)  # None if this caller was cancelled, too
        if request is not None:
            for doubt in self._doubts:
                _tell_of(doubt, request, answered)

    def _give_back(
        self,
        request: Request,
        ephemerals: Callable[[T], Sequence[str]],
        seen: Sequence[int],
        answered: asyncio.Future[tuple[T, int]],
    ) -> None:
        """Delete the ephemerals of a cancelled call. `seen` has the last zxid at its end, unless it has just ended."""
        if answered.cancelled():
            return
        with contextlib.suppress(UserError):  # the client is closed: the end of the session deletes them
            if answered.exception() is None:
                answer, zxid = answered.result()
                made = list(ephemerals(answer))
                self.clean_up(made, delete_made(self, made, zxid))
            elif isinstance(answered.exception(), OutcomeUnknown):
                self._settle(self._doubt(request, seen, answered))

    def _doubt(self, request: Request, seen: Sequence[int], answered: asyncio.Future[tuple[T, int]]) -> Doubt:
        """Return the doubt of a call whose answer was lost. From now on it is told of the ephemerals of other calls."""
        doubt = Doubt(request, after=seen[0] if seen else self._session.last_zxid, session_id=self.session_id)
        for hold, other in self._holds.items():
            if hold.done() and hold is not answered:
                _tell_of(doubt, other, hold)
        for session_id, earlier in self._unknown:
            if session_id == self.session_id:
                doubt.others_found(earlier)
        self._doubts.append(doubt)
        return doubt

    def _settle(self, doubt: Doubt) -> None:
        self.clean_up(doubt.paths, doubt.settle(self)).add_done_callback(lambda _: self._doubts.remove(doubt))

    async def _for_thread(self, call: Callable[[], Awaitable[T]], untold: list[Doubt]) -> T:
        """Make a call for a thread. If its answer is lost, add its doubt to `untold`, for `_settle_untold`.

        The thread may be interrupted after the call has ended, and then never gets its `OutcomeUnknown`.
        """
        task = asyncio.current_task()
        self._untold[task] = untold
        try:
            return await call()
        finally:
            del self._untold[task]

    async def _settle_untold(self, untold: Sequence[Doubt]) -> None:
        """Delete the ephemerals of a call whose thread was not told that the outcome is unknown."""
        for doubt in untold:
            self._settle(doubt)


def _tell_of(doubt: Doubt, request: Request, answered: asyncio.Future[tuple[Any, int]]) -> None:
    """Tell a doubt how the request of another caller has ended."""
    if answered.cancelled():
        return
    if answered.exception() is None:
        doubt.others_made(answered.result()[1])
    elif isinstance(answered.exception(), OutcomeUnknown):
        doubt.others_found(request)


def _flags(*, ephemeral: bool, sequential: bool, container: bool, ttl_ms: int | None) -> int:
    if container and (ephemeral or sequential or ttl_ms is not None):
        raise BadArguments("a container is neither ephemeral nor sequential, and has no time to live; nothing was sent")
    if ttl_ms is not None:
        if ephemeral:
            raise BadArguments("an ephemeral znode has no time to live of its own; nothing was sent")
        return CREATE_TTL_SEQUENTIAL if sequential else CREATE_TTL
    if container:
        return CREATE_CONTAINER
    return (CREATE_EPHEMERAL if ephemeral else 0) | (CREATE_SEQUENTIAL if sequential else 0)


def _path_in(made: tuple[str, Stat]) -> list[str]:
    return [made[0]]


def _outcome(result: MultiResult) -> str | Stat | None:
    value = result.value
    if isinstance(value, tuple) and not isinstance(value, Stat):
        value = value[0]  # the path of a create2; its stat is not needed
    return value if isinstance(value, str | Stat) else None


def _join(path: str, name: str) -> str:
    return f"/{name}" if path == "/" else f"{path}/{name}"
