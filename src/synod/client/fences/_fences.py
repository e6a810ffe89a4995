"""Fences: which locks a write depends on, so that code that has lost a lock writes nothing more.

A *fence* ties the writes of some code to one acquisition of a lock. Each such write checks, in its own transaction, that the
lock's znode still exists. This module only decides which fences surround a caller. `_fenced_writes` applies them to the
methods of a client, and `DistributedSystem` applies them to its own writes.

| fence | begun by | its owner is free again |
|---|---|---|
| `BlockFence` | a `with` block of a lock or an election | after the block |
| `AcquireFence` | `get_lock` or `acquire` | after the release; `AcquireFence.is_behind_owner` has the other cases |

A lock that was released while it was valid fences nothing. Otherwise a fence reaches three kinds of code:

- The context in which it began. Tasks copy that context, and stay fenced after the owner is free: `gather` raises at the
  first error, and lets its other tasks run.
- The jobs that this code gives to a thread pool (`runtime.thread_pools`). They do not hold its locks.
- Every caller of the same client, if the fence began in a generator that yields with the lock. Web frameworks run such a
  generator in one context and the route in another, and nothing tells which route that is.

Start with `fences_around`.
"""

import itertools
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterable, Mapping
from contextvars import ContextVar, Token
from typing import Final, NamedTuple

from synod.runtime.contexts import uninherited
from synod.runtime.forks import after_fork_in_child
from synod.runtime.thread_pools import pass_to_pool_jobs
lazy from synod.client.znodes._client import Client

from ._acquisition import Held, Losses
from ._lock_owner import ThreadCaller, task_or_thread

_CHECKED_ACQUISITIONS_MAX: Final = 4
"""Of a caller that holds many locks, a write checks only the newest in the cell. The locks of a session end together, so
the others matter only if an operator has broken one, which the client notices within a moment."""

_CHECKED_BLOCKS_MAX: Final = 64
"""The same for blocks. It exceeds the depth of nested handlers, whose callers' locks are in other sessions."""

_UNRELEASED_S_MAX: Final = 60.0
"""How long a lost lock of `get_lock` or `acquire` refuses the writes of its whole client, because it may never be released."""


class _Listed(NamedTuple):
    """The fences of one client in one context, the oldest first.

    A caller may hold thousands of locks, so `acquired` is scanned only after a loss, or when it has doubled.

    Attributes:
        losses_seen: `Losses.count` when a scan last found no lost lock in `acquired`, or else None.
        scan_at: the length of `acquired` at which its released locks are removed.
    """

    blocks: tuple[BlockFence, ...] = ()
    acquired: tuple[AcquireFence, ...] = ()
    losses_seen: int | None = None
    scan_at: int = 0


type _ByClient = Mapping[Client, _Listed]
_NONE: Final[_ByClient] = frozendict()

_begun: Final[ContextVar[_ByClient]] = uninherited(ContextVar("synod_fences", default=_NONE))
"""The fences that this context has begun or copied. The value is replaced, and never changed."""

_inherited: Final[ContextVar[_ByClient]] = uninherited(ContextVar("synod_fences_of_job", default=_NONE))
"""The fences of the code that has given this job to a thread pool."""

_client_wide: Final[dict[Fence, None]] = {}
"""The fences that reach every caller of their client, until their owner is free."""

_numbers: Final = itertools.count()


class Fence:
    """Makes writes through one client depend on a lock.

    Args:
        cell: the client that holds the lock.
        name: equal for all acquisitions of the same lock.
        owner: the task or thread that begins the fence.
        find_caller: returns the task or thread that is running, in the same form.
    """

    def __init__(self, cell: Client, name: Hashable, owner: object, find_caller: Callable[[], object]) -> None:
        self.cell, self.name, self.number = cell, name, next(_numbers)
        self.lock: Held | None = None
        self.find_caller = find_caller
        self._owner = weakref.ref(owner)  # the context of a task refers to this fence

    @property
    def is_active(self) -> bool:
        """Whether it still fences the code that it reaches."""
        raise NotImplementedError

    @property
    def is_open(self) -> bool:
        """Whether its owner has yet to end the block, or to release the lock."""
        raise NotImplementedError

    @property
    def may_reach_client(self) -> bool:
        """Whether `reach_whole_client` still applies."""
        return self.is_open

    def is_owned_by(self, caller: object) -> bool:
        """Whether a result of `find_caller` is the owner."""
        return caller is self._owner()

    def is_replaced(self, others: Iterable[Fence]) -> bool:
        """Whether its lock was released, and a newer acquisition of the same lock has taken its place."""
        if self.lock is None or not self.lock.is_released:
            return False
        return any(other.name == self.name and other.number > self.number and other.lock for other in others)

    def reach_whole_client(self) -> None:
        """Fence every caller of the client, because the code under the lock may run in another context."""
        _client_wide[self] = None


