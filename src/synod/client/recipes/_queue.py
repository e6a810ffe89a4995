"""A work queue with at-least-once delivery: an item is claimed, processed, and only then removed.

An item is a persistent sequential znode below `entries`. Its consumer holds a claim: an ephemeral znode of the same
name below `taken`. If the consumer dies, the claim disappears with its session, and the item is delivered to another
consumer. An item can therefore be processed twice in succession. The second claim has a higher *fencing token* (its
czxid).

Read `Queue.take`, `_claim`, then `QueueItem.consume`.
Ref: kazoo `recipe/queue.py` (LockingQueue, whose layout this is); ZooKeeper's recipes, "Queues" and "Priority Queues".
Differs: kazoo removes an item if the claim's znode contains its client's id. Here, only the session that created a
claim can remove it, so a client whose session has expired cannot remove another client's claim.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Final, Literal, NamedTuple, Self

from synod.base import (
    SECOND,
    BadArguments,
    LocalProtocolError,
    NodeExists,
    NoNode,
    NotApplied,
    OperationTimeout,
    OutcomeUnknown,
    QuotaExceeded,
    SessionExpired,
    SynodError,
)
from synod.client import Delete, Stat, Unavailable
from synod.client._internal import (
    Hold,
    Watcher,
    arguments,
    directories,
    fenced_write,
    permit_of_caller,
    require_accepted,
    start_task,
    waiting,
)
from synod.runtime.must_await import must_await
from synod.wire import validate_path
lazy from synod.client import Cell

PRIORITY_DEFAULT: Final = 100
PRIORITY_MAX: Final = 999
"""Three digits, so that the order of the names is that of the numbers; kazoo's."""

PASS_OVER_MIN_S: Final = 1.0
PASS_OVER_MAX_S: Final = 300.0
"""Minimum and maximum time in seconds for which a consumer prefers other items to one that it has given back. The time
doubles with each failure."""

RETRY_PAUSE_MAX_S: Final = 30.0
"""Maximum time in seconds before a consumer takes an item again that it has given back, when there are no others."""

TRUSTED_S: Final = 0.25
"""Time in seconds after a claim in which `consume` does not check that its item is still the same one. Another client may
delete it, the cell its directory, and the numbers then begin again."""

LATE_MAX: Final = 6
"""A consumer that is too late n times in a row chooses from the first 2^n items, up to 64: more consumers hardly ask at
the same time."""


