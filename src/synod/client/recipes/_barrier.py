"""Barriers: wait until a znode is removed, or until all members have entered or left. Compatible with kazoo clients.

The last member to arrive at a double barrier writes all members' names into the znode `ready`, and each member that
finds its name there has entered. Before that, it reads all members' znodes. The other members need not read them, unless they
share an identifier, so each name has a checksum of the member's identifier.

Differs: in kazoo and in the ZooKeeper recipe, `ready` is empty, and the first member to leave deletes it. A member that
is disconnected at that time never learns that the round has started, and all members deadlock. After a crash, a stale
`ready` starts the next round too early. With the names in it, `ready` belongs to a single round, so it can stay until
that round ends. If some members use kazoo, `DoubleBarrier` follows kazoo's rules.

Read `Barrier.wait`, then `DoubleBarrier` (which defines a round), `_wait_let_in`, `_was_let_in` and `leave`.
Ref: Hunt 2010 s2.4 (double barrier); kazoo `recipe/barrier.py`.
"""

import asyncio
import contextlib
import re
import zlib
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Final, Self

from synod.base import (
    BadArguments,
    BadVersion,
    LocalProtocolError,
    NoAuth,
    NodeExists,
    NoNode,
    NotApplied,
    OperationTimeout,
    QuotaExceeded,
    SessionExpired,
    SynodError,
)
from synod.client import EVENT_CREATED, Check, Create, SetData, Stat, Unavailable
from synod.client._internal import Contender, Watcher, arguments, directories, fenced_write, waiting
from synod.runtime.must_await import must_await
from synod.wire import validate_path
lazy from synod.client import Cell

READY: Final = "ready"
"""The znode that starts a round; kazoo uses the same name."""

MARK: Final = "__member__"

_CHECKSUM: Final = re.compile(rf"-id([0-9a-f]{{8}}){MARK}")

_HIDDEN: Final = -2
"""Stands for the version of a znode that this client may neither read nor check, because of its ACL."""

_GIVEN_UP: Final = b"\0given up"
"""Data that a member writes into its znode when it has timed out: from then on no round can include it."""


class Barrier:
    """A barrier: clients wait as long as its znode exists. The barrier stays even if the client that created it exits.

    Example:
        ```python
        maintenance = synod.Barrier(cell, "/maintenance")
        await maintenance.wait()  # returns when there is no barrier
        ```

    Args:
        cell: A connected client.
        path: The barrier's znode. kazoo's `Barrier` can use the same znode.

    Raises:
        BadArguments: `path` is invalid, or is the root.
    """

    def __init__(self, cell: Cell, path: str) -> None:
        validate_path(path)
        if path == "/":
            raise BadArguments("The root cannot be a barrier, because it always exists. Choose a path below it.")
        self.path = path
        self._cell = arguments.asyncio_client(cell, "Barrier", "BlockingBarrier")

    @fenced_write
    async def create(self) -> bool:
        """Create the barrier's znode and its missing parents, so that calls of `wait` block.

        Returns:
            True if the barrier was created, and False if it already existed.

        Raises:
            OutcomeUnknown: The barrier may have been created. It is safe to retry.
        """
        try:
            await self._cell.create(self.path, makepath=True)
        except NodeExists:
            return False
        return True

    @fenced_write
    async def remove(self) -> bool:
        """Remove the barrier, so that all waiting clients continue.

        Returns:
            True if the barrier was removed, and False if there was no barrier.

        Raises:
            OutcomeUnknown: The barrier may have been removed. It is safe to retry.
        """
        try:
            await self._cell.delete(self.path)
        except NoNode:
            return False
        return True

    @must_await
    async def wait(self, *, timeout: float | None = None) -> bool:  # noqa: ASYNC109 -- a limit
        """Wait until there is no barrier. The wait continues across lost connections and expired sessions.

        Args:
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 only checks.

        Returns:
            True if there is no barrier, and False if it still existed when the timeout passed.

        Raises:
            Unavailable: The timeout passed while the cell was unreachable. The barrier may or may not exist.
        """
        timeout = arguments.seconds_or_none(timeout)
        if timeout is None or timeout > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await waiting.wait_gone(self._cell, self.path)
                    return True
        try:
            return await self._cell.exists(self.path, timeout=waiting.REPLY_GRACE_S) is None
        except Unavailable as away:
            raise Unavailable(
                f"The barrier {self.path} may or may not exist, because the cell did not respond: {away}"
            ) from None