class BlockFence(Fence):
    """The fence of a `with` block. Creating it begins the block in the caller's context."""

    is_strict = True
    """Whether it refuses every write after a loss. A subclass that does not decides for itself which writes pass."""

    may_lock_again = True
    """Whether the block continues under a new acquisition, after it has released a lost lock."""

    reaches_handlers = False
    """Whether it also fences the handlers of the requests that the block's tasks send. Such a handler fails after the release."""

    lock: Held

    def __init__(
        self, cell: Client, name: Hashable, lock: Held, find_caller: Callable[[], object] = task_or_thread
    ) -> None:
        super().__init__(cell, name, find_caller(), find_caller)
        self.lock = lock
        self._has_ended = self._has_left_its_context = False
        self._token: Token[_ByClient] | None = _begin_block(self)

    @property
    def is_active(self) -> bool:
        """See `Fence.is_active`."""
        if not self.lock.is_released:
            return True
        if self.lock.was_released_intact:
            return False
        return self._has_left_its_context or (self.is_strict and not self._has_ended)

    @property
    def is_open(self) -> bool:
        """See `Fence.is_open`."""
        return not self._has_ended

    def is_in_context(self) -> bool:
        """Whether the caller's own context lists it."""
        return self in _begun.get().get(self.cell, _Listed()).blocks

    def is_replaced(self, others: Iterable[Fence]) -> bool:
        """See `Fence.is_replaced`."""
        return (self.may_lock_again or self._has_ended) and super().is_replaced(others)

    def end(self) -> None:
        """Stop fencing the code after the block. In another context than the block's, the release ends the fence."""
        self.abandon()
        token, self._token = self._token, None
        if token is None:
            return
        begun = _begun.get()
        try:
            _begun.reset(token)
        except ValueError:  # another context
            return
        listed = begun.get(self.cell, _Listed())
        _begun.set(_with(begun, self.cell, listed._replace(blocks=tuple(b for b in listed.blocks if b is not self))))
        self._has_left_its_context = True

    def abandon(self) -> None:
        """Let the release end the fence, because the block may never call `end`. Any thread may call this."""
        self._has_ended = True
        _client_wide.pop(self, None)


class AcquireFence(Fence):
    """The fence of a lock without a block. Create it in the caller's context, and `settle` it from any task or thread."""

    ends_when_told = False
    """Whether the owner is free as soon as it has asked the lock, and has learned of the loss."""

    def __init__(
        self, cell: Client, name: Hashable, owner: object, find_caller: Callable[[], object] = task_or_thread
    ) -> None:
        super().__init__(cell, name, owner, find_caller)
        self._is_pending = True
        self._refused_at_s: float | None = None
        self._thread_id = threading.get_ident() if isinstance(owner, ThreadCaller) else None
        _begin_acquire(self)

    def settle(self, lock: Held | None) -> None:
        """Note the result of the call. None stands for no new acquisition."""
        self.lock, self._is_pending = lock, False
        if lock is None:
            _client_wide.pop(self, None)
        elif lock.is_known_lost:
            Losses.note()

    @property
    def is_active(self) -> bool:
        """See `Fence.is_active`."""
        return self._is_pending if self.lock is None else not self.lock.was_released_intact

    @property
    def is_open(self) -> bool:
        """See `Fence.is_open`."""
        return self._is_pending if self.lock is None else not (self.lock.is_released or self.cell.is_closed)

    @property
    def may_reach_client(self) -> bool:
        """A program often skips the release of a lost lock, and no other caller could make up for that."""
        if self.ends_when_told and self.lock is not None and self.lock.has_told_loss:
            return False
        return self.is_open and (
            self._refused_at_s is None or time.monotonic() < self._refused_at_s + _UNRELEASED_S_MAX
        )

    def note_refusal(self) -> None:
        """Note that it refuses a write, which tells the program of the loss."""
        if self._refused_at_s is None:
            self._refused_at_s = time.monotonic()

    def is_behind_owner(self, caller: object, *, has_other_lock: bool) -> bool:
        """Whether a caller is the owner of this lost lock, and has left it behind.

        Programs often do not release what they have lost. So a caller that knows of the loss is also free once it writes
        under another lock, as a worker does with its next job, and a scheduler with its other devices.
        """
        assert self.lock is not None
        knows = self._refused_at_s is not None or self.lock.has_told_loss
        if caller is not self._owner():  # the later jobs of a pool's thread find the owner's context there
            is_later_job = isinstance(caller, ThreadCaller) and self._thread_id == threading.get_ident()
            return is_later_job and (knows or not self.is_open)
        if not self.is_open or (self.ends_when_told and self.lock.has_told_loss):
            return True
        return knows and has_other_lock