class Queue:
    """A work queue for any number of producers and consumers. Each item is delivered at least once, and removed once.

    Items are delivered by priority, then in insertion order. Concurrent consumers get the first items in any order.
    Every `take` lists the whole queue, so the queue suits thousands of items, not millions.

    An item that is requeued after an error is ranked behind all others for a while, so that it does not delay them.
    That period grows with each failure. If there is no other item, `take` returns the same item again after an
    exponential backoff from 1 s to 30 s, but never waits longer than its own `timeout`. Each `Queue` object tracks
    failures separately.

    Missing directories are created, and deleted some time after the queue becomes empty. kazoo's consumers do not
    notice that deletion. If you have any, let them or your application create `entries` and `taken`.

    Each claimed item needs an additional znode, as each holder or waiter of a lock does. If the items alone exhaust a
    quota, no consumer can take an item, so leave some headroom.

    Example:
        ```python
        queue = synod.Queue(cell, "/queues/images")
        await queue.put(b"photo-17.jpg")
        async for item in queue:
            async with item:  # removed on exit; requeued if the block raises
                await resize(item.data)
        ```

    Args:
        cell: A connected client.
        path: The znode that names the queue.
    """

    def __init__(self, cell: Cell, path: str) -> None:
        validate_path(path)
        self.path = path
        self._cell = arguments.asyncio_client(cell, "Queue", "BlockingQueue")
        self._entries = f"{path.rstrip('/')}/entries"
        self._taken = f"{path.rstrip('/')}/taken"
        self._requeued: dict[str, _Requeued] = {}
        self._late = 0  # how often other consumers were faster recently
        self._made: dict[str, int] = {}  # directories that this object has created, and their czxids

    # -- producers ------------------------------------------------------------------------------------

    @fenced_write
    async def put(self, data: bytes, *, priority: int = PRIORITY_DEFAULT) -> str:
        """Add an item.

        Args:
            data: The item's content.
            priority: 0 to 999, and 100 by default. Lower numbers are delivered first.

        Returns:
            The item's name.

        Raises:
            OutcomeUnknown: The item may be in the queue. If you retry, it may be there twice.
            QuotaExceeded: A quota is exhausted, or the queue has used 2^31 item numbers without ever being empty.
            BadArguments: The priority is out of range.
        """
        entry = self._entry(priority)
        is_renewed = False
        while True:
            try:
                path = await self._cell.create(entry, data, sequential=True)
            except NoNode:
                await self._make_directories()
            except QuotaExceeded:
                if is_renewed or not await directories.renew_directory(self._cell, self._entries, after_refusal=True):
                    raise
                is_renewed = True
            else:
                return path.rpartition("/")[2]

    @fenced_write
    async def put_all(self, items: Sequence[bytes], *, priority: int = PRIORITY_DEFAULT) -> list[str]:
        """Add several items atomically. They keep their order, with no items of other producers between them.

        Args:
            items: The content of each item.
            priority: 0 to 999, and 100 by default. Lower numbers are delivered first.

        Returns:
            The items' names.

        Raises:
            OutcomeUnknown: Either all of the items are in the queue, or none are.
            QuotaExceeded: The items do not fit in one transaction (8,192 items, or a megabyte). None were added.
        """
        entry = self._entry(priority)
        items = tuple(items)  # a retry reads them again
        is_renewed = False
        while True:
            transaction = self._cell.transaction()
            for data in items:
                transaction.create(entry, data, sequential=True)
            try:
                results = await transaction.commit()
            except NoNode:
                await self._make_directories()
            except QuotaExceeded:
                if is_renewed or not await directories.renew_directory(self._cell, self._entries, after_refusal=True):
                    raise
                is_renewed = True
            else:
                return [str(path).rpartition("/")[2] for path in results]

    def _entry(self, priority: int) -> str:
        priority = arguments.whole_number(priority, f"Queue {self.path}: priority")
        if not 0 <= priority <= PRIORITY_MAX:
            raise BadArguments(f"Queue {self.path}: priority must be 0 to {PRIORITY_MAX}, got {priority}")
        return f"{self._entries}/entry-{priority:03d}-"

    async def _make_directories(self) -> None:
        try:
            for path in (self._entries, self._taken):
                czxid = await directories.make_directory(self._cell, path)
                if czxid:
                    self._made[path] = czxid
        except OutcomeUnknown as unknown:  # the item itself was not sent, so its outcome is known
            raise Unavailable(
                f"Queue {self.path}: could not create its directories ({unknown}). No item was added or claimed."
            ) from unknown

    def _leave_directories(self) -> None:
        """Have the client delete unused directories, after a while or at its end: the cell deletes only those that had an item."""
        with contextlib.suppress(RuntimeError):  # the event loop has ended before this call
            while self._made:
                directories.EmptyDirectories.of(self._cell).made_in_vain(*self._made.popitem())

    @must_await
    async def size(self) -> int:
        """Count the items.

        Returns:
            The number of items in the queue, including those that consumers are processing.
        """
        stat = await self._cell.exists(self._entries)
        return 0 if stat is None else stat.children_count

    # -- consumers ------------------------------------------------------------------------------------

    @must_await
    async def take(self, *, timeout: float | None = None) -> QueueItem | None:  # noqa: ASYNC109 -- a limit
        """Claim the next item, and wait if there is none. The item stays in the queue until you consume it.

        The wait continues across lost connections and expired sessions. A claim whose response was lost is released.

        Args:
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 returns an item only if there is one
                now.

        Returns:
            The claimed item, or None if the timeout passed first.

        Raises:
            Unavailable: The timeout passed while the cell was unreachable or had not confirmed a claim. There may be
                items, but nothing is claimed.
        """
        timeout = arguments.seconds_or_none(timeout)
        if (permit := permit_of_caller()) is not None:  # a repeated read would consume a second item
            await permit.require()
        claims = _Claims(self._cell)
        waits = timeout is None or timeout > 0
        try:
            until = asyncio.get_running_loop().time() + timeout if timeout is not None and waits else None
            seconds = (
                self._cell.timeout if not waits else None if timeout is None else max(timeout, waiting.FIRST_REPLY_S)
            )
            if seconds is not None:
                await require_accepted(self._cell, f"Queue {self.path}")
            async with asyncio.timeout(seconds) as limit:
                return await self._take(claims, limit, until, waits=waits)
        except TimeoutError:
            if claims.trouble or self._cell.state != "connected":
                why = self._cell.refusal or claims.trouble or "the cell cannot be reached"
                raise Unavailable(
                    f"Queue {self.path}: could not find out whether there is an item ({why}). Nothing is claimed. "
                    "Call take() again."
                ) from None
            return None
        finally:
            claims.settle()
            self._leave_directories()

    async def _take(
        self, claims: _Claims, limit: asyncio.Timeout, until: float | None, *, waits: bool
    ) -> QueueItem | None:
        """Claim the first free item; if there is none, wait until that time."""
        now = asyncio.get_running_loop().time
        is_last_look = not waits
        patience = limit.when()
        while True:
            with waiting.event_queue(self._cell, self._entries, self._taken) as events:
                try:
                    free = await self._free(events.put)
                    ready = [name for name in free if is_last_look or self._backoff_until(name) <= now()]
                    if ready:
                        name = self._choice(ready)
                        claims.trouble = f"the claim of {name} was not confirmed in time"
                        if patience is not None:  # wait for the answer to a claim that was sent in time
                            end = min(now(), patience) + waiting.REPLY_GRACE_S
                            limit.reschedule(max(limit.when() or 0.0, end))
                        item = await self._claim(name, claims)
                        claims.trouble = ""
                        if item is not None or (patience is not None and now() >= patience):
                            return item
                        continue  # another consumer was faster, so the list may be out of date
                    claims.trouble = ""
                    if is_last_look:
                        return None
                    next_at = min(map(self._backoff_until, free), default=None)
                    if next_at is None:
                        self._late = 0  # the queue is empty, so there was no competition
                        limit.reschedule(until)
                        await events.wait()
                    elif until is None or next_at < until:
                        limit.reschedule(until)
                        await _wait_until(next_at, events)
                    else:  # the caller's timeout ends first: then return an item before its backoff is over
                        limit.reschedule(until + self._cell.timeout)
                        is_last_look = not await _wait_until(until, events)
                except NoNode:
                    try:
                        if not waits and not await self.size():
                            return None  # and create nothing: the caller may close its client next
                        await self._make_directories()
                    except waiting.TRANSIENT_ERRORS as error:
                        claims.trouble = str(error)
                        await waiting.backoff(self._cell, error)
                except SessionExpired:
                    await self._cell.wait_connected()
                    await claims.wait_settled()
                except waiting.TRANSIENT_ERRORS as error:
                    claims.trouble = str(error)
                    await waiting.backoff(self._cell, error)
                    await claims.wait_settled()

    def _backoff_until(self, name: str) -> float:
        return self._requeued[name].backoff_until if name in self._requeued else 0.0

    def _choice(self, ready: Sequence[str]) -> str:
        """Return the item to claim next: the first one, or a random one near it if other consumers were faster.

        Consumers that ask at the same time would all claim the first item, and all but one would fail. So a consumer
        that was too late chooses from the first two, four, eight ... items of the same priority. After a success it
        chooses from fewer again.
        """
        first = ready[0]
        if not self._late or first in self._requeued:
            return first
        priority = first.rpartition("-")[0]
        near = [name for name in ready[: 1 << self._late] if name.startswith(priority) and name not in self._requeued]
        return near[int(self._cell.draw_name(), 16) % len(near)]

    async def _free(self, watcher: Watcher) -> list[str]:
        """Return the items that no consumer has claimed, in order."""
        listed = await asyncio.gather(
            self._cell.children(self._entries, watch=watcher),
            self._cell.children(self._taken, watch=watcher),
            return_exceptions=True,  # so that both are answered before the watches are removed
        )
        for names in listed:
            if isinstance(names, BaseException):
                raise names
        entries, taken = (set[str](names) for names in listed)  # type: ignore[arg-type]  # the errors were raised
        if not self._requeued:
            return sorted(entries - taken)
        self._requeued = {name: back for name, back in self._requeued.items() if name in entries}
        now = asyncio.get_running_loop().time()
        deprioritized = {name for name, back in self._requeued.items() if now < back.deprioritized_until}
        return sorted(entries - taken, key=lambda name: (name in deprioritized, name))

    def consumed(self, name: str) -> None:
        """Forget the failures of an item: a later one may get its name."""
        self._requeued.pop(name, None)

    def given_back(self, name: str, *, has_failed: bool) -> None:
        """Prefer other items to this one for some time; called when the item is given back.

        An item that was released only once, without an error, keeps its place: its consumer may just have had no time.
        """
        times = self._requeued[name].times if name in self._requeued else 0
        pause = PASS_OVER_MIN_S * 2.0 ** min(times, 30) if times or has_failed else 0.0
        now = asyncio.get_running_loop().time()
        self._requeued[name] = _Requeued(
            times + 1, now + min(pause, PASS_OVER_MAX_S), now + min(pause, RETRY_PAUSE_MAX_S)
        )

    async def _claim(self, name: str, claims: _Claims) -> QueueItem | None:
        """Claim this item if it still exists; return None when another consumer was faster."""
        entry, path = self.entry_path(name), f"{self._taken}/{name}"
        claim = claims.begin(path)
        # The cell applies them in this order, in one round trip, also if the item was consumed since it was listed.
        claimed, read, made = await asyncio.gather(
            self._cell.transaction(give_back=False).check(entry).create(path, claim.mark, ephemeral=True).commit(),
            self._cell.get(entry),
            self._cell.get(path),
            return_exceptions=True,
        )
        if isinstance(claimed, NotApplied):
            claims.forget(claim)
            if isinstance(claimed, NodeExists) or isinstance(read, NoNode):
                self._late = min(self._late + 1, LATE_MAX)
                return None
        if isinstance(claimed, BaseException):
            raise claimed
        if isinstance(read, NoNode) or isinstance(made, NoNode):
            await claims.wait_settled()  # another client has deleted the item or the claim, or the session is over
            return None
        if isinstance(read, BaseException):
            raise read
        if isinstance(made, BaseException):
            raise made
        mark, stat = made
        if mark != claim.mark:
            await claims.wait_settled()
            return None
        self._cell.check_open(f"the item {name} of the queue {self.path}")
        claims.forget(claim)
        self._late = max(self._late - 1, 0)
        return QueueItem(self._cell, self, name, read, claim, stat)

    def __aiter__(self) -> Self:
        """Iterate over the items without end."""
        return self

    async def __anext__(self) -> QueueItem:
        """Claim the next item."""
        item = await self.take()
        assert item is not None
        return item

    def entry_path(self, name: str) -> str:
        """Return the path of an item's znode."""
        return f"{self._entries}/{name}"


