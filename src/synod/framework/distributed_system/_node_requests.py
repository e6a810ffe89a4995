"""Requests to nodes that are functions or servers: lock the key, load its state, run a node, and save the state.

`synod.state()` and the HTTP client belong to the web framework, so only a system with such nodes imports this module.
"""

import asyncio
import inspect
from contextlib import AbstractContextManager

from synod.base import LockLost, NotApplied
from synod.client import Cell
from synod.framework.key_locks import Key
from synod.framework.state.commit import StoredEntry
from synod.framework.state.location import LocatedStore
from synod.framework.state.saves import Saves, saves_of, without_saves

from .backends import NOT_STARTED
from .locks import Fences, HeldLock, Refusal, fences_of_caller
from .nodes import check_request, token_set
from .replicas import state_key
from .requests import (
    Dispatcher,
    RequestDeadline,
    RequestOutcome,
    confirmed,
    loaded,
    lost_before,
    lost_unsaved,
    with_loss_logged,
    write_options_of,
)
lazy from ._system_connection import SystemConnection


class RequestState:
    """The state of one request's key. Without `load`, the request has no state."""

    __slots__ = ("_fences", "_key", "_loaded", "current")

    def __init__(self, fences: Fences) -> None:
        self._fences = fences
        self._key = ""
        self._loaded: StoredEntry | bytes | None = None
        self.current: Saves | None = None

    async def load(self, store: LocatedStore, key: Key, lock: HeldLock | None, deadline: RequestDeadline) -> None:
        """Load the key: for a write if there is a lock, otherwise for a read.

        Raises:
            NotApplied: the store did not respond in time.
        """
        self._key = state_key(key)
        if lock is None:
            self._loaded = await loaded(store.read(self._key), self._key, deadline)
        else:
            self._loaded = await loaded(store.load(self._key, lock, None), self._key, deadline)

    def for_attempt(self) -> AbstractContextManager[None]:
        """Give a node a fresh copy, without the changes of a node that has passed the request on."""
        if self._loaded is None:
            return without_saves()
        self.current = saves_of(self._key, self._loaded)
        return self.current

    def check_unchanged(self) -> None:
        """Raise `UserError` if a read has changed its copy."""
        if self.current is not None and self.current.state is not None:
            self.current.state.to_write()

    async def save(self, outcome: RequestOutcome, lock: HeldLock, cell: Cell) -> RequestOutcome:
        """Save the changes of a handled write, and return its final outcome.

        Raises:
            NotApplied: nothing was saved, for another reason than a lost lock.
            OutcomeUnknown: the store did not confirm the write.
        """
        assert self.current is not None
        assert isinstance(self._loaded, StoredEntry)
        while not outcome.lock_lost:
            fences = self._fences.locks()
            try:
                self._loaded.set_fences(self._fences.paths())
                await self.current.save()
            except (LockLost, NotApplied) as error:
                await asyncio.gather(*(each.is_lost(cell) for each in (lock, *fences)))
                if isinstance(error, LockLost) or not lock.is_valid or self._fences.lost() is not None:
                    break
                if fences == self._fences.locks():  # or else a holder has released its lock while its job was writing
                    raise
            else:
                return outcome
        return lost_unsaved(outcome)


class NodeRequests:
    """The steps of these requests that run on the system's event loop."""

    def __init__(self, system: SystemConnection) -> None:
        self._system = system

    async def write_locked(
        self, request: object, key: Key, owner: object, seconds: float, deadline: RequestDeadline
    ) -> RequestOutcome:
        """Acquire the key's lock, run a write, and release the lock."""
        locks = self._system.locks
        lock = await locks.acquire(key, seconds, owner, ends_with_request=True)
        if isinstance(lock, Refusal):
            return RequestOutcome(handled=False, reason=lock.reason)
        try:
            return await self.run(request, key, lock, deadline)
        finally:
            await locks.force_release(lock)

    async def run(
        self, request: object, key: Key | None, lock: HeldLock | None, deadline: RequestDeadline
    ) -> RequestOutcome:
        """Load the key's state, try nodes on the event loop until one handles the request, and save the state."""
        system, state = self._system, self.new_state(request)
        if lock is not None and (refused := await self.wait_for_earlier_write(lock, deadline)) is not None:
            return refused
        if system.options.state is not None:
            await self.load(state, key, lock, deadline)
        dispatcher = Dispatcher(system.nodes, key, lock, deadline, is_write=check_request(request)[0])
        while dispatcher.outcome is None:
            if not system.backend.is_open and system.options.service is not None:
                # Its instances are not known, or no longer. The name of the service might be that of some host.
                raise NotApplied(NOT_STARTED)
            with dispatcher.one() as attempt, state.for_attempt():
                if (handler := system.nodes.handler(attempt.pick)) is None:
                    system.check_loop()
                    await attempt.send(system.servers.sender, request)
                else:
                    with token_set(attempt.token):
                        result = handler(request)
                        attempt.note_result(await result if inspect.isawaitable(result) else result)
        return await confirmed(self.finish(dispatcher.outcome, state, lock), deadline)

    async def wait_for_earlier_write(self, lock: HeldLock, deadline: RequestDeadline) -> RequestOutcome | None:
        """Wait for a write under the same lock that a server still runs. Return the new write's outcome if it cannot start."""
        if (earlier := lock.running_write) is None:
            return None
        options = self._system.options
        await asyncio.wait([earlier], timeout=deadline.lock_wait(options.request_timeout or options.write_s_max))
        if not earlier.done():
            return RequestOutcome(handled=False, reason="a server has not responded to an earlier write to the key")
        return None if lock.is_held else lost_before(lock)

    def new_state(self, request: object) -> RequestState:
        """Return the state of a new request, in its caller's task or thread."""
        if (write_options := write_options_of(request)) is not None:
            return RequestState(write_options.fences)
        return RequestState(fences_of_caller(self._system.backend.locks, [check_request(request)[1]]))

    async def load(
        self, state: RequestState, key: Key | None, lock: HeldLock | None, deadline: RequestDeadline
    ) -> None:
        """Load a request's state, unless it has no key."""
        store = self._system.store()
        if key is not None:
            await state.load(store, key, lock, deadline)

    async def finish(self, outcome: RequestOutcome, state: RequestState, lock: HeldLock | None) -> RequestOutcome:
        """Save the state of a handled write, and report a lost lock."""
        if outcome and state.current is not None:
            if lock is None:
                state.check_unchanged()
            elif (cell := self._system.cell) is None:
                raise NotApplied("this system was closed while the node ran. Nothing was saved.")
            else:
                outcome = await state.save(outcome, lock, cell)
        return with_loss_logged(outcome, lock)
