"""Orders one system's writes and `get_lock` calls for each key, and decides which writes need the lock.

A direct write (`_direct_commits`) has no place in the lock's queue in the cell. So each call first takes a turn in a local
line. The first turn of a line proceeds when the turn before it is saved, or has its place in the cell's queue:

    the turn                                       what happens
    ---------------------------------------------  ---------------------------------------------------------
    `get_lock`, or a write with an unusual value   it joins the cell's queue
    a write to a key that has just needed its lock it joins the cell's queue, and saves a futile read
    a write behind turns in the cell's queue       it waits for them, and joins them if they make no progress
    any other write                                it goes into the next transaction

Without the third rule, the queue of a busy key would never become empty again. The writes right behind a sent write are
sent with it as *followers*. They keep their positions in the line, so a rejected follower just waits again.

Start with `KeyTurns._advance`.
"""

import asyncio
from collections import deque
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from itertools import islice
from typing import Final

from synod.base import OutcomeUnknown, SynodError
from synod.framework.key_locks import LOCKS, key_name
from synod.framework.state.cell import CellStore
from synod.framework.state.location import LocatedStore
from synod.runtime.background import log_failure

from ._batch_commits import BatchCommits
from ._direct_commits import OUTCOME_S, UNCONFIRMED, DirectCommits, Plan, Rejected, Value
from ._lock_directories import LockDirectories
from ._recent import Recent

_PATIENCE_S: Final = 0.05  # several writes under a lock
_CONTENDED_S: Final = 0.1  # so that at most one in about ten contended writes pays for a futile read
_ATTEMPTS_MAX: Final = 3
_KEYS_MAX: Final = 64
_FLIGHT_MAX: Final = 32  # transactions; more would save little, and delay the writes to other keys
_BYTES_MAX: Final = 512 << 10  # half a frame

GRACE_S: Final = 0.5
"""How long a round trip may take, however short the caller's timeout is."""


class Verdict(Enum):
    """How a turn ends without a fencing token. A failure's value is its explanation."""

    USE_LOCK = ""
    BUSY = "another thread or task of this process holds it. A lock covers only the thread or task that took it"
    HELD = "another client holds it"
    WRITING = "a server has not responded to an earlier write of this system to the key"
    UNREACHABLE = "the cell could not be reached"
    CLOSED = "this system was closed"


@dataclass(slots=True, eq=False)
class Turn:
    """One call's place in the line of its key. Its `result` is the token of a direct write, or a verdict."""

    line: _Line
    value: Value | None
    is_write: bool
    result: asyncio.Future[int | Verdict]
    began: float
    has_waited: bool
    may_follow: bool  # a sent write cannot give up, so a short timeout waits for the first position
    timer: asyncio.TimerHandle | None = None
    sent_at: float | None = None  # set while it may have been applied
    attempts: int = 0
    is_late: bool = False

    def end(self, result: int | Verdict) -> None:
        """Wake the caller, unless it has left."""
        if not self.result.done():
            self.result.set_result(result)

    def end_unconfirmed(self) -> None:
        """Tell the caller that the write may have been applied, if it was sent."""
        if self.sent_at is not None and not self.result.done():
            self.result.set_exception(OutcomeUnknown(UNCONFIRMED))


@dataclass(slots=True, eq=False)
class _Line:
    lock_path: str
    waiting: deque[Turn] = field(default_factory=deque)
    direct: Turn | None = None  # in the current or the next transaction
    queued: set[Turn] = field(default_factory=set)  # those that use the lock
    joining: set[Turn] = field(default_factory=set)  # those of them that have no place in the cell's queue yet
    patience: asyncio.TimerHandle | None = None
    is_stalled: bool = False


