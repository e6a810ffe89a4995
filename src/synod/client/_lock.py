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
from contextvars import ContextVar
from types import TracebackType
from typing import TYPE_CHECKING, ClassVar, Final, Self
from weakref import WeakKeyDictionary, WeakValueDictionary

from synod.base import LocalProtocolError, LockLost, LockNotAcquired, NoNode, SessionExpired, hook, measure
from synod.wire import validate_path

from . import _arguments as arguments
from . import _threads as threads
from ._contender import Contender, queue_of
from ._contender_name import contender_name
from ._directory import number_of
from ._lease import Lease
from ._leftover import Leftover
from ._waiting import FIRST_REPLY_S, child_of, parent_of, wait_changed, watch_for_deletion

if TYPE_CHECKING:
    from ._cell import Cell

LEAVE_TIMEOUT_S: Final = 0.25
"""How long an `acquire` that has timed out waits until its contender's znode is deleted."""

_NEXT_NUMBER: Final = "9999999999"
"""Sorts after every contender: stands for one that has not joined yet."""

_ITSELF: Final = "this {} holds the {} already with another object, and it is not re-entrant"

_THROUGH_WRITER: Final = "this {} holds the {} already with another object; a writer waits for that one, and this one would wait for the writer"


class _Body:
    """The body of one `async with`.

    Attributes:
        lock: the lock that it is under.
        task: the task that runs it.
        lease: of the acquisition that the end of the body releases. None if another task has released the lock for
            the body: then the next acquisition is the body's.
        acquired_by: the task that has acquired it: a child in `wait_for`, if the body had released the lock before.
        released_by: the task that has released it last. If a helper acquires what it has released, it does so for the body.
        has_ended: whether its `async with` has ended. That of an async generator may end in another context, so that the
            context in which it began still has it.
        cancelling: number of requests to cancel the task when the body began.
        cancelling_before: number of requests before the lock's own; None while the lock has sent none.
        is_cancelled_twice: whether another request had not reached the task yet when the lock sent its own.
        loss: of the acquisition for whose loss the lock has cancelled the body, or that was released after a loss of
            which the program knew nothing.
        message: with which the lock has cancelled the body.
    """

    __slots__ = (
        "acquired_by",
        "cancelling",
        "cancelling_before",
        "has_ended",
        "is_cancelled_twice",
        "lease",
        "lock",
        "loss",
        "message",
        "released_by",
        "task",
    )

    def __init__(self, lock: Lock, task: asyncio.Task[object]) -> None:
        self.lock = lock
        self.has_ended = False
        self.lease: Lease | None = None
        self.task = self.acquired_by = task
        self.released_by: asyncio.Task[object] | None = None
        self.cancelling = task.cancelling()
        self.cancelling_before: int | None = None
        self.is_cancelled_twice = False
        self.message = ""
        self.loss: LockLost | None = None

    def hold(self, lease: Lease, acquired_by: asyncio.Task[object]) -> None:
        """Let this acquisition protect the body: its loss cancels the body, and the end of the body releases it."""
        self.lease, self.acquired_by, self.released_by = lease, acquired_by, None
        lease.on_lost(self._cancel)

    def must_release(self, lease: Lease | None) -> bool:
        """Whether the end of this body releases this acquisition, and no other task that still runs will do it."""
        return lease is self.lease and (self.acquired_by is self.task or self.acquired_by.done())

    def _cancel(self) -> None:
        if self.lease is None or self.task.done() or not self.must_release(self.lease):
            return
        if self.cancelling_before is not None:
            self.task.uncancel()  # of an earlier acquisition in the same body: its end takes back one request
        self.cancelling_before = self.task.cancelling()
        self.is_cancelled_twice = _has_cancellation_pending(self.task)
        self.loss = self.lease.error()
        self.message = self.message or self.lock.loss
        self.task.cancel(self.message)

    def is_cancelled_only_by_loss(self, error: BaseException | None) -> bool:
        """Whether only the lock has cancelled the body, and nothing else did so before.

        The task's count of cancellation requests is not reliable: before Python 3.13 a TaskGroup that has failed may
        leave it one too high. But a body that was cancelled before still handles that CancelledError when the lock's
        own is raised. So the earlier one is in the chain of exceptions.
        """
        if self.is_cancelled_twice or error is None or not self._has_message(error):
            return False
        while error is not None:
            if isinstance(error, asyncio.CancelledError) and not self._has_message(error):
                return False
            error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
        return True

    def _has_message(self, error: BaseException) -> bool:
        """Compare by identity: the message of another holder at the same path has the same words."""
        return bool(error.args) and error.args[0] is self.message


