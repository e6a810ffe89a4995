"""`update`: the callers of one system that wait for the same key share one lock, one read and one write.

    guarantee                                  mechanism
    -----------------------------------------  -------------------------------------------------------------------
    a function runs once, in its caller        the key's task hands each caller its predecessor's result, and waits
    nobody acts on a value that may not exist  no caller returns or raises before the shared write is confirmed
    a former holder saves nothing              the write is fenced by the lock
    no caller waits long for a later function  after `_SHARE_S`, the results so far are saved, and their callers return
    other processes get the key                after `_SHARE_S`, no further function starts under the same lock

Start with `Update.run`, which is the caller's side, and then `_KeyUpdates._serve`.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import inspect
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any, Final

from synod.base import LockLost, NotApplied, SynodError, UserError
from synod.framework.key_locks import TRY_S, Key, key_bytes
from synod.framework.state.commit import Entry
from synod.framework.state.models import decode
from synod.system.background import reported

from ._loop_thread import SystemLoop
from ._system_connection import SystemConnection
from .locks import HeldLock, Refusal, not_acquired
from .replicas import check_replaceable, encode_value, state_key, value_in
from .requests import RequestDeadline, confirmed, not_changed

_SHARE_S: Final = 0.1
"""Long enough for dozens of threads on a busy machine, and short beside the timeout of another process."""


class Change:
    """The function of one `update`, with the rules for its argument and its result."""

    def __init__(self, key: Key, function: Callable[[Any], Any], default: object) -> None:
        if not callable(function):
            raise UserError(
                f"update needs a function that returns the new value, got {type(function).__name__}. To store a value, "
                "call write."
            )
        self.key, self._function, self._default = key, function, default

    def apply(self, value: object) -> object:
        """Call the function with the key's value, and return the new value."""
        result = self._call(value)
        if inspect.iscoroutine(result):
            result.close()
            raise UserError("update cannot await your function. Nothing was saved. Use AsyncDistributedSystem.")
        return self._checked(result)

    async def apply_async(self, value: object) -> object:
        """Do what `apply` does, for a function that may be a coroutine function."""
        result = self._call(value)
        return self._checked(await result if inspect.isawaitable(result) else result)

    def _call(self, value: object) -> object:
        return self._function(copy.deepcopy(self._default) if value is None else value)

    def _checked(self, result: object) -> object:
        if result is None:
            raise UserError(
                f"the function that updates {self.key!r} returned None. Nothing was saved. Return the new value, or "
                "call delete to remove the key."
            )
        return result


@contextlib.contextmanager
def must_read(lock: HeldLock) -> Iterator[None]:
    """Check that a block reads the locked key. The lock protects neither a cached value nor another key."""
    before = lock.reads
    yield
    if lock.reads == before:
        raise UserError(
            f"update cannot protect {lock.key!r}, because your process_request did not pass its read on with that key. "
            "Nothing was saved. Do not cache reads there, and use `namespace` instead of changing keys."
        )


def _future() -> asyncio.Future[Any]:
    return asyncio.get_running_loop().create_future()


@dataclass(eq=False)
class _Turn:
    """What one caller and the key's task tell each other. Errors are results, because a caller may have left."""

    waits_until: float
    lock: HeldLock | None = None  # from the start of the turn
    old: asyncio.Future[bytes | Refusal | Exception] = field(default_factory=_future)
    new: asyncio.Future[bytes | None] = field(default_factory=_future)  # None if the function has raised
    failure: asyncio.Future[Exception | None] = field(default_factory=_future)  # of the write


def _settle(future: asyncio.Future[Any], result: object) -> None:
    if not future.done():
        future.set_result(result)