class _Requeued(NamedTuple):
    """The retry state of an item that this consumer has requeued. Times are on the event loop's clock."""

    times: int
    """How often it was given back."""
    deprioritized_until: float
    """Other items are preferred until then."""
    backoff_until: float
    """The end of the backoff: `take` does not return the item before that, unless its own timeout is over."""


async def _wait_until(when: float, events: waiting.EventQueue) -> bool:
    """Wait for an event until that time; return whether there was one."""
    try:
        async with asyncio.timeout_at(when):
            await events.wait()
    except TimeoutError:
        return False
    return True


class _Claim:
    """A znode below `taken` that this client has created, or may have created."""

    __slots__ = ("mark", "path")

    def __init__(self, path: str, mark: str) -> None:
        self.path = path
        self.mark = mark.encode()


class _Claims:
    """The pending claims of one `take`, which are deleted unless their item is returned to the caller.

    Attributes:
        trouble: why it is unknown whether there is an item; empty if that is known.
    """

    def __init__(self, cell: Cell) -> None:
        self.trouble = ""
        self._cell = cell
        self._open: list[_Claim] = []

    def begin(self, path: str) -> _Claim:
        """Note a claim that is about to be sent, so that its znode may exist from now on."""
        claim = _Claim(path, self._cell.draw_name())
        self._open.append(claim)
        return claim

    def forget(self, claim: _Claim) -> None:
        """Drop a claim whose znode does not exist, or now belongs to a `QueueItem`."""
        self._open.remove(claim)

    async def wait_settled(self) -> None:
        """Delete the znodes of all open claims; waits for the cell without limit."""
        while self._open:
            await _delete_claim(self._cell, self._open[-1])
            self._open.pop()

    def settle(self) -> None:
        """As `wait_settled`, in the background."""
        if self._open and self._cell.state != "closed":
            start_task(self._cell, "the return of queue items", self._settle())

    async def _settle(self) -> None:
        with contextlib.suppress(NotApplied):  # the client was closed: the end of the session deletes them
            await self.wait_settled()


