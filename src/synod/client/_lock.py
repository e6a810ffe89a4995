"""Fenced locks and elections, as plain znodes that kazoo's clients understand.

The contender with the lowest number in the lock's directory holds the lock. Each other contender watches only the one
before it, so that a release wakes one client. The *fencing token* is the contender's czxid, which is higher for every
later holder. A resource that refuses every token below the highest one that it has seen is safe from a holder that was
paused, whatever the clocks do.

A lock makes two promises. No other client holds it while this client's lease lasts, if the clocks drift apart by less
than the lease's margin. And a holder that goes on after its lease has ended is refused by a resource that checks the
token.

Read `Lock.acquire`, `_contend`, then `__aexit__`. `_directory` creates and deletes the lock's directory.
Ref: Burrows 2006 s2.4 (sequencers), s2.8 (jeopardy); Hunt 2010 s2.4 (simple locks without herd effect).
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
from types import TracebackType
from typing import TYPE_CHECKING, ClassVar, Final, Self

from synod.base import LOCK_MARK, LocalProtocolError, LockLost, LockNotAcquired, NoNode, SessionExpired, hook, measure
from synod.wire import validate_path

from . import _arguments as arguments
from ._contender import Contender, queue_of
from ._contender_name import contender_name
from ._directory import number_of
from ._hold import Hold
from ._lease import Lease
from ._lock_blocks import LockBlocks, enclosing_locks
from ._lock_owner import caller, has_owner
from ._self_deadlock import ALREADY_HELD, Ownership, would_deadlock
from ._waiting import FIRST_REPLY_S, child_of, parent_of, wait_changed

if TYPE_CHECKING:
    from ._cell import Cell

LEAVE_TIMEOUT_S: Final = 0.25
"""How long an `acquire` that has timed out waits until its contender's znode is deleted."""

_NEXT_NUMBER: Final = "9999999999"
"""Sorts after every contender: stands for one that has not joined yet."""