class DoubleBarrier:
    """A barrier at which a fixed number of members start together and finish together.

    A *round* starts when `members` members have arrived, and ends when every member has left or lost its session. The
    same members can start the next round immediately. `async with` enters and leaves without a timeout. If the block
    raises, the member leaves without waiting for the others.

    A member that is killed and immediately restarted has two znodes until its old session expires. It is counted once
    if it has a unique `identifier`. Live members that share an identifier are each counted.

    A member that crashes inside the block is treated as having left, and waits for the next round when it restarts. If
    all members crash inside, the znode `ready` stays until the next round on the same path has ended.

    Example:
        ```python
        async with synod.DoubleBarrier(cell, "/rounds/training", 3, identifier="worker-1"):
            await train_one_epoch()
        ```

    Args:
        cell: A connected client.
        path: The barrier's directory. It is created if missing, and deleted some time after the last member has left.
        members: The number of members. No more than this number may use the path concurrently.
        identifier: A name for this member that stays the same after a restart. Other clients can read it. Empty by
            default.

    Raises:
        ValueError: `members` is less than 1.
    """

    def __init__(self, cell: Cell, path: str, members: int, *, identifier: str = "") -> None:
        members = arguments.whole_number(members, "members")
        if members < 1:
            raise ValueError(f"A double barrier must have at least one member, got {members}")
        validate_path(path)
        self.path = path
        self.members = members
        self._cell = arguments.asyncio_client(cell, "DoubleBarrier", "BlockingDoubleBarrier")
        self._data = arguments.text(identifier, "identifier").encode(errors="surrogatepass")
        self._checksum = f"{zlib.crc32(self._data):08x}"
        self._contender: Contender | None = None
        self._round: frozenset[str] | None = None
        self._inside = False

    @property
    def inside(self) -> bool:
        """Whether this member has entered and not left."""
        return self._inside

    @must_await
    async def enter(self, *, timeout: float | None = None) -> bool:  # noqa: ASYNC109 -- a limit
        """Wait until all members have arrived.

        After a cancellation or a timeout, this member still counts toward `members` until its client has cleaned up, a
        few round trips later. The next `enter` of the same client waits for the cleanup, but other processes do not.

        Args:
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 enters only as the last member.

        Returns:
            True if the round has started. False if the timeout passed first: this member has then left, and no round
            includes it.

        Raises:
            SessionExpired: This member's session ended while it waited. The member is not inside, and can enter again.
            OperationTimeout: The timeout passed while the cell was unreachable. The round may have started with this
                member, but the member is not inside and leaves as soon as it can.
            LocalProtocolError: This object has already entered.
        """
        if self._contender is not None:
            raise LocalProtocolError(
                f"This member has already entered the double barrier {self.path}. Call leave() first."
            )
        timeout = arguments.seconds_or_none(timeout)
        name = f"{self._cell.draw_name()}-id{self._checksum}"
        contender = self._contender = Contender(self._cell, self.path, MARK, self._data, name=name)
        session_id = self._cell.session_id
        try:
            try:
                until = None if timeout is None else asyncio.get_running_loop().time() + timeout
                async with asyncio.timeout(None if timeout is None else max(timeout, waiting.FIRST_REPLY_S)) as limit:
                    # An earlier attempt would count as a member, and its clean-up could delete the next round's `ready`.
                    await contender.wait_for_earlier()
                    await contender.join()
                    self._round = await self._wait_let_in(contender, partial(limit.reschedule, until))
            except TimeoutError:
                if not await self._was_let_in(contender, session_id):
                    self._contender = None
                    await contender.leave(patience=waiting.REPLY_GRACE_S)
                    return False
            self._check_open()
        except BaseException:
            self._contender = None
            contender.leave_soon_and(partial(self._end_round_if_last, contender))
            raise
        self._inside = True
        return True

    async def _wait_let_in(self, me: Contender, before_wait: Callable[[], None]) -> frozenset[str] | None:
        """Wait for a `ready` that names this member; call `before_wait` when other members are missing.

        Returns:
            The names of the round; None when a kazoo client has begun it.
        """
        ready = waiting.child_of(self.path, READY)
        with waiting.event_queue(self._cell, ready, self.path) as events:
            while True:
                try:
                    # Set the watch before reading the list: a member that arrives later finds this one in its own list.
                    stat = await self._cell.exists(ready, watch=events.put)
                    # A member with an identifier reads the list again when others arrive: one may have the same
                    # identifier.
                    names = frozenset(await self._names(events.put if self._data else None))
                    if me.name not in names:
                        raise SessionExpired
                    earlier: frozenset[str] = frozenset()
                    version: int | None = None
                    if stat is not None:
                        written, stat = await self._cell.get(ready)
                        earlier, version = _names(written), stat.version
                        if not earlier:
                            return None
                        if me.name in earlier:
                            return earlier
                    self._check_open()
                    if self._may_begin_round(me, arrived := names - earlier - {READY}):
                        present = await self._present(me, arrived)
                        self._check_open()  # `detach` waits for a few round trips only
                        if len(present) >= self.members:
                            await self._let_in(ready, present, version)
                            return frozenset(present)
                    before_wait()
                    received = await events.wait()
                except SessionExpired:
                    raise self._gone() from None
                except NoNode, NodeExists, BadVersion:
                    continue  # another member was faster: read again
                except waiting.TRANSIENT_ERRORS as error:
                    await waiting.backoff(self._cell, error)
                    continue
                if any(event.type == EVENT_CREATED for event in received) and await self._is_gone(ready):
                    if me.session_id != self._cell.session_id:
                        raise self._gone()
                    return None  # kazoo's members delete it as soon as the first of them leaves

    def _may_begin_round(self, me: Contender, arrived: frozenset[str]) -> bool:
        """Whether enough members have arrived, and a later member cannot begin the round in place of this one.

        A later member finds this one in its own list. But if they share an identifier, this one has to confirm its znode.
        """
        mine = directories.number_of(me.name)
        later = [name for name in arrived if MARK in name and directories.number_of(name) > mine]
        stated = map(_CHECKSUM.search, later)
        if self._data and any(checksum is None or checksum[1] == self._checksum for checksum in stated):
            return len(arrived) >= self.members
        return len(arrived) - len(later) >= self.members

    def _check_open(self) -> None:
        self._cell.check_open(f"its place in the double barrier {self.path}")

    def _gone(self) -> SessionExpired:
        return SessionExpired(
            "This member's session has ended, or another client deleted its znode. The member is not inside the "
            f"double barrier {self.path}. Call enter() again."
        )

    async def _names(self, watcher: Watcher | None) -> list[str]:
        try:
            return await self._cell.children(self.path, watch=watcher)
        except NoNode:
            return []

    async def _present(self, me: Contender, names: frozenset[str]) -> dict[str, int]:
        """Return the members that can begin a round, with the versions of their znodes.

        Members that have given up are left out, and so are old znodes of members that were started again. Of several
        znodes with the same identifier, only the latest certainly belongs to a living member. A member with an earlier
        one confirms it by setting its data once, which raises the version.
        """
        found = [one for one in await asyncio.gather(*map(self._read_member, sorted(names))) if one is not None]
        present: dict[str, int] = {}
        known: set[bytes] = set()
        for name, data, stat in sorted(found, key=lambda one: one[2].czxid, reverse=True):
            if data == _GIVEN_UP or not stat.ephemeral_owner:
                continue
            if MARK in name and data:
                if data in known and stat.version == 0:
                    if name != me.name:
                        continue
                    await self._cell.set(me.path, data, version=0)
                    return await self._present(me, names)  # others may have confirmed theirs at the same time
                known.add(data)
            present[name] = stat.version
        return present

    async def _read_member(self, name: str) -> tuple[str, bytes, Stat] | None:
        """Return a member's name, data and stat; None when its znode is gone."""
        path = waiting.child_of(self.path, name)
        try:
            return (name, *await self._cell.get(path))
        except NoNode:
            return None
        except NoAuth:  # another client has set an ACL that hides it
            stat = await self._cell.exists(path)
            return None if stat is None else (name, b"", stat._replace(version=_HIDDEN))

    async def _let_in(self, ready: str, present: dict[str, int], version: int | None) -> None:
        """Begin a round: write the members' names into `ready`, unless one of them has left or given up."""
        data = "\n".join(sorted(present)).encode()
        write = Create(ready, data) if version is None else SetData(ready, data, version)
        checks = [Check(waiting.child_of(self.path, name), of) for name, of in present.items() if of != _HIDDEN]
        try:
            await self._cell.multi([*checks, write])
        except QuotaExceeded as full:
            full.passes = False  # all members would wait for free space, and no user would know why
            raise

    async def _is_gone(self, path: str) -> bool:
        while True:
            try:
                return await self._cell.exists(path) is None
            except waiting.TRANSIENT_ERRORS as error:
                await waiting.backoff(self._cell, error)

    async def _was_let_in(self, me: Contender, session_id: int) -> bool:
        """Give up, and return whether a round had begun with this member before that.

        Args:
            me: the member.
            session_id: the session in which it began to enter; 0 when there was none yet.

        Raises:
            SessionExpired: the member's znode was deleted before it could give up.
            OperationTimeout: the cell did not answer in time.
        """
        try:
            async with asyncio.timeout(waiting.REPLY_GRACE_S):
                while True:
                    try:
                        if not await me.has_joined():
                            if session_id not in (0, self._cell.session_id):
                                raise self._gone()  # others may have counted its znode
                            return False
                        await self._cell.set(me.path, _GIVEN_UP)
                        break
                    except NoNode, SessionExpired:
                        raise self._gone() from None
                    except SynodError as error:
                        await waiting.backoff(self._cell, error)
                while True:
                    try:
                        written, _ = await self._cell.get(waiting.child_of(self.path, READY))
                    except NoNode:
                        return False
                    except SynodError as error:
                        await waiting.backoff(self._cell, error)
                    else:
                        if me.session_id != self._cell.session_id:
                            raise self._gone()
                        names = _names(written)
                        self._round = names or None
                        return not names or me.name in names
        except TimeoutError:
            raise OperationTimeout(
                f"Double barrier {self.path}: the cell did not confirm in time whether the round has started with "
                "this member. The member is not inside and will leave as soon as possible, but the other members may "
                "have started the round."
            ) from None

    @must_await
    async def leave(self, *, timeout: float | None = None) -> bool:  # noqa: ASYNC109 -- a limit
        """Leave, and wait until all other members of this round have left or lost their sessions.

        Args:
            timeout: Seconds to wait for the others. The default, None, waits indefinitely, and 0 only checks.

        Returns:
            True if all members have left. False if some had not left in time, or the cell did not respond. In either
            case this member has left, or leaves as soon as it can.

        Raises:
            LocalProtocolError: This member has not entered.
            UserError: The caller is not in the client's process, or is on another event loop. Nothing was changed.
        """
        timeout = arguments.seconds_or_none(timeout)
        self._cell.check_owner()
        contender, self._contender = self._contender, None
        if contender is None or not self._inside:
            self._contender = contender
            raise LocalProtocolError(f"This member has not entered the double barrier {self.path}. Call enter() first.")
        self._inside = False
        looks_once = timeout is not None and timeout <= 0
        others, is_over = self._round, False
        try:
            async with asyncio.timeout(waiting.REPLY_GRACE_S if looks_once else timeout):
                # Read the names before leaving: as long as this member is there, no other can have entered the next
                # round.
                if others is None:
                    others = await self._end_kazoos_round(contender)
                await contender.leave()
                while still := (others - {contender.name, READY}).intersection(await contender.list_names()):
                    if looks_once:
                        return False
                    await waiting.wait_gone(self._cell, waiting.child_of(self.path, max(still)))
                await self._delete_ready(contender.name)
                is_over = True
        except TimeoutError:
            return False
        finally:
            if is_over:
                contender.leave_soon()  # does nothing if it has left
            else:
                contender.leave_soon_and(partial(self._end_round_if_last, contender))
        return True

    async def _end_round_if_last(self, me: Contender) -> None:
        """Delete `ready` if it names this member, and all of its round have left; after a call that was cut short."""
        while me.name:
            try:
                names = _names((await self._cell.get(waiting.child_of(self.path, READY)))[0])
                if me.name in names and names.isdisjoint(await me.list_names()):
                    await self._delete_ready(me.name)
            except waiting.TRANSIENT_ERRORS as error:
                with contextlib.suppress(SynodError):
                    await waiting.backoff(self._cell, error)
                    continue
            except SynodError:
                pass  # there is none, or it stays: the next round overwrites it
            return

    async def _end_kazoos_round(self, me: Contender) -> frozenset[str]:
        """End a round that a kazoo client began as kazoo does: delete `ready`. Returns the names of its members."""
        await self._delete_ready("")
        return frozenset(await me.list_names())

    async def _delete_ready(self, name: str) -> None:
        """Delete `ready` if it names this member. Without a name, delete only kazoo's, which is empty."""
        ready = waiting.child_of(self.path, READY)
        while True:
            try:
                written, stat = await self._cell.get(ready)
                if (not written and not name) or name in _names(written):
                    await self._cell.delete(ready, version=stat.version)
            except NoNode, BadVersion:
                return
            except SessionExpired:
                await self._cell.wait_connected()
            except waiting.TRANSIENT_ERRORS as error:
                await waiting.backoff(self._cell, error)
            except NotApplied:
                return  # it stays: the next round overwrites it
            else:
                return

    async def __aenter__(self) -> Self:
        """Wait until all members have arrived."""
        await self.enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Leave, and wait until all members have; after an error leave without waiting.

        This does nothing if the body has left already, or in a child process, because the parent is the member.
        """
        if not self._inside or self._cell.is_forked_child:
            return
        if kind is None:
            await self.leave()
        else:
            with contextlib.suppress(SynodError):  # the error of the body matters more
                await self.leave(timeout=0)


def _names(written: bytes) -> frozenset[str]:
    """Return the members' names from the data of `ready`; none if a kazoo client has written it."""
    return frozenset(written.decode(errors="replace").split())