class KeyTurns:
    """The lines of one system's keys. Every `enter` needs a `leave`."""

    def __init__(self, located: LocatedStore, namespace: str, directories: LockDirectories) -> None:
        assert isinstance(located.store, CellStore)
        self.directories = directories
        self._cell = located.store.cell
        self._key_path = lru_cache(1024)(located.store.layout.key_path)
        self._commits = DirectCommits(located, located.store)
        self._loop = asyncio.get_running_loop()
        self._lines: dict[str, _Line] = {}
        self._ready: deque[tuple[Turn, Value]] = deque()
        self._contended: Recent[bool] = Recent(_CONTENDED_S)
        self._sender: asyncio.Task[None] | None = None
        self._is_closed = False
        self.entered = 0
        """The number of turns so far."""
        self.batches = BatchCommits(located.store, self._commits, f"{LOCKS}/{key_name(namespace)}", self)

    @property
    def used_locks(self) -> Container[str]:
        """The paths of the locks that have a turn."""
        return self._lines

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._is_closed

    def enter(
        self,
        lock_path: str,
        seconds: float,
        key: str | None = None,
        state: bytes | None = None,
        fences: Sequence[str] = (),
    ) -> Turn:
        """Take a turn that waits for some seconds. A write has a `key`, and a `state` if it may be direct."""
        self.entered += 1
        line = self._lines.get(lock_path)
        has_waited = line is not None
        if line is None:
            line = self._lines[lock_path] = _Line(lock_path)
        value = None if key is None or state is None else Value(lock_path, self._key_path(key), state, fences)
        result, now = self._loop.create_future(), self._loop.time()
        turn = Turn(line, value, key is not None, result, now, has_waited, may_follow=seconds >= OUTCOME_S)
        line.waiting.append(turn)
        self._advance(line)
        if not turn.result.done():
            turn.timer = self._loop.call_later(seconds if has_waited else max(seconds, GRACE_S), self._time_out, turn)
        return turn

    def joined(self, turn: Turn) -> None:
        """Note that a turn has its place in the cell's queue, where no later turn can pass it."""
        if turn in turn.line.joining:
            turn.line.joining.remove(turn)
            self._advance(turn.line)

    def leave(self, turn: Turn) -> None:
        """End a turn. A write that has not been sent is never sent."""
        turn.result.cancel()
        if turn.timer is not None:
            turn.timer.cancel()
        if turn in (line := turn.line).queued:
            line.queued.remove(turn)
            line.joining.discard(turn)
            if line.patience is not None:
                line.patience.cancel()
            line.patience, line.is_stalled = None, False
            self._advance(line)

    def close(self) -> None:
        """End the turns that have not been sent."""
        self._is_closed = True
        for line in self._lines.values():
            for turn in (line.direct, *line.waiting):
                if turn is not None and turn.sent_at is None:
                    turn.end(Verdict.CLOSED)

    def _time_out(self, turn: Turn) -> None:
        turn.is_late = True
        if turn.sent_at is not None:
            return
        if self._cell.state != "connected" or not turn.has_waited:
            turn.end(Verdict.UNREACHABLE)
        else:
            turn.end(Verdict.HELD if turn.line.queued else Verdict.BUSY)

    def _advance(self, line: _Line) -> None:
        """Let the first turns of a line proceed, by the table at the top."""
        while line.waiting and line.direct is None:
            turn = line.waiting[0]
            if self._is_closed:
                turn.end(Verdict.CLOSED)
            if turn.result.done():
                pass
            elif line.joining and (turn.is_write or next(iter(line.joining)).is_write):
                return
            elif turn.value is None or line.is_stalled or self._contended.get(line.lock_path, self._loop.time()):
                line.queued.add(turn)
                line.joining.add(turn)
                self._commits.forget(line.lock_path)
                turn.end(Verdict.USE_LOCK)
            elif line.queued:
                line.patience = line.patience or self._loop.call_later(_PATIENCE_S, self._stall, line)
                return
            else:
                line.direct = turn
                self.directories.forget(line.lock_path)
                self._ready.append((turn, turn.value))
                self._sender = self._sender or self._loop.create_task(self._send_all())
            line.waiting.popleft()
        if line.direct is None and not line.queued:
            del self._lines[line.lock_path]

    def _stall(self, line: _Line) -> None:
        line.is_stalled = True
        self._advance(line)

    async def _send_all(self) -> None:
        try:
            while self._ready:
                batch = self._next_batch()
                try:
                    async with self._commits.in_use:
                        await self._send(batch)
                except asyncio.CancelledError:  # the event loop is shutting down
                    self.close()
                    raise
                finally:
                    for turn in batch:
                        self._after_attempt(turn)
                await asyncio.sleep(0)  # so that the callers' next writes join the next batch
        except Exception as error:  # noqa: BLE001 -- nobody awaits this task
            log_failure("a batch of writes", error)
        finally:
            self._sender = self._loop.create_task(self._send_all()) if self._ready and not self._is_closed else None

    def _next_batch(self) -> dict[Turn, Value]:
        batch: dict[Turn, Value] = {}
        size = 0
        while self._ready and len(batch) < _KEYS_MAX and size < _BYTES_MAX:
            turn, value = self._ready.popleft()
            batch[turn] = value
            size += _size(value)
        return batch

    async def _send(self, batch: dict[Turn, Value]) -> None:
        behind = [len(_followers(turn.line, _FLIGHT_MAX)) for turn in batch if turn.line.waiting]
        depth = await self._commits.reserve(1 + max(behind)) if any(behind) else 1
        try:
            planned = await self._commits.plan(list(batch.values()), is_retry=any(turn.attempts for turn in batch))
        except SynodError:  # the lock waits for the cell, and explains the errors
            planned = [None] * len(batch)
        first = {}
        for turn, plan in zip(batch, planned, strict=True):
            if plan is None:
                self._use_lock(turn)
            elif not turn.result.done():
                first[turn] = plan
        if first:
            await self._commit(self._flight(first, depth) if depth > 1 else [first])

    def _flight(self, first: dict[Turn, Plan], depth: int) -> list[dict[Turn, Plan]]:
        """Return the transactions: the first write of each key, then the second of each key, and so on."""
        flight, size = [first], 0
        for head, earlier in first.items():
            for number, (turn, value) in enumerate(_followers(head.line, depth), 1):
                if size >= _BYTES_MAX or (plan := self._commits.plan_after(earlier, value)) is None:
                    break
                if number == len(flight):
                    flight.append({})
                flight[number][turn] = earlier = plan
                size += _size(value)
        return flight

    async def _commit(self, flight: list[dict[Turn, Plan]]) -> None:
        now, transactions = self._loop.time(), iter(flight)
        for plans in flight:
            for turn in plans:
                turn.sent_at = now
        try:
            async for outcome in self._commits.commit([list(plans.values()) for plans in flight]):
                for turn in next(transactions):
                    if outcome is None:
                        turn.end_unconfirmed()
                    elif isinstance(outcome, Rejected):
                        turn.sent_at = None
                        if turn.is_late:
                            self._time_out(turn)
                        if turn.value is outcome.needs_lock:
                            self._use_lock(turn)
                    else:
                        turn.end(outcome)
        finally:
            for plans in transactions:  # only if the event loop is shutting down
                for turn in plans:
                    turn.end_unconfirmed()

    def _use_lock(self, turn: Turn) -> None:
        turn.value = None
        self._contended.put(turn.line.lock_path, value=True, now=self._loop.time())

    def _after_attempt(self, turn: Turn) -> None:
        """Continue with the line. A write that was certainly not applied stays first."""
        if not turn.result.done():
            turn.attempts += 1
            if turn.attempts == _ATTEMPTS_MAX:
                self._use_lock(turn)
            turn.line.waiting.appendleft(turn)
        turn.line.direct = None
        self._advance(turn.line)


def _followers(line: _Line, depth: int) -> list[tuple[Turn, Value]]:
    """Return the writes that can follow a line's first write in a flight of this depth. None of them passes a turn."""
    followers = []
    for turn in islice((turn for turn in line.waiting if not turn.result.done()), depth - 1):
        if turn.value is None or not turn.may_follow:
            break
        followers.append((turn, turn.value))
    return followers


def _size(value: Value) -> int:
    return len(value.state) + 3 * len(value.path) + sum(map(len, value.fences))