class _KeyUpdates:
    """The callers that wait to update one key, and the task that serves them."""

    name = "update"  # as the holder in `system.locks`

    def __init__(self, system: SystemConnection, key: Key, on_end: Callable[[_KeyUpdates], None]) -> None:
        self.key = key
        self._system, self._on_end = system, on_end
        self._clock = asyncio.get_running_loop().time
        self._waiting: OrderedDict[_Turn, None] = OrderedDict()
        self._unconfirmed: list[_Turn] = []  # those whose functions have ended
        self._has_lock = False
        self._task = reported("the queue of a key's updates", asyncio.create_task(self._serve(), context=Context()))

    def join(self, turn: _Turn) -> None:
        self._waiting[turn] = None

    def leave(self, turn: _Turn) -> None:
        """Continue without a caller. The last caller gives up the place in the cell's queue."""
        _settle(turn.new, None)
        if turn in self._waiting:
            del self._waiting[turn]
            if not self._waiting and not self._has_lock:
                self._on_end(self)
                self._task.cancel()

    async def _serve(self) -> None:
        try:
            while self._waiting:
                present = list(self._waiting)  # a caller that arrives later gets another attempt
                try:
                    await self._lock_and_update(present)
                except Exception as error:  # noqa: BLE001 -- the callers raise it
                    if not self._unconfirmed:
                        self._refuse(present, error)
                    self._confirm(error)
                else:
                    self._confirm(None)
        finally:
            self._on_end(self)

    async def _lock_and_update(self, present: list[_Turn]) -> None:
        locks, store = self._system.locks, self._system.store()
        seconds = max(0.0, *(turn.waits_until - self._clock() for turn in present))
        lock = await locks.acquire(self.key, seconds, self, ends_with_request=True)
        if isinstance(lock, Refusal):
            self._refuse(present, lock)
            return
        self._has_lock = True
        try:
            entry = await store.load(state_key(self.key), lock, None)
            check_replaceable(decode(entry.state), state_key(self.key))
            await self._run_functions(lock, entry)
        finally:
            await locks.force_release(lock)
            self._has_lock = False

    async def _run_functions(self, lock: HeldLock, entry: Entry) -> None:
        latest, is_changed = entry.state, False
        until = self._clock() + _SHARE_S
        while self._waiting and lock.is_valid and self._clock() < until:
            turn, _ = self._waiting.popitem(last=False)
            turn.lock = lock
            _settle(turn.old, latest)
            failure = None
            if self._unconfirmed:
                await asyncio.wait([turn.new], timeout=until - self._clock())
                if not turn.new.done():  # this function may even be waiting for one of the earlier callers
                    failure = await self._save_early(lock, entry, latest if is_changed else None)
                    is_changed = False
            new = await turn.new
            self._unconfirmed.append(turn)
            if failure is not None:
                lock.check()
                raise NotApplied(f"an earlier update of {self.key!r} has failed. Nothing was saved. Try again.")
            if new is not None and new != latest:
                latest, is_changed = new, True
        if self._unconfirmed:
            await self._save(lock, entry, latest if is_changed else None)

    async def _save_early(self, lock: HeldLock, entry: Entry, state: bytes | None) -> SynodError | None:
        """Let the earlier callers return. An error is returned, because a running function still needs the lock."""
        failure = None
        try:
            await self._save(lock, entry, state)
        except SynodError as error:
            failure = error
        self._confirm(failure)
        return failure

    async def _save(self, lock: HeldLock, entry: Entry, state: bytes | None) -> None:
        """Save a changed state. An unchanged state needs the lock too, because the callers take it for the current one."""
        if (cell := self._system.backend.cell) is None or not self._system.backend.is_open:
            raise NotApplied("this system was closed during the update. Nothing was saved.")
        lock.check()
        if state is None:
            return
        try:
            await entry.save(state, None)
        except NotApplied as error:
            if await lock.is_lost(cell):
                raise LockLost(f"the lock on {self.key!r} was lost. Nothing was saved.") from error
            raise

    def _refuse(self, turns: list[_Turn], why: Refusal | Exception) -> None:
        for turn in turns:
            self._waiting.pop(turn, None)
            _settle(turn.old, why)

    def _confirm(self, failure: Exception | None) -> None:
        turns, self._unconfirmed = self._unconfirmed, []
        for turn in turns:
            _settle(turn.failure, failure)


class Updates:
    """The keys that the callers of one system are updating."""

    def __init__(self, system: SystemConnection) -> None:
        self.system = system
        self._keys: dict[bytes, _KeyUpdates] = {}

    def of(self, key: Key) -> tuple[_KeyUpdates, bool]:
        """Return the updates of a key, and whether the caller is the first."""
        is_first = key_bytes(key) not in self._keys
        if is_first:
            self._keys[key_bytes(key)] = _KeyUpdates(self.system, key, self._forget)
        return self._keys[key_bytes(key)], is_first

    def _forget(self, ended: _KeyUpdates) -> None:
        if self._keys.get(key_bytes(ended.key)) is ended:
            del self._keys[key_bytes(ended.key)]


class Update:
    """One caller's side of a shared update."""

    def __init__(self, updates: Updates, change: Change, owner: object, deadline: RequestDeadline) -> None:
        self._updates, self._system = updates, updates.system
        self._key, self._change, self._owner, self._deadline = change.key, change, owner, deadline
        self._joined: tuple[_KeyUpdates, _Turn] | None = None

    async def run(self, lock_timeout: float) -> object:
        """Update the key from a task, and return the new value."""
        try:
            lock, old = await self._begin(lock_timeout)
            try:
                with lock.access.borrowed_by(self._owner):
                    new = await self._change.apply_async(old)
                state, _ = encode_value(state_key(self._key), new)
            except Exception:
                await self._finish(None)
                raise
            await self._finish(state)
        except BaseException:
            await self._abandon()
            raise
        return new

    def run_in_thread(self, loop: SystemLoop, lock_timeout: float) -> object:
        """Do what `run` does, from a thread."""
        try:
            lock, old = loop.run(self._begin(lock_timeout))
            try:
                with lock.access.borrowed_by(self._owner):
                    new = self._change.apply(old)
                state, _ = encode_value(state_key(self._key), new)
            except Exception:
                loop.run(self._finish(None))
                raise
            loop.run(self._finish(state))
        except BaseException:
            loop.finish(self._abandon)
            raise
        return new

    async def _begin(self, lock_timeout: float) -> tuple[HeldLock, object]:
        """Wait for the caller's turn, and return the shared lock and the key's value."""
        seconds, locks = self._deadline.lock_wait(lock_timeout), self._system.locks
        turn = _Turn(asyncio.get_running_loop().time() + seconds)
        others, is_first = self._updates.of(self._key)
        others.join(turn)
        self._joined = others, turn
        try:
            async with asyncio.timeout(max(seconds, TRY_S) if is_first else seconds):
                old = await turn.old
        except TimeoutError:
            old = not_acquired(seconds, locks.obstacle(self._key))
        if isinstance(old, Refusal):
            raise not_changed(self._key, old.reason)
        if isinstance(old, Exception):
            raise copy.copy(old) from old.__cause__  # a shared error would collect all tracebacks
        assert turn.lock is not None
        return turn.lock, value_in(decode(old))

    async def _finish(self, state: bytes | None) -> None:
        """Pass on the new state, if there is one, and wait until the write is confirmed."""
        assert self._joined is not None
        _, turn = self._joined
        _settle(turn.new, state)
        if (failure := await confirmed(turn.failure, self._deadline)) is not None:
            raise copy.copy(failure) from failure.__cause__
        self._system.nodes.count(key_bytes(self._key), is_applied=True)

    async def _abandon(self) -> None:
        """Let the other callers continue. This never suspends, so a canceled task can await it."""
        if self._joined is not None:
            others, turn = self._joined
            others.leave(turn)