def _with(by_client: _ByClient, cell: Client, listed: _Listed) -> _ByClient:
    changed = {**by_client, cell: listed}
    if not listed.blocks and not listed.acquired:
        del changed[cell]
    return changed


def _begin_block(new: BlockFence) -> Token[_ByClient]:
    listed = _prepare(new.cell)
    blocks = [block for block in listed.blocks if not block.is_replaced([new])]
    return _begun.set({**_begun.get(), new.cell: listed._replace(blocks=(*blocks, new))})


def _begin_acquire(new: AcquireFence) -> None:
    listed = _prepare(new.cell)
    longer = _Listed(listed.blocks, (*listed.acquired, new), listed.losses_seen, listed.scan_at)
    _begun.set({**_begun.get(), new.cell: longer})


def _prepare(cell: Client) -> _Listed:
    """Return the fences that a new fence of a client joins. A context must not keep the clients that it has closed."""
    pass_to_pool_jobs(_inherited, _fences_for_job)
    for other in _begun.get():
        if other is not cell and other.is_closed:
            _begun.set(_with(_begun.get(), other, _Listed()))
    return _own_fences(cell, is_for_write=False)


def _own_fences(cell: Client, *, is_for_write: bool) -> _Listed:
    """Return a client's fences in the caller's context, after removing those that have ended for this caller."""
    if (listed := _begun.get().get(cell)) is None:
        return _Listed(losses_seen=Losses.count, scan_at=_CHECKED_ACQUISITIONS_MAX)
    blocks = listed.blocks and tuple(block for block in listed.blocks if block.is_active)
    if len(listed.acquired) >= listed.scan_at or (is_for_write and listed.losses_seen != Losses.count):
        tidied = _scanned(blocks, listed.acquired, is_for_write=is_for_write)
    else:
        end = len(listed.acquired)
        while end and not listed.acquired[end - 1].is_active:
            end -= 1
        tidied = _Listed(blocks, listed.acquired[:end], listed.losses_seen, listed.scan_at)
    if tidied != listed:
        _begun.set(_with(_begun.get(), cell, tidied))
    return tidied


def _scanned(blocks: tuple[BlockFence, ...], acquired: Iterable[AcquireFence], *, is_for_write: bool) -> _Listed:
    """Leave out the locks that were released intact, and the lost locks that the caller has left behind."""
    losses = Losses.count
    active = [fence for fence in acquired if fence.is_active]
    settled = {fence: fence.lock for fence in active if fence.lock is not None}
    lost = [fence for fence, lock in settled.items() if lock.is_known_lost]
    has_other_lock = is_for_write and len(lost) < len(settled)
    callers = {find: find() for find in {fence.find_caller for fence in lost}}
    behind = {f for f in lost if f.is_behind_owner(callers[f.find_caller], has_other_lock=has_other_lock)}
    for fence in behind:
        _client_wide.pop(fence, None)
    kept = tuple(fence for fence in active if fence not in behind)
    losses_seen = losses if len(behind) == len(lost) else None
    return _Listed(blocks, kept, losses_seen, 2 * len(kept) + _CHECKED_ACQUISITIONS_MAX)


def forget_released(lock: Held | None) -> None:
    """Call this after a release, so that the tasks that the owner starts next do not copy the fence of a lost lock."""
    if lock is None or lock.was_released_intact or not lock.is_released:
        return
    for cell, listed in _begun.get().items():
        kept = [
            fence for fence in listed.acquired if fence.lock is not lock or not fence.is_owned_by(fence.find_caller())
        ]
        _begun.set(_with(_begun.get(), cell, listed._replace(acquired=tuple(kept))))