class Lock:
    """A fenced lock. `async with cell.lock("/locks/a") as lock:` waits for it, and releases it at the end.

    When the lease ends, the body is cancelled before another client could get the lock, and `async with` raises
    LockLost. A body that does not let the event loop run cannot be cancelled: it must call `check`, and the resource
    should compare `fencing_token`. Not re-entrant: one `Lock` is one contender at a time.

    A missing directory is created, and deleted some time after its last contender has left. Create it yourself if other
    clients expect it to stay, such as kazoo's lock objects that are used for a long time. Its contenders are numbered
    up to 2^31. The numbers begin again when the directory is empty after number 2^30.

    A `Lock` and the two sides of an `RWLock` at the same path ignore each other: use one kind for a path.

    Args:
        cell: a started client.
        path: the lock's directory.
        identifier: a text about this contender that others can read.
        timeout: seconds that `async with` waits; None waits without limit.

    Attributes:
        has_waited: whether the last `acquire` has waited for another contender.
        is_always_released: set it if the program releases after every loss, however late. Then the contender keeps its
            place until that release, or the end of the session.
    """

    MARK: ClassVar[str] = LOCK_MARK
    BLOCKING_MARKS: ClassVar[tuple[str, ...]] = (LOCK_MARK,)
    STAYS_WITH_CALLER: ClassVar[bool] = True
    """Whether the task or thread that calls `acquire` is expected to call `release` as well."""
    FOR_THREADS: ClassVar[str] = "BlockingLock(cell, ...) around one of `cell.cell`"

    def __init__(self, cell: Cell, path: str, *, identifier: str = "", timeout: float | None = None) -> None:
        validate_path(path)
        self.path = path
        self.timeout = arguments.seconds_or_none(timeout)
        self.is_always_released = False
        self._cell = arguments.asyncio_client(cell, type(self).__name__, self.FOR_THREADS)
        self._data = arguments.text(identifier, "an identifier").encode(errors="surrogatepass")
        self._contender: Contender | None = None
        self._hold: Hold | None = None  # set from a successful `acquire` until the release, even after a loss
        self._acquiring = False
        self._ownership: Ownership | None = None
        self._blocking = _marks(self.BLOCKING_MARKS)
        self._lost_next = asyncio.Event()  # for callers that ask for `lost` before the lock is acquired
        self._is_next_followed = False  # a caller has asked for `_lost_next`
        self._never_in_jeopardy = asyncio.Event()
        self._blocks = LockBlocks()
        self.has_waited = False
        self._held_since = 0.0  # as all times for the telemetry, only if there is one

    # -- state, for the holder ------------------------------------------------------------------------

    @property
    def _lease(self) -> Lease | None:
        hold = self._hold  # read once: other threads call this while the event loop may release the lock
        return None if hold is None else hold.lease

    @property
    def fencing_token(self) -> int:
        """The rising number that a resource compares.

        Raises:
            LocalProtocolError: the lock is not held.
        """
        if self._hold is None:
            raise LocalProtocolError(f"the {self._what} is not held, so it has no fencing token: acquire it first")
        return self._hold.fencing_token

    @property
    def acquisition(self) -> object:
        """Identifies the present acquisition, from `acquire` until `release`; None if there is none."""
        return self._lease

    @property
    def held(self) -> bool:
        """Whether this contender got the lock, and has neither released nor lost it."""
        return self._report(self._is_held)

    @property
    def _is_held(self) -> bool:
        return (lease := self._lease) is not None and not lease.lost.is_set()

    @property
    def is_valid(self) -> bool:
        """Whether no other client can hold the lock at this moment."""
        return self._report((lease := self._lease) is not None and lease.left > 0)

    @property
    def lost(self) -> asyncio.Event:
        """Set when the lock was lost, before another client could get it."""
        if self._lease is None:
            self._is_next_followed = True
            return self._lost_next
        self._report_loss()
        return self._lease.lost

    @property
    def jeopardy(self) -> asyncio.Event:
        """Set while there is no connection to the cell: the lock is still held, and may be lost at `deadline`.

        Every `acquire` creates a new event: read this property after it.
        """
        return self._never_in_jeopardy if self._lease is None else self._lease.jeopardy

    @property
    def deadline(self) -> float:
        """Until when the lock is safe if the cell does not answer any more: seconds of `boot_clock`."""
        return 0.0 if self._lease is None else self._lease.deadline

    def check(self) -> None:
        """Raise an error unless the lock is held and safe; for a body that cannot be cancelled.

        Raises:
            LockLost: the lock was lost; another client may hold it.
            LocalProtocolError: the lock was never acquired.
        """
        if self._lease is None:
            raise LocalProtocolError(f"the {self._what} is not held: acquire it first")
        if not self.is_valid:
            self._lease.check()

    def _report(self, is_held: bool) -> bool:
        """Return the answer to the program's question whether it still holds the lock, and remember a No."""
        if not is_held:
            self._report_loss()
        return is_held

    def _report_loss(self) -> None:
        hold = self._hold
        if hold is not None and not self.is_always_released:
            hold.report_loss()

    async def contenders(self) -> list[str]:
        """Return the identifiers of all contenders, the holder's first."""
        try:
            names = await self._cell.children(self.path)
        except NoNode:
            return []
        found: list[str] = []
        for name in sorted(filter(_marks((self.MARK, *self.BLOCKING_MARKS)).search, names), key=number_of):
            with contextlib.suppress(NoNode):
                data, _ = await self._cell.get(child_of(self.path, name))
                found.append(data.decode(errors="replace"))
        return found

    # -- acquire --------------------------------------------------------------------------------------

    @has_owner
    async def acquire(self, *, timeout: float | None = None, blocking: bool = True) -> bool:  # noqa: ASYNC109 -- a limit
        """Wait for the lock.

        If the session expires during the wait, this goes on with a new session, at the end of the queue.

        Args:
            timeout: seconds; None waits without limit, 0 tries once.
            blocking: False tries once; then `timeout` limits the wait for the cell's answer.

        Returns:
            Whether the lock is held. After False, the contender's znode is deleted, if necessary as soon as the cell
            can be reached.

        Raises:
            LocalProtocolError: this object holds or awaits the lock already, or has lost it in an `async with` that has not
                ended. Or the calling task or thread holds it by
                another object, and would wait for itself without limit, also through a writer that waits between two of
                its read locks. With a timeout this returns False instead: inside `async with` at once, else after that
                time, as another task may release the lock, or the writer give up.
            NotApplied: the cell refused, such as for an ACL; nothing is held.
        """
        if self._acquiring or self._is_held:
            raise LocalProtocolError(
                f"this object holds or awaits the {self._what} already; it is not re-entrant: use another Lock object"
            )
        if self._hold is not None and self._blocks.is_held_elsewhere(self._lease):
            raise LocalProtocolError(
                f"the {self._what} was lost, and the `async with` of this object that held it has not ended: wait for its "
                f"end, or use another Lock object"
            )
        timeout = arguments.seconds_or_none(timeout)
        await self._withdraw()  # delete the znode of an earlier `acquire` whose lock was lost
        self._acquiring = True
        self.has_waited = False
        began = asyncio.get_running_loop().time()
        try:
            if not blocking or (timeout is not None and timeout <= 0):
                timeout = timeout if timeout is not None and timeout > 0 else self._cell.timeout
                blocking = False
            until = None if timeout is None else asyncio.get_running_loop().time() + timeout
            # A timeout shorter than the round trip must still get a lock that is free.
            async with asyncio.timeout(None if timeout is None else max(timeout, FIRST_REPLY_S)) as limit:
                if blocking:
                    await self._contend(limit, until)
                else:
                    await self._try()
        except TimeoutError:
            pass
        except BaseException:
            if self._contender is not None:
                self._contender.leave_soon()
            self._forget()
            raise
        finally:
            self._acquiring = False
        if hook.sink is not None:
            self._measure_wait(asyncio.get_running_loop().time() - began)
        if self._hold is None:
            await self._withdraw(patience=LEAVE_TIMEOUT_S)
            return False
        self._blocks.acquired(self._hold.lease)
        return True

    def _new_contender(self) -> Contender:
        self._contender = Contender(self._cell, self.path, self.MARK, self._data, name=contender_name(self._cell))
        return self._contender

    async def _contend(self, limit: asyncio.Timeout, until: float | None) -> None:
        """Join the queue and wait until that time; join again if the session expires."""
        while self._hold is None:
            contender = self._new_contender()
            try:
                names = await contender.join()
                if len(names) > 1 and self._would_deadlock(contender.name, names, has_timeout=until is not None):
                    return
                while (blocker := self._blocker_of(contender, names)) is not None:
                    limit.reschedule(until)
                    self.has_waited = True
                    await self._wait_gone(blocker)
                    names = await contender.list()
            except SessionExpired:
                await self._cell.wait_connected()
            else:
                await self._start_holding(contender)

    async def _try(self) -> None:
        """Take the lock if it is free.

        Of several clients that try at the same time, each may see the contender of another one that only tries as well.
        So each client lists the contenders again after it has left: the last one to leave finds the lock free, and
        takes it.
        """
        await self._cell._wait_clean(queue_of(self.path), None)  # noqa: SLF001 -- an earlier `acquire` may be leaving it
        while self._hold is None:
            contender = self._new_contender()
            try:
                if self._blocker_of(contender, await contender.join()) is None:
                    await self._start_holding(contender)
                    continue
            except SessionExpired:
                await self._cell.wait_connected()
                continue
            _, names = await asyncio.gather(contender.leave(), contender.list())
            if self._blocker(_NEXT_NUMBER, [name for name in names if name != contender.name]) is not None:
                return

    async def _start_holding(self, contender: Contender) -> None:
        """Note that this contender holds the lock, unless its session has ended."""
        self._cell.check_open(f"the {self._what}")
        lease = self._cell.lease(f"the {self._what}", session_id=contender.session_id)
        if lease.lost.is_set():
            await contender.leave()
            return
        self._hold = Hold(self._cell, lease, contender.path, contender.czxid, contender.leave)
        lease.on_lost(self._lost_next.set)
        if self._is_next_followed:
            self._report_loss()
        if hook.sink is not None:
            self._held_since = asyncio.get_running_loop().time()
            lease.on_lost(lambda: measure("lock.lost", namespace=parent_of(self.path)))
        if self.STAYS_WITH_CALLER:
            self.stay_with(caller())

    def _blocker_of(self, contender: Contender, names: list[str]) -> str | None:
        if contender.name not in names:
            raise SessionExpired(f"the contender for the {self._what} is gone: nothing is held")
        return self._blocker(contender.name, names)

    def _blocker(self, me: str, names: list[str]) -> str | None:
        """Return the nearest earlier contender that keeps this one from holding the lock; None when it may hold it."""
        mine = number_of(me)
        before = [name for name in names if self._blocking.search(name) and number_of(name) < mine]
        return max(before, key=number_of, default=None)

    async def _wait_gone(self, name: str) -> None:
        """Wait until a znode was changed or deleted, or the session is over."""
        await wait_changed(self._cell, child_of(self.path, name))

    def _measure_wait(self, seconds: float) -> None:
        """Tell the telemetry how long `acquire` took; it is a span only if there was another holder."""
        if hook.sink is None:
            return
        attributes = {"namespace": parent_of(self.path)}
        if self._lease is None:
            attributes["error.type"] = LockNotAcquired.__name__
        hook.sink.measure("lock.wait", seconds, attributes)
        if self.has_waited:
            hook.sink.waited("wait for lock", seconds, attributes)

    # -- release --------------------------------------------------------------------------------------

    async def release(self) -> None:
        """Release the lock, whichever task has acquired it with this object; do nothing when it is not held.

        Call this after a loss as well: the session may still live, and then others wait until the lock is released, or
        for one session timeout after the program has learned of the loss from `held`, `is_valid`, `lost` or `check`.
        While the cell cannot be reached, this goes on in the background, until the lock is released or the session
        ends.

        Raises:
            UserError: the call comes from another event loop than the client's; the lock is still held.
        """
        if self._is_held or (self._lease is not None and not self._cell.is_closed):
            self._cell.check_owner()
        if self._acquiring:
            raise LocalProtocolError(f"the {self._what} is being acquired: cancel that instead of releasing it")
        self._blocks.releasing(self._lease, self.untold_loss)
        await self._withdraw()

    def untold_loss(self) -> LockLost | None:
        """Return the error for a lost lock if the program has not asked for it; call this just before a release."""
        if self._hold is None or self._hold.is_loss_reported or self._hold.lease.left > 0:
            return None
        lease = self._hold.lease
        if not lease.lost.is_set():  # the event loop has not noticed it; a body that releases need not be cancelled
            lease.leave("the cell did not answer in time")
        return lease.error()

    def leave_soon(self) -> None:
        """As `release`, in the background."""
        self._cell.run_in_background(self.release())

    async def _withdraw(self, *, patience: float | None = None) -> None:
        contender, lost = self._contender, self._lease is not None and self._lease.lost.is_set()
        self._forget()
        if contender is None:
            return
        if lost:
            contender.leave_soon()  # do not wait: the caller must learn at once that the lock was lost
        else:
            await contender.leave(patience=patience)

    def _forget(self) -> None:
        if self._ownership is not None:
            self._ownership.end()
        self._ownership = self._contender = None
        if self._hold is not None:
            self._hold.close()
            self._hold = None
            if hook.sink is not None and self._held_since:
                held = asyncio.get_running_loop().time() - self._held_since
                hook.sink.measure("lock.hold", held, {"namespace": parent_of(self.path)})
        if self._lost_next.is_set():
            self._lost_next, self._is_next_followed = asyncio.Event(), False

    # -- async with -----------------------------------------------------------------------------------

    @has_owner
    async def __aenter__(self) -> Self:
        """Wait for the lock.

        Raises:
            LockNotAcquired: another client still holds it after `timeout`; nothing is held.
        """
        self._blocks.entering()
        if not await self.acquire(timeout=self.timeout):
            if self._enclosing():
                raise LockNotAcquired(
                    f"{ALREADY_HELD.format('task', self._what)}; nothing more is held: use the lock that is held"
                )
            raise LockNotAcquired(
                f"the {self._what} was not acquired within {self.timeout:g} s; nothing is held: wait longer, or call "
                "contenders() to see who holds it"
            )
        assert self._hold is not None
        self._blocks.enter(self, self._hold.lease)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock.

        Raises:
            LockLost: it was lost while the body ran.
        """
        block_exit = await self._blocks.exit(self._lease, kind, error)
        if block_exit.lease is not None:
            with contextlib.suppress(LockLost):
                block_exit.lease.check()  # the lease may have ended unnoticed, if the block never yielded to the loop
            await self._withdraw()
        block_exit.raise_errors(kind, error)

    @property
    def loss(self) -> str:
        """The message of the CancelledError that is raised in the body when the lock was lost."""
        return f"the {self._what} was lost"

    @property
    def _what(self) -> str:
        return f"{type(self).__name__.lower()} {self.path}"

    # -- a caller that would wait for itself (see `_self_deadlock`) -----------------------------------

    def stay_with(self, caller: object) -> None:
        """Record the task or thread that holds this lock and will release it, so that it never waits for itself."""
        if self._contender is not None and self._hold is not None:
            self._ownership = Ownership(caller, self._contender.name, self._hold.lease)

    def is_with(self, caller: object) -> bool:
        """Whether `stay_with` has recorded this task or thread."""
        return self._ownership is not None and self._ownership.is_of(caller)

    def _enclosing(self) -> list[Lock]:
        """Return the locks on this path whose `async with` the current task is inside."""
        return [lock for lock in enclosing_locks() if (lock._cell, lock.path) == (self._cell, self.path)]  # noqa: SLF001 -- same class

    def _would_deadlock(self, me: str, names: list[str], *, has_timeout: bool) -> bool:
        return would_deadlock(
            self._what,
            {lock._contender.name for lock in self._enclosing() if lock._contender},  # noqa: SLF001 -- same class
            waits_for=lambda held: self._blocker(me, [name for name in names if name in held]) is not None,
            waits_through_others=lambda held: self._waits_through_others(me, names, held),
            has_timeout=has_timeout,
        )

    def _waits_through_others(self, me: str, names: list[str], held: set[str]) -> bool:  # noqa: ARG002 -- for `ReadLock`
        """Whether this contender would wait for another contender that waits for one of the caller's locks."""
        return False


class Election(Lock):
    """An election: a lock whose holder is the leader. `async with cell.elect(path) as leadership:`."""

    @property
    def token(self) -> int:
        """The leadership's fencing token: every later leader has a higher one."""
        return self.fencing_token

    async def leader(self) -> str | None:
        """Return the identifier of the present leader; None when there is none."""
        names = await self.contenders()
        return names[0] if names else None


@functools.cache
def _marks(marks: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile(rf"(?:{'|'.join(marks)})-?\d{{10}}$", re.ASCII)