async def _delete_claim(cell: Cell, claim: _Claim) -> None:
    """Delete the znode of a claim, unless it belongs to another claim; retry until it is gone.

    Raises:
        NotApplied: the client was closed: the end of the session deletes the claim.
    """
    while True:
        try:
            await cell.sync(claim.path)
            mark, stat = await cell.get(claim.path)
            if mark != claim.mark or stat.ephemeral_owner != cell.session_id:
                return
            # No await since the session was compared: the delete runs in that session or is refused. In a later session
            # it could delete the claim of the item's next consumer.
            await cell.delete(claim.path)
        except NoNode, SessionExpired:
            return
        except SynodError as error:
            await waiting.backoff(cell, error)
        else:
            return


class QueueItem:
    """An item that this client has claimed. Created by `Queue.take`.

    `async with` removes the item from the queue on exit, or requeues it if the block raises. No other client can claim
    the item while `is_valid` is true. The block is not canceled if the claim is lost: use `check` or `lost` to find
    out.

    If someone deletes the claim, this consumer loses the item and can no longer consume it. The item stays in the queue
    for the next consumer.

    Example:
        ```python
        item = await queue.take()
        async with item:
            await resize(item.data)
        ```

    Attributes:
        name: The name that `Queue.put` returned.
        data: The item's content.
        fencing_token: An integer that is higher for every later delivery of the item.
    """

    def __init__(
        self, cell: Cell, queue: Queue, name: str, entry: tuple[bytes, Stat], claim: _Claim, stat: Stat
    ) -> None:
        self.name = name
        self.data, entry_stat = entry
        self.fencing_token = stat.czxid
        self._cell = cell
        self._queue = queue
        self._entry = queue.entry_path(name)
        self._entry_czxid = entry_stat.czxid  # a later item may have the same name
        self._claim = claim
        self._taken_at = cell.now()
        self._session_id = stat.ephemeral_owner
        self._ending: asyncio.Task[None] | None = None
        self._ending_as: Literal["consumed", "requeued"] = "consumed"
        self._over = False  # a caller has got the result of the ending
        self._trouble = ""
        lease = cell.lease(f"the item {name} of the queue {queue.path}", session_id=self._session_id)
        self._hold = Hold(cell, lease, claim.path, self.fencing_token, partial(_delete_claim, cell, claim))

    @property
    def is_valid(self) -> bool:
        """Whether no other client can work on the item at this moment."""
        return self._hold.is_valid

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the claim is lost, before another client can get the item."""
        return self._hold.lost

    def check(self) -> None:
        """Raise an error unless this client still holds the item.

        Raises:
            LockLost: The claim was lost. Another client may be processing the item.
            LocalProtocolError: The item was already consumed or requeued.
        """
        if self._ending is not None:
            raise self._ended()
        self._hold.check()

    def _ended(self) -> LocalProtocolError:
        return LocalProtocolError(f"The item {self.name} was already {self._ending_as}, or is being {self._ending_as}.")

    async def consume(self) -> None:
        """Acknowledge the item: remove it from the queue because its work is done.

        This also succeeds if the session ends before the response arrives and the item is gone. In that case another
        consumer may have processed the item again and removed it.

        Raises:
            SessionExpired: The session had ended. The item was not removed, and will be delivered again.
            NoNode: Another client deleted the claim, or this client released it after a loss. This call did not remove
                the item.
            OperationTimeout: The cell could not be reached in time, or is not accepting writes. The client keeps trying
                until the session ends. If it does not succeed, the item is delivered again. Call this again to wait
                longer.
            LocalProtocolError: The item was already consumed or requeued.
        """
        if self._ending is None:
            self._queue.consumed(self.name)
        await self._end("consumed", self._consume)

    async def _consume(self) -> None:
        is_old = self._cell.now() - self._taken_at > TRUSTED_S * SECOND
        asked, doubtful = False, is_old or self._hold.lease.lost.is_set() or self._cell.state != "connected"
        while True:
            try:
                if doubtful:
                    await self._cell.wait_connected()
                    if self._session_id == self._cell.session_id:
                        entry = await self._cell.exists(self._entry)
                        _, stat = await self._cell.get(self._claim.path)
                        if stat.czxid != self.fencing_token:
                            raise NoNode(
                                f"The claim of the item {self.name} was deleted. The item was not removed from the "
                                "queue."
                            )
                        if entry is None or entry.czxid != self._entry_czxid:
                            # It was deleted, and a later item may get its name.
                            await _delete_claim(self._cell, self._claim)
                            return
                if self._session_id != self._cell.session_id:
                    if asked and await self._entry_is_gone():
                        return
                    break
                asked = True
                # No await since the session was compared: the request runs in the claim's session or is refused.
                await self._cell.multi([Delete(self._claim.path), Delete(self._entry)])
            except NoNode:
                if asked and await self._entry_is_gone():
                    await _delete_claim(
                        self._cell, self._claim
                    )  # if another client has deleted the item, its claim is left
                    return
                if self._session_id != self._cell.session_id:
                    break
                raise
            except SessionExpired:
                await self._cell.wait_connected()
            except SynodError as error:
                self._trouble = str(error)
                await waiting.backoff(self._cell, error)
            else:
                return
            doubtful = True
        raise SessionExpired(
            f"The session that claimed the item {self.name} has ended. The item was not removed, and will be "
            "delivered again."
        )

    async def _entry_is_gone(self) -> bool:
        while True:
            try:
                await self._cell.sync(self._entry)
                stat = await self._cell.exists(self._entry)
            except SessionExpired:
                await self._cell.wait_connected()
            except SynodError as error:
                await waiting.backoff(self._cell, error)
            else:
                return stat is None or stat.czxid != self._entry_czxid

    async def release(self) -> None:
        """Requeue the item, so that it is delivered again to this consumer or another.

        If this consumer requeues the same item repeatedly, it prefers other items for a while.

        Raises:
            OperationTimeout: The cell could not be reached in time. The item is requeued as soon as possible, at the
                latest when the session ends.
            LocalProtocolError: The item was already consumed or requeued.
        """
        await self._release(has_failed=False)

    async def _release(self, *, has_failed: bool) -> None:
        if self._ending is None:
            self._queue.given_back(self.name, has_failed=has_failed)
        await self._end("requeued", self._requeue)

    async def _requeue(self) -> None:
        await _delete_claim(self._cell, self._claim)

    async def _end(self, how: Literal["consumed", "requeued"], work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Consume the item or give it back, in the background.

        That has no time limit. The caller waits up to the client's timeout, or is cancelled.
        """
        if self._over or (self._ending is not None and self._ending_as != how):
            raise self._ended()
        if self._ending is None:
            self._ending_as = how
            self._ending = self._hold.close_with(partial(self._finish, work))
        done, _ = await asyncio.wait({self._ending}, timeout=self._cell.timeout)
        if not done or self._ending.cancelled():
            trouble = self._cell.refusal or self._trouble
            why = f" ({trouble})" if trouble else ""
            what = ("the client was closed before the cell responded") if done else "the cell did not respond in time"
            raise OperationTimeout(
                f"Queue item {self.name}: {what}{why}. The request may or may not have been applied, and may still be "
                "applied later. Expect the item to be delivered again."
            )
        self._over = True
        self._ending.result()

    async def _finish(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        await work()
        if self.name[-10:] >= str(directories.NUMBER_RENEW):  # both have ten digits
            await directories.renew_directory(self._cell, self._entry.rpartition("/")[0])

    async def __aenter__(self) -> Self:
        """Return the item."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Consume the item, or give it back when the body raised.

        This does nothing if the body has done so already, or in a child process, because the parent holds the item.
        """
        if self._ending is not None or self._cell.is_forked_child:
            return
        if kind is None:
            await self.consume()
        else:
            with contextlib.suppress(SynodError):  # the error of the body matters more; the release keeps running
                await self._release(has_failed=issubclass(kind, Exception))