def _all_fences(cell: Client) -> _Listed:
    """Return a client's fences that the caller has inherited as a job, followed by its own."""
    own = _own_fences(cell, is_for_write=True)
    if (inherited := _inherited.get().get(cell)) is None:
        return own
    return _Listed(
        tuple(dict.fromkeys(block for block in (*inherited.blocks, *own.blocks) if block.is_active)),
        inherited.acquired + own.acquired,
        own.losses_seen if own.losses_seen == inherited.losses_seen else None,
    )


def _fences_for_job() -> _ByClient:
    found: _ByClient = _NONE
    for cell in (*_inherited.get(), *_begun.get()):
        listed = _all_fences(cell)
        if cell in _inherited.get():  # in a chain of jobs, the released locks would add up
            listed = listed._replace(acquired=tuple(dict.fromkeys(f for f in listed.acquired if f.is_active)))
        found = _with(found, cell, listed)
    return found


def has_fences() -> bool:
    """Whether `fences_around` may find any. This is the whole cost for a program without locks."""
    return bool(_begun.get() or _inherited.get() or _client_wide)


def fences_around(cell: Client) -> list[Fence]:
    """Return the fences for a write of the calling task or thread through a client. Each has its `lock`."""
    listed = _all_fences(cell)
    needed: list[Fence] = [
        block for block in listed.blocks if not block.is_replaced(itertools.chain(listed.blocks, listed.acquired))
    ]
    if len(needed) > _CHECKED_BLOCKS_MAX:
        older, needed = needed[:-_CHECKED_BLOCKS_MAX], needed[-_CHECKED_BLOCKS_MAX:]
        needed += [block for block in older if block.lock is not None and block.lock.is_known_lost]
    if listed.acquired:
        needed += _needed_acquisitions(listed)
    if _client_wide:
        needed += _lost_or_newest(_fences_of_others(cell, {*listed.blocks, *listed.acquired}), 1)
    return needed


def _needed_acquisitions(listed: _Listed) -> list[Fence]:
    held = (fence for fence in reversed(listed.acquired) if fence.lock is not None and fence.is_active)
    newest: list[Fence] = [*itertools.islice(held, _CHECKED_ACQUISITIONS_MAX)]
    if not newest or (listed.losses_seen == Losses.count and newest[0].lock is not None and newest[0].lock.is_valid):
        return newest
    oldest_first = [*newest, *held][::-1]
    latest = {fence.name: fence for fence in sorted([*listed.blocks, *oldest_first], key=lambda fence: fence.number)}
    remaining = [fence for fence in oldest_first if not fence.is_replaced([latest[fence.name]])]
    return _lost_or_newest(remaining, _CHECKED_ACQUISITIONS_MAX)


def _fences_of_others(cell: Client, own: set[Fence]) -> list[Fence]:
    """Return the fences that reach the whole client, and forget those that have ended."""
    found = []
    for fence in tuple(_client_wide):
        if not fence.may_reach_client:
            _client_wide.pop(fence, None)
        elif fence.cell is cell and fence.lock is not None and fence.is_active and fence not in own:
            found.append(fence)
    return found


def _lost_or_newest(fences: list[Fence], count: int) -> list[Fence]:
    """Return the fences that refuse the write, or else those that it must check in the cell."""
    locks = {fence: fence.lock for fence in fences if fence.lock is not None}
    if not locks:
        return []
    if locks[fences[-1]].is_valid:
        lost = [fence for fence, lock in locks.items() if lock.is_known_lost]
    else:  # the session's lease may have ended, which the event loop has not noticed yet
        lost = [fence for fence, lock in locks.items() if not lock.is_valid and not lock.was_released_intact]
    for fence in lost:
        if isinstance(fence, AcquireFence):
            fence.note_refusal()
    return lost or fences[-count:]


def call_unfenced(function: Callable[[], object]) -> None:
    """Call a watcher or a listener. The event loop may happen to be in the context of any earlier caller."""
    begun, inherited = _begun.set(_NONE), _inherited.set(_NONE)
    try:
        function()
    finally:
        _begun.reset(begun)
        _inherited.reset(inherited)


def _leave_to_parent() -> None:
    """A forked child holds none of its parent's locks, so it has lost none."""
    _begun.set(_NONE)
    _inherited.set(_NONE)
    _client_wide.clear()


after_fork_in_child(_leave_to_parent)
