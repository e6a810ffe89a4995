"""`update` of one key: the callers of one system that wait for it with equal `WriteOptions` share one lock, one read and one write.

    guarantee                                  mechanism
    -----------------------------------------  -------------------------------------------------------------------
    a function runs once, in its caller        the key's task hands each caller its predecessor's result, and waits
    nobody acts on a value that may not exist  no caller returns or raises before the shared write is confirmed
    a `read` in a function is not stale        it returns that function's argument
    a former holder saves nothing              the write is fenced by the lock
    no caller waits long for a later function  after `_SHARE_S`, the results so far are saved, and their callers return
    other processes get the key                after `_SHARE_S`, no further function starts under the same lock

A subclass that overrides `process_request` gets no sharing, because it may check or convert each value.

Start with `Update.run`, which is the caller's side, and then `_KeyUpdates._serve`.
"""

import asyncio
import contextlib
import copy
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from synod.base import NotApplied, SynodError
from synod.framework.key_locks import TRY_S, Key, key_bytes
from synod.framework.state.models import decode
from synod.runtime.background import reported
from synod.runtime.contexts import uninherited

from ._changes import Change
from ._locked_keys import LockedKey, lock_for_update, save_keys
from ._loop_thread import SystemLoop
from .locks import HeldLock, Refusal, not_acquired
from .replicas import encode_value, state_key, value_in
from .requests import RequestDeadline, WriteOptions, confirmed, not_changed
lazy from ._system_connection import SystemConnection

_SHARE_S: Final = 0.1
"""Long enough for dozens of threads on a busy machine, and short beside the timeout of another process."""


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


_running: Final[ContextVar[tuple[_Turn, ...]]] = uninherited(ContextVar("synod_updates", default=()))


def state_in_update(lock: HeldLock) -> bytes | None:
    """Return the input of the caller's running function under a lock. The store may lack the results of its predecessors."""
    for turn in _running.get():
        if turn.lock is lock and not turn.new.done() and isinstance(state := turn.old.result(), bytes):
            return state
    return None


def _settle(future: asyncio.Future[Any], result: object) -> None:
    if not future.done():
        future.set_result(result)


class _KeyUpdates:
    """The callers that wait to update one key, and the task that serves them."""

    name = "update"  # as the holder in `system.locks`

    def __init__(
        self, system: SystemConnection, key: Key, write_options: WriteOptions, on_end: Callable[[_KeyUpdates], None]
    ) -> None:
        self.key = key
        self._system, self._write_options, self._on_end = system, write_options, on_end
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
        locks = self._system.locks
        seconds = max(0.0, *(turn.waits_until - self._clock() for turn in present))
        key = await lock_for_update(self._system, self.key, seconds, self)
        if isinstance(key, Refusal):
            self._refuse(present, key)
            return
        self._has_lock = True
        try:
            await key.load()
            await self._run_functions(key)
        finally:
            await locks.force_release(key.lock)
            self._has_lock = False

    async def _run_functions(self, key: LockedKey) -> None:
        lock, latest, is_changed = key.lock, key.versioned.state, False
        until = self._clock() + _SHARE_S
        while self._waiting and lock.is_valid and self._clock() < until:
            turn, _ = self._waiting.popitem(last=False)
            turn.lock = lock
            _settle(turn.old, latest)
            failure = None
            if self._unconfirmed:
                await asyncio.wait([turn.new], timeout=until - self._clock())
                if not turn.new.done():  # this function may even be waiting for one of the earlier callers
                    failure = await self._save_early(key, latest if is_changed else None)
                    is_changed = False
            new = await turn.new
            self._unconfirmed.append(turn)
            if failure is not None:
                lock.check()
                raise NotApplied(f"an earlier update of {self.key!r} has failed. Nothing was saved. Try again.")
            if new is not None and new != latest:
                latest, is_changed = new, True
        if self._unconfirmed:
            await save_keys(self._system, {key: latest if is_changed else None}, self._write_options, released=[key])

    async def _save_early(self, key: LockedKey, state: bytes | None) -> SynodError | None:
        """Let the earlier callers return. An error is returned, because a running function still needs the lock."""
        failure = None
        try:
            await save_keys(self._system, {key: state}, self._write_options)
        except SynodError as error:
            failure = error
        self._confirm(failure)
        return failure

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
        self._groups: dict[Hashable, _KeyUpdates] = {}

    def of(self, key: Key, write_options: WriteOptions) -> tuple[_KeyUpdates, bool]:
        """Return the updates of a key that have the same lifetime and fences, and whether the caller is the first."""
        group = (key_bytes(key), write_options.ttl_s(state_key(key)), *write_options.fences.locks())
        is_first = group not in self._groups
        if is_first:
            self._groups[group] = _KeyUpdates(self.system, key, write_options, partial(self._forget, group))
        return self._groups[group], is_first

    def _forget(self, group: Hashable, ended: _KeyUpdates) -> None:
        if self._groups.get(group) is ended:
            del self._groups[group]


class Update:
    """One caller's side of a shared update."""

    def __init__(
        self, updates: Updates, change: Change, owner: object, write_options: WriteOptions, deadline: RequestDeadline
    ) -> None:
        self._updates, self._system, self._write_options = updates, updates.system, write_options
        self._key, self._change, self._owner, self._deadline = change.keys[0], change, owner, deadline
        self._joined: tuple[_KeyUpdates, _Turn] | None = None

    async def run(self, lock_timeout: float) -> object:
        """Update the key from a task, and return the new value."""
        try:
            lock, old = await self._begin(lock_timeout)
            try:
                with lock.access.borrowed_by(self._owner), self._as_running():
                    [new] = await self._change.apply_async([old])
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
                with lock.access.borrowed_by(self._owner), self._as_running():
                    [new] = self._change.apply([old])
                state, _ = encode_value(state_key(self._key), new)
            except Exception:
                loop.run(self._finish(None))
                raise
            loop.run(self._finish(state))
        except BaseException:
            loop.finish(self._abandon)
            raise
        return new

    @contextlib.contextmanager
    def _as_running(self) -> Iterator[None]:
        assert self._joined is not None
        token = _running.set((*_running.get(), self._joined[1]))
        try:
            yield
        finally:
            with contextlib.suppress(ValueError):  # after a signal handler has raised, this may run in another context
                _running.reset(token)

    async def _begin(self, lock_timeout: float) -> tuple[HeldLock, object]:
        """Wait for the caller's turn, and return the shared lock and the key's value."""
        seconds, locks = self._deadline.lock_wait(lock_timeout), self._system.locks
        turn = _Turn(asyncio.get_running_loop().time() + seconds)
        others, is_first = self._updates.of(self._key, self._write_options)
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