def _has_cancellation_pending(task: asyncio.Future[object]) -> bool:
    """Whether a request to cancel the task is on its way to it, or to a task or future that it awaits.

    A second request merges with such a one into one CancelledError, and may replace its message. asyncio has no public
    way to ask this; anyio reads `_must_cancel` and `_fut_waiter` as well.
    """
    if task.cancelled() or getattr(task, "_must_cancel", False) or getattr(task, "_cancel_requested", False):
        return True
    waiter = getattr(task, "_fut_waiter", None)
    return waiter is not None and _has_cancellation_pending(waiter)


_bodies: ContextVar[tuple[_Body, ...]] = ContextVar("synod_locks", default=())
"""The bodies around the present code, or around the code that has started its task."""


_held_by: Final[WeakKeyDictionary[object, WeakValueDictionary[str, Lease]]] = WeakKeyDictionary()
"""For each task or thread: the names of the contenders with which it holds locks, and their leases."""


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

    MARK: ClassVar[str] = "__lock__"
    BLOCKING_MARKS: ClassVar[tuple[str, ...]] = ("__lock__",)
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
        self._lease: Lease | None = None
        self._leftover: Leftover | None = None
        self._acquiring = False
        self._among: WeakValueDictionary[str, Lease] | None = None  # the entry of `_held_by` that has this lock
        self._blocking = _marks(self.BLOCKING_MARKS)
        self._lost_next = asyncio.Event()  # for callers that ask for `lost` before the lock is acquired
        self._is_next_followed = False  # a caller has asked for `_lost_next`
        self._never_in_jeopardy = asyncio.Event()
        self._watching: asyncio.Task[None] | None = None
        self._body: _Body | None = None
        self.has_waited = False
        self._held_since = 0.0  # as all times for the telemetry, only if there is one

    # -- state, for the holder ------------------------------------------------------------------------

    @property
    def fencing_token(self) -> int:
        """The rising number that a resource compares.

        Raises:
            LocalProtocolError: the lock is not held.
        """
        if self._contender is None or self._lease is None:
            raise LocalProtocolError(f"the {self._what} is not held, so it has no fencing token: acquire it first")
        return self._contender.czxid

    @property
    def acquisition(self) -> object:
        """Identifies the present acquisition, from `acquire` until `release`; None if there is none."""
        return self._lease

    @property
    def held(self) -> bool:
        """Whether this contender got the lock, and has neither released nor lost it."""
        return self._answer(self._is_held)

    @property
    def _is_held(self) -> bool:
        return self._lease is not None and not self._lease.lost.is_set()

    @property
    def is_valid(self) -> bool:
        """Whether no other client can hold the lock at this moment."""
        return self._answer(self._lease is not None and self._lease.left > 0)

    @property
    def lost(self) -> asyncio.Event:
        """Set when the lock was lost, before another client could get it."""
        if self._lease is None:
            self._is_next_followed = True
            return self._lost_next
        self._notice()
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

    def _answer(self, is_held: bool) -> bool:
        """Return the answer to the program's question whether it still holds the lock, and remember a No."""
        if not is_held:
            self._notice()
        return is_held

    def _notice(self) -> None:
        leftover = self._leftover
        if leftover is not None and not self.is_always_released:
            leftover.noticed()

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

    @threads.has_owner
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
        if self._lease is not None and self._is_of_others_body():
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
        if self._lease is None:
            await self._withdraw(patience=LEAVE_TIMEOUT_S)
            return False
        task = asyncio.current_task()
        if (body := self._body_here()) is not None:
            body.hold(self._lease, body.task if task is None or task is body.released_by else task)
        elif self._body is not None and self._body.lease is None:
            self._body.hold(self._lease, self._body.task)
        return True

    async def _contend(self, limit: asyncio.Timeout, until: float | None) -> None:
        """Join the queue and wait until that time; join again if the session expires."""
        forever = until is None
        while self._lease is None:
            contender = self._contender = Contender(
                self._cell, self.path, self.MARK, self._data, name=contender_name(self._cell)
            )
            try:
                names = await contender.join()
                is_alone = len(names) == 1
                if not is_alone and self._waits_for_itself(contender, names):
                    if forever:
                        raise LocalProtocolError(f"{_ITSELF.format('task', self._what)}: use the lock that is held")
                    return
                if not is_alone and forever:
                    self._check_caller(contender, names)
                while (blocker := self._blocker_of(contender, names)) is not None:
                    limit.reschedule(until)
                    self.has_waited = True
                    await self._wait_gone(blocker)
                    names = await contender.list()
            except SessionExpired:
                await self._cell.wait_connected()
            else:
                await self._hold(contender)

    async def _try(self) -> None:
        """Take the lock if it is free.

        Of several clients that try at the same time, each may see the contender of another one that only tries as well.
        So each client lists the contenders again after it has left: the last one to leave finds the lock free, and
        takes it.
        """
        await self._cell._wait_clean(queue_of(self.path), None)  # noqa: SLF001 -- an earlier `acquire` may be leaving it
        while self._lease is None:
            contender = self._contender = Contender(
                self._cell, self.path, self.MARK, self._data, name=contender_name(self._cell)
            )
            try:
                if self._blocker_of(contender, await contender.join()) is None:
                    await self._hold(contender)
                    continue
            except SessionExpired:
                await self._cell.wait_connected()
                continue
            _, names = await asyncio.gather(contender.leave(), contender.list())
            if self._blocker(_NEXT_NUMBER, [name for name in names if name != contender.name]) is not None:
                return

    async def _hold(self, contender: Contender) -> None:
        """Note that this contender holds the lock, unless its session has ended."""
        self._cell.check_open(f"the {self._what}")
        lease = self._cell.lease(f"the {self._what}", session_id=contender.session_id)
        if lease.lost.is_set():
            await contender.leave()
            return
        self._lease = lease
        self._leftover = Leftover(self._cell, lease, contender.leave)
        lease.on_lost(self._lost_next.set)
        if self._is_next_followed:
            self._notice()
        if hook.sink is not None:
            self._held_since = asyncio.get_running_loop().time()
            lease.on_lost(lambda: measure("lock.lost", namespace=parent_of(self.path)))
        if self.STAYS_WITH_CALLER:
            self.stay_with(threads.caller())
        self._watching = asyncio.get_running_loop().create_task(
            watch_for_deletion(self._cell, contender.path, contender.czxid, lease)
        )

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

    def _blocker_of(self, contender: Contender, names: list[str]) -> str | None:
        if contender.name not in names:
            raise SessionExpired(f"the contender for the {self._what} is gone: nothing is held")
        return self._blocker(contender.name, names)

    def _waits_for_itself(self, contender: Contender, names: list[str]) -> bool:
        """Whether the calling task would wait for a lock that only it can release."""
        own = {lock._contender.name for lock in self._own() if lock._contender}  # noqa: SLF001 -- of its own class
        return self._blocker(contender.name, [name for name in names if name in own]) is not None

    def _check_caller(self, contender: Contender, names: list[str]) -> None:
        """Refuse to wait without limit for a lock that the calling task or thread holds itself.

        Raises:
            LocalProtocolError: it does hold it.
        """
        caller = threads.caller()
        held = {name for name, lease in _held_by.get(caller, {}).items() if not lease.lost.is_set()}
        kind = "task" if isinstance(caller, asyncio.Task) else "thread"
        if held and self._blocker(contender.name, [name for name in names if name in held]) is not None:
            raise LocalProtocolError(
                f"{_ITSELF.format(kind, self._what)}: use the lock that is held, or a timeout where others release it"
            )
        if held and self._waits_through_others(contender.name, names, held):
            raise LocalProtocolError(
                f"{_THROUGH_WRITER.format(kind, self._what)}: use the lock that is held, or a timeout where the writer has one"
            )

    def _waits_through_others(self, me: str, names: list[str], held: set[str]) -> bool:  # noqa: ARG002 -- for `ReadLock`
        """Whether this contender would wait for another one that waits for a lock of the caller."""
        return False

    def stay_with(self, caller: object) -> None:
        """Note the task or thread that holds this lock and will release it, so that it does not wait for itself."""
        if self._contender is not None and self._lease is not None:
            self._among = _held_by.get(caller)
            if self._among is None:
                self._among = _held_by[caller] = WeakValueDictionary()
            self._among[self._contender.name] = self._lease

    def is_with(self, caller: object) -> bool:
        """Whether `stay_with` has noted this task or thread."""
        return self._among is not None and _held_by.get(caller) is self._among

    def _own(self) -> list[Lock]:
        """Return the locks at this path whose `async with` is around the present code of this task."""
        here = self._cell, self.path, asyncio.current_task()
        bodies = [body for body in _bodies.get() if not body.has_ended]
        return [body.lock for body in bodies if (body.lock._cell, body.lock.path, body.task) == here]  # noqa: SLF001 -- of its own class

    def _blocker(self, me: str, names: list[str]) -> str | None:
        """Return the nearest earlier contender that keeps this one from holding the lock; None when it may hold it."""
        mine = number_of(me)
        before = [name for name in names if self._blocking.search(name) and number_of(name) < mine]
        return max(before, key=number_of, default=None)

    async def _wait_gone(self, name: str) -> None:
        """Wait until a znode was changed or deleted, or the session is over."""
        await wait_changed(self._cell, child_of(self.path, name))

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
        if self._body is not None and self._body.must_release(self._lease):
            self._body.loss = self.untold_loss() or self._body.loss
        if self._is_held and self._body is not None and self._is_of_others_body():
            self._body.lease = None  # a helper of the body releases it, perhaps for a while
        elif self._is_held and (body := self._body_here()) is not None and body.must_release(self._lease):
            body.released_by = asyncio.current_task()
        await self._withdraw()

    def untold_loss(self) -> LockLost | None:
        """Return the error for a lost lock if the program has not asked for it; call this just before a release."""
        lease = self._lease
        if lease is None or self._leftover is None or self._leftover.is_noticed or lease.left > 0:
            return None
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
        if self._among is not None and self._contender is not None:
            self._among.pop(self._contender.name, None)
        self._among = self._contender = None
        if self._watching is not None:
            self._watching.cancel()
            self._watching = None
        if self._leftover is not None:
            self._leftover.released()
            self._leftover = None
        if self._lease is not None:
            self._lease.let_go()
            self._lease = None
            if hook.sink is not None and self._held_since:
                held = asyncio.get_running_loop().time() - self._held_since
                hook.sink.measure("lock.hold", held, {"namespace": parent_of(self.path)})
        if self._lost_next.is_set():
            self._lost_next, self._is_next_followed = asyncio.Event(), False

    def __del__(self) -> None:
        """Give up the place of a lock that was lost, and that the program has dropped without a release."""
        leftover = getattr(self, "_leftover", None)  # None also if `__init__` has raised
        if leftover is not None:
            leftover.dropped()

    # -- async with -----------------------------------------------------------------------------------

    @threads.has_owner
    async def __aenter__(self) -> Self:
        """Wait for the lock.

        Raises:
            LockNotAcquired: another client still holds it after `timeout`; nothing is held.
        """
        if (outer := self._body_here()) is not None:
            outer.released_by = None  # this acquisition is for the new body
        if not await self.acquire(timeout=self.timeout):
            if self._own():
                raise LockNotAcquired(
                    f"{_ITSELF.format('task', self._what)}; nothing more is held: use the lock that is held"
                )
            raise LockNotAcquired(
                f"the {self._what} was not acquired within {self.timeout:g} s; nothing is held: wait longer, or call "
                "contenders() to see who holds it"
            )
        task = asyncio.current_task()
        assert task is not None
        assert self._lease is not None
        if self._body is not None and self._is_of_others_body():
            self._body.lease = None  # `acquire` was for this body, and not for one whose lock a helper has released
        body = self._body = _Body(self, task)
        _bodies.set((*(other for other in _bodies.get() if not other.has_ended), body))
        body.hold(self._lease, task)
        return self

    def _is_of_others_body(self) -> bool:
        """Whether the end of an `async with` that runs elsewhere must release the present acquisition."""
        body = self._body
        return body is not None and self._lease is body.lease and not body.task.done() and body not in _bodies.get()

    def _body_here(self) -> _Body | None:
        """Return the innermost `async with` of this object around the present code."""
        return next((body for body in reversed(_bodies.get()) if body.lock is self and not body.has_ended), None)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock.

        Raises:
            LockLost: it was lost while the body ran.
        """
        # An async generator may end the block in another context than the one in which it began.
        body = self._body_here() or self._body
        _bodies.set(tuple(other for other in _bodies.get() if other is not body))
        if body is self._body:
            self._body = None
        # The body may have released the lock, and another task have acquired it with the same object.
        lease = self._lease if body is None or body.must_release(self._lease) else None
        if body is not None:
            body.lease = None  # nothing cancels a body that has ended
            body.has_ended = True
        ours = False
        others: asyncio.CancelledError | None = None
        if body is not None and body.cancelling_before is not None:
            if kind is None or not issubclass(kind, asyncio.CancelledError):
                try:
                    await asyncio.sleep(0)  # receive the cancellation here, as the body has ended before it came
                except asyncio.CancelledError as cancelled:
                    others = cancelled
            requests = body.task.uncancel()  # a lock inside may have taken back its own request, too
            if requests <= body.cancelling_before:
                if requests <= body.cancelling or not body.is_cancelled_twice:
                    others = None
                ours = requests <= body.cancelling or body.is_cancelled_only_by_loss(error)
        if lease is not None:
            with contextlib.suppress(LockLost):
                lease.check()  # the event loop has not noticed the end of the lease if the body never let it run
        if lease is not None:
            await self._withdraw()
        if others is not None and (kind is None or issubclass(kind, Exception)):
            raise others  # another request to cancel the task came together with the lock's own
        if lease is not None and lease.lost.is_set() and (kind is None or (ours and kind is asyncio.CancelledError)):
            raise lease.error() from error
        if body is not None and body.loss is not None:  # it has released what it had lost
            is_untold = kind is None and body.cancelling_before is None
            if is_untold or (ours and kind is asyncio.CancelledError):
                raise body.loss from error

    @property
    def loss(self) -> str:
        """The message of the CancelledError that is raised in the body when the lock was lost."""
        return f"the {self._what} was lost"

    @property
    def _what(self) -> str:
        return f"{type(self).__name__.lower()} {self.path}"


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
