"""The life cycle of one shard on one instance: acquire its lock, serve its keys, and hand it over.

A *run* is one execution of a request's handler while the request holds its key.

    step        what happens                                             requests to the shard
    ----------  -------------------------------------------------------  ------------------------------------
    acquire     wait for the shard's lock                                wait
    prepare     find the runs that continue on earlier owners, and wait  wait
                until the service's settings have been compared
    serve       until the table assigns the shard to another instance    run, one at a time for each key
    hand over   wait briefly for active runs, write an entry for each    are forwarded to the new owner
                remaining one (`_kept_runs`), and release the lock

Safety comes from the lock, whatever the table says. A run starts only while the lock is held and its lease has time left. The lock
is released only when every run has ended or has an entry in the cell, where the next owner finds it. When the lease expires, all runs
are cancelled, before another instance can acquire the lock.

A service with `fenced=True` is the exception: the database checks the fencing token of every write. Runs may therefore start and
continue while the cell is unreachable: if another instance acquires the shard in that time, the database rejects this
instance's writes.

`Shard._keep` is the loop over these steps.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, cast

from synod.base import SECOND, LockLost, SynodError
from synod.client import Lock
from synod.client._internal import start_loop, start_task, waiting
lazy from synod.client import Cell, Lease

from ._kept_runs import KeptElsewhere, KeptRun, find_kept
from ._queue import QueueEntry, ShardQueue
from ._stalls import why_lease_ended

_log = logging.getLogger("synod.shards")

GRACE_S: Final = 0.1
"""How long the old owner waits for runs to end before it writes an entry for them: most take a few milliseconds."""

REFUSED_S: Final = 1.0
"""Backoff in seconds after the cell has rejected a request, for example because of an ACL."""


class Shard:
    """One shard of a service, as one instance sees it.

    Args:
        cell: a started client.
        number: of the shard.
        lock_path: of its lock.
        kept_path: the directory of the runs that were kept.
        instance: the name of this instance, for others to read.
        fenced: whether the store checks the token of every write.
        joined: waits until the instance has agreed on the settings in the present session.
        on_open: called when requests to the shard may run.
    """

    def __init__(
        self,
        cell: Cell,
        number: int,
        *,
        lock_path: str,
        kept_path: str,
        instance: str,
        fenced: bool,
        joined: Callable[[], Coroutine[Any, Any, None]],
        on_open: Callable[[], object],
    ) -> None:
        self.number = number
        self.queue = ShardQueue()
        self.token = 0
        self.session_id = 0
        """The session that holds the shard's lock."""
        self.is_wanted = False
        """Whether this instance should own the shard."""
        self._cell = cell
        self._lock_path = lock_path
        self._kept_path = kept_path
        self._instance = instance
        self._fenced = fenced
        self._joined = joined
        self._on_open = on_open
        self._lock: Lock | None = None
        self._unreleased: Lock | None = None  # from before it is acquired until `_give_back` is done with it
        self._holder_path = ""  # of the lock
        self._lock_lease: Lease | None = None
        self._lease: Lease | None = None
        self._changed = asyncio.Event()
        self._ended = asyncio.Event()  # a run has ended
        self._kept: dict[QueueEntry, KeptRun] = {}
        self._task: asyncio.Task[None] | None = None

    # -- for requests ---------------------------------------------------------------------------------

    @property
    def may_start(self) -> bool:
        """Whether a run may start now. Checked for every request, so a process that wakes from a pause starts none."""
        if self._fenced:  # such a service outlasts an outage, but not the removal of its user
            return not self._cell.refusal
        return self._lock_lease is not None and self._lock_lease._left > 0  # noqa: SLF001 -- runs for every write

    def join_kept(self, turn: QueueEntry) -> bool:
        """Let a request share its key with a run that continues here after the shard has moved; return whether it does."""
        return (self._fenced or self.lease_left(self.session_id) > 0) and self.queue.join_run(turn)

    def has_lapsed(self) -> None:
        """Let requests wait until the shard is held again: its lease has ended, and the event loop has not noticed it yet."""
        self.queue.pause()
        if self._lock is not None:
            with contextlib.suppress(LockLost):
                self._lock.check()

    def lease_left(self, session_id: int) -> float:
        """Return the seconds for which the runs that started in this session remain safe without contact with the cell."""
        if self._cell.session_id != session_id or self._cell.state in ("expired", "closed"):
            return 0.0
        return (self._cell.lease_deadline - self._cell.now()) / SECOND

    def fence(self, turn: QueueEntry, token: int) -> str | None:
        """Return the znode by which a run that started with this token holds its key; None if there is none.

        That is the shard's lock until `_give_back` is done with it. The run's own entry does not count before then: it is
        written even if the lock is already lost, and the run is only cancelled afterwards.
        """
        if self._lock is not None and token == self.token:
            return self._holder_path
        kept = self._kept.get(turn)
        return None if kept is None else kept.path

    def _left(self, turn: QueueEntry) -> None:
        """Note that a request has left the queue. The queue calls this only once a handover has needed it."""
        kept = self._kept.pop(turn, None)
        if kept is not None:
            kept.end()
        self._ended.set()

    async def _next_end(self) -> None:
        """Wait until a request leaves the queue."""
        self.queue.on_leave = self._left
        self._ended.clear()
        await self._ended.wait()

    # -- for the instance -----------------------------------------------------------------------------

    def want(self, *, wanted: bool) -> None:
        """Start to acquire the shard, or to hand it over."""
        if wanted == self.is_wanted:
            return
        self.is_wanted = wanted
        self._changed.set()
        if wanted and (self._task is None or self._task.done()):
            self._task = start_loop(self._cell, "the ownership of a shard", self._keep)

    async def given_back(self) -> None:
        """Wait until the shard is handed over, after `want(wanted=False)`."""
        if self._task is not None:
            await asyncio.wait({self._task})

    async def idle(self) -> None:
        """Wait until no run is active."""
        while self.queue.has_runs:
            await self._next_end()

    def stop(self) -> None:
        """Stop immediately. The end of the session releases the lock."""
        if self._task is not None:
            self._task.cancel()
        for kept in self._kept.values():
            kept.end()

    # -- the life of a shard --------------------------------------------------------------------------

    async def _keep(self) -> None:
        """Acquire, serve and hand over the shard, for as long as the table assigns it to this instance."""
        if self._unreleased is not None:  # `_give_back` has failed, and a new lock would queue behind this one
            self.queue.lose_all("another instance may own its key")
            await self._give_back(self._unreleased)
        said: type[SynodError] | None = None  # the text can differ in each attempt
        while self.is_wanted and self._cell.state != "closed":
            lock = self._unreleased = Lock(self._cell, self._lock_path, identifier=self._instance)
            lock.is_always_released = True  # by `_give_back`, when the runs have ended or have their entries
            failure: SynodError | None = None
            try:
                if await self._take(lock):
                    self._hold(lock)
                    await self._look(lock)
                    await self._serve(lock)
            except LockLost:
                pass
            except SynodError as error:
                failure = error
            except Exception:  # until the restart, nothing would notice that the lock is lost or no longer wanted
                await self._give_back(lock)
                raise
            await self._give_back(lock)
            if failure is not None:
                if said is not type(failure):
                    said = type(failure)
                    _log.warning("%s: %s; trying again", self._lock_path, failure)
                await self._wait_after(failure)
        self.queue.move()

    async def _wait_after(self, failure: SynodError) -> None:
        """Return when another attempt may succeed."""
        if self._cell.state != "closed":
            try:
                await waiting.backoff(self._cell, failure)
            except SynodError:
                await asyncio.sleep(REFUSED_S)

    async def _take(self, lock: Lock) -> bool:
        """Wait for the lock while the shard is wanted; return whether it is held."""
        taking = asyncio.get_running_loop().create_task(lock.acquire())
        try:
            while self.is_wanted and not taking.done():
                await self._next_change(taking)
        finally:
            if not taking.done():
                taking.cancel()  # its contender leaves
        await asyncio.wait({taking})
        return not taking.cancelled() and taking.result()

    async def _next_change(self, other: asyncio.Task[Any]) -> None:
        """Wait until something has changed, or the other task is done."""
        self._changed.clear()
        change = asyncio.get_running_loop().create_task(self._changed.wait())
        try:
            await asyncio.wait({change, other}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            change.cancel()

    async def _look(self, lock: Lock) -> None:
        """Find the runs that other instances have kept, and wait for each in the background."""
        own = {kept.name for kept in self._kept.values()}
        for kept in await find_kept(self._cell, self._kept_path, self.number):
            if kept.path.rpartition("/")[2] not in own:  # the queue knows the runs of this instance
                self.queue.block(kept.key, kept.path, kept.holder, partial(self._ask_to_cancel, kept))
                start_loop(self._cell, "the wait for a request on a former owner", partial(self._await_end, kept))
        await self._wait_for(self._joined())
        lock.check()

    def _ask_to_cancel(self, kept: KeptElsewhere) -> None:
        start_task(self._cell, "the cancellation of a request on a former owner", kept.cancel())

    async def _await_end(self, kept: KeptElsewhere) -> None:
        with contextlib.suppress(SynodError):  # the client is closed
            await kept.ended()
            self.queue.unblock(kept.key, kept.path)

    def _hold(self, lock: Lock) -> None:
        """Note that the lock is held, and have the runs cancelled as soon as its lease expires."""
        self._lock, self.token, self.session_id = lock, lock.fencing_token, self._cell.session_id
        self._holder_path, self._lock_lease = lock.holder_path, cast("Lease", lock.acquisition)
        self._lease = self._cell.lease(f"the lock {self._lock_path}", session_id=self.session_id)
        self._lease.on_lost(self._lost)

    def _lost(self) -> None:
        """Cancel the runs, since another instance may get the lock soon."""
        if not self._fenced:
            self.queue.pause()
            self.queue.lose_all(why_lease_ended(self._cell))

    async def _serve(self, lock: Lock) -> None:
        """Let requests run until the shard is not wanted, or the lock is lost."""
        loss = asyncio.get_running_loop().create_task(lock.lost.wait())
        try:
            if self.is_wanted:
                self.queue.open()
                self._on_open()
            while self.is_wanted and not loss.done():
                await self._next_change(loss)
            if loss.done():
                self._lost()  # also if an operator has deleted the lock's znode
                if self._fenced:
                    await self._wait_for(self._cell.wait_connected())  # until then, the runs continue
        finally:
            loss.cancel()

    async def _wait_for(self, step: Coroutine[Any, Any, None]) -> None:
        """Wait until a step is done, or the shard is not wanted any more."""
        waiting_for = asyncio.get_running_loop().create_task(step)
        try:
            while self.is_wanted and not waiting_for.done():
                await self._next_change(waiting_for)
        finally:
            waiting_for.cancel()
            await asyncio.wait({waiting_for})

    async def _give_back(self, lock: Lock) -> None:
        """Release the lock, once each active run has ended or has its entry."""
        if self.is_wanted:
            self.queue.pause()
        else:
            self.queue.move()
        runs = self._unkept()
        if runs:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(GRACE_S):
                    while lock.held and self._unkept():
                        await self._next_end()
        while self._unkept() and self._cell.state != "closed":
            try:
                await self._keep_runs(self._unkept())
            except SynodError as error:  # hold the lock until there is an entry for each run, or the run has ended
                await self._wait_after(error)
        if not set(runs).isdisjoint(self.queue.runs()) and not await self._is_holder():
            for turn in runs:
                turn.cancel("another instance may own its key", is_lost=True)
        self._lock = self._lock_lease = None
        if self._lease is not None:
            self._lease.let_go()
        with contextlib.suppress(SynodError):
            await lock.release()
        self._unreleased = None

    async def _is_holder(self) -> bool:
        """Whether the cell still has the lock's entry of this instance. If not, the next owner may have missed those of the runs.

        The session may be over, or others have broken the lock: they do that if an instance of a fenced service does not
        answer. While the cell is away, this waits.
        """
        lock = Lock(self._cell, self._lock_path)
        while self._cell.state != "closed":
            try:
                return (await lock.contenders())[:1] == [self._instance]
            except SynodError as error:
                await self._wait_after(error)
        return True

    def _unkept(self) -> list[QueueEntry]:
        """Return the active runs that have no entry."""
        return [turn for turn in self.queue.runs() if turn not in self._kept]

    async def _keep_runs(self, turns: list[QueueEntry]) -> None:
        """Write an entry for each of these runs."""
        new = {
            turn: KeptRun(self._cell, self._kept_path, self.number, turn, instance=self._instance, fenced=self._fenced)
            for turn in turns
        }
        written = await asyncio.gather(*(kept.write() for kept in new.values()), return_exceptions=True)
        running = set(self.queue.runs())
        for (turn, kept), error in zip(new.items(), written, strict=True):
            if error is None and turn in running:
                self._kept[turn], self.queue.on_leave = kept, self._left
            else:
                kept.end()  # the run has ended, or the entry's outcome is unknown
        for error in written:
            if error is not None:
                raise error
