"""Lets the writes that wait for one key start from each other's unsaved state.

A `Pipeline` begins with an ordinary load, and exists only while it has requests. Each write submits an ordinary commit, which
has read what the write before it has left. So the `Committer` combines them, and its argument for safety applies unchanged: if a
write fails, those that started from its state fail too, and the next write loads the key again. A write with nothing to save
submits a commit that only checks. Start with `Pipelines.load`, then `Pipeline.add`.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from synod.base import LockLost, NotApplied, QuotaExceeded, SynodError
from synod.formats.state import StoredCall
from synod.framework.runs import Run
from synod.framework.shards import QueueEntry
from synod.framework.state import unsaved
from synod.framework.state.commit import CallSender, Collision, Delivery, Identity, Slot, Store, StoredEntry

LOOKUPS_MAX: Final = 64
"""Maximum number of records that are looked up together."""

UNSAVED_MAX: Final = 192
"""No handler starts while so many writes of its key are uncommitted."""

SERIAL_S: Final = 10.0
"""For how long no pipeline begins after a quota was exceeded, so that each write gets its own outcome."""

type _Outcome = asyncio.Future[None]


class Pipelines:
    """The pipelines of one instance.

    Args:
        store: the state of the service.
        sender: schedules the calls that have been saved.
        identify: returns the identity of a waiting write, if it has one.
    """

    def __init__(self, store: Store, sender: CallSender, identify: Callable[[QueueEntry], Identity | None]) -> None:
        self.store = store
        self.sender = sender
        self.identify = identify
        self.active: dict[str, Pipeline] = {}
        self.loop = asyncio.get_running_loop()
        self._serial_until = 0.0

    def note_full(self) -> None:
        """Note that a quota has rejected a save."""
        self._serial_until = self.loop.time() + SERIAL_S

    async def load(self, run: Run, request: Identity | None) -> StoredEntry | Stage | None:
        """Load a key for the write that holds it. Return None for a stored call that is gone. A `Stage` must be closed."""
        if (pipeline := self.active.get(run.key)) is not None and (stage := await pipeline.follow(run, request)):
            if isinstance(request, Delivery) and stage.response is None:
                stage.close()
                return None
            return stage
        entry = await self.load_alone(run, request)
        if entry is None or not self._is_contended(run) or self.loop.time() < self._serial_until:
            return entry
        pipeline = self.active[run.key] = Pipeline(self, run, entry)
        return Stage(pipeline, run, request, entry.slot, is_confirmed=True)

    async def load_alone(self, run: Run, request: Identity | None) -> StoredEntry | None:
        """Load a key from the store, which first waits for its unsaved writes."""
        if isinstance(request, Delivery):
            return await self.store.load_for_call(run.key, run, request)
        return await self.store.load(run.key, run, request)

    async def drain(self, key: str) -> None:
        """Wait for the unsaved writes of a key that the caller holds, and make its next write load it."""
        if (pipeline := self.active.get(key)) is not None:
            await pipeline.drain()

    def _is_contended(self, run: Run) -> bool:
        return run.turn is not None and bool(run.turn.waiting)


class Pipeline:
    """The unsaved writes of one key, all under one fencing token.

    Attributes:
        seen: what the latest write has left.
    """

    def __init__(self, owner: Pipelines, run: Run, entry: StoredEntry) -> None:
        assert entry.versioned is not None
        self.key, self.seen, self.committer, self.owner = run.key, entry.versioned, entry.committer, owner
        self._runs = {run: None}
        self._latest = run
        self._unsaved: deque[tuple[_Outcome, Identity | None]] = deque()
        self._slots: dict[Identity, Slot] = {}
        self._is_over = False

    def fence(self) -> str:
        """Return the fence of any request. They have one token, so each fence has held the key since the load."""
        for run in reversed(self._runs):
            with contextlib.suppress(LockLost):
                return run.fence()
        raise LockLost(f"no request holds {self.key} any more")

    async def follow(self, run: Run, request: Identity | None) -> Stage | None:
        """Let the next write start from the latest state. Return None if it must load the key itself."""
        if run.token != self._latest.token:  # another instance may have had the key in between
            await self.drain()
            return None
        self._runs[run], self._latest = None, run
        try:
            while len(self._unsaved) >= UNSAVED_MAX:
                await asyncio.wait([self._unsaved[0][0]])
            slot = None if request is None else self._slots.pop(request, None) or await self._look_up(run, request)
        except BaseException:
            self.leave(run)
            raise
        if self._is_over:
            self.leave(run)
            await self.drain()
            return None
        return Stage(self, run, request, slot, is_confirmed=False)

    async def drain(self) -> None:
        """Wait for the unsaved writes, and make the next write load the key. The caller holds the key."""
        while self._unsaved:
            await asyncio.wait([self._unsaved[-1][0]])
        self._end()

    async def _look_up(self, run: Run, request: Identity) -> Slot:
        """Read the records of this write and of those behind it. Each serves one attempt, so a duplicate reads again."""
        while request in (unsaved := {member for _, member in self._unsaved}):
            await asyncio.wait([self._unsaved[0][0]])
        assert run.turn is not None
        waiting = map(self.owner.identify, islice(run.turn.waiting, LOOKUPS_MAX - 1))
        wanted = [*dict.fromkeys([request, *[later for later in waiting if later and later not in unsaved]])]
        self._slots = dict(zip(wanted, await self.committer.backend.look_up(self.key, wanted), strict=True))
        return self._slots.pop(request)

    def add(
        self,
        stage: Stage,
        state: bytes | None = None,
        response: bytes | None = None,
        calls: Sequence[StoredCall] = (),
        delivered: Sequence[str] = (),
    ) -> _Outcome:
        """Submit the outcome of the write that holds the key."""
        if self._is_over or stage.run is not self._latest:  # a stray task must not write behind its successor
            raise _abandoned(self.key)
        entry = StoredEntry(self.committer, self.key, self, self.seen, stage.slot, delivered)
        commit = entry.commit_of(state, response, calls, ())
        commit.reads[self.key] = self.seen
        try:
            outcome = self.committer.submit(commit)
        except Collision:
            self._is_over = True
            raise _abandoned(self.key) from None
        self.seen = commit.writes.get(self.key, self.seen)
        self._unsaved.append((outcome, stage.request))
        outcome.add_done_callback(partial(self._note_end, calls))
        return outcome

    def _note_end(self, calls: Sequence[StoredCall], outcome: _Outcome) -> None:
        self._unsaved.remove(next(pair for pair in self._unsaved if pair[0] is outcome))
        if (error := outcome.exception()) is not None:
            self._is_over = True
            if isinstance(error, QuotaExceeded):
                self.owner.note_full()
        elif calls:
            self.owner.sender.add(calls)
        self._end_if_idle()

    def leave(self, run: Run) -> None:
        """Note that a request has ended."""
        del self._runs[run]
        self._end_if_idle()

    def _end_if_idle(self) -> None:
        if not self._runs and not self._unsaved:
            self._end()

    def _end(self) -> None:
        self._is_over = True
        if self.owner.active.get(self.key) is self:
            del self.owner.active[self.key]


class Stage:
    """One write's `Entry` and `CallSender` in a pipeline.

    Attributes:
        is_confirmed: whether all that the write has seen, and all that `save` has accepted, is durable.
        is_deferred: set this to make `save` return before the commit. Then await `confirm` before responding.
    """

    def __init__(
        self, pipeline: Pipeline, run: Run, request: Identity | None, slot: Slot | None, *, is_confirmed: bool
    ) -> None:
        self.state = pipeline.seen.state
        self.response = None if slot is None else slot.value
        self.run = run
        self.request = request
        self.slot = slot
        self.is_confirmed = is_confirmed
        self.is_deferred = False
        self._pipeline = pipeline
        self._delivered = (request.name,) if isinstance(request, Delivery) else ()
        self._outcome: _Outcome | None = None
        self._written: _Outcome | None = None

    async def save(self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = ()) -> None:
        """Submit the state, the response and the calls."""
        if calls and not self._delivered:
            await self._pipeline.committer.backend.admit(calls)
        try:
            self.run.fence()  # the commit may be saved under the fence of another request
        except LockLost as error:
            raise unsaved(NotApplied, str(error), retry=True) from None
        self._outcome = self._written = self._pipeline.add(self, state, response, calls, self._delivered)
        if self.is_deferred:
            self.is_confirmed = False
        else:
            await self._wait_for(self._outcome)

    async def detached(self) -> StoredEntry:
        """End the pipeline, and return an ordinary entry for this write, which must be confirmed."""
        pipeline = self._pipeline
        await pipeline.drain()
        entry = await pipeline.owner.load_alone(self.run, self.request)
        if entry is None or entry.state != pipeline.seen.state or (entry.response and self._written is None):
            raise _abandoned(pipeline.key)
        entry.slot = entry.slot and self.slot
        return entry

    def enlist(self) -> None:
        """Submit a commit, even with nothing to save. The request must still hold its key."""
        if self._outcome is None and not self.is_confirmed:
            self._outcome = self._pipeline.add(self)

    async def confirm(self) -> None:
        """Wait until `is_confirmed`.

        Raises:
            NotApplied: it may never be, and this write's latest save was not applied.
            OutcomeUnknown: this write's latest save may have been applied.
        """
        self.enlist()
        if self._outcome is not None and not self.is_confirmed:
            await self._wait_for(self._outcome)

    async def _wait_for(self, outcome: _Outcome) -> None:
        try:
            await asyncio.shield(outcome)  # later writes depend on this one, even if its request is canceled
        except SynodError as error:
            if outcome is self._written and not isinstance(error, Collision):
                raise
            raise _abandoned(self._pipeline.key) from None
        self.is_confirmed |= outcome is self._outcome

    def close(self) -> None:
        """Note that the request has ended. What it has added may still be saved."""
        self._pipeline.leave(self.run)

    def new_call(self, key: str, delay_s: float, to: str, arguments: dict[str, Any]) -> StoredCall:
        """Return the record of a call that this write sends."""
        return self._pipeline.owner.sender.new_call(key, delay_s, to, arguments)

    async def prepare(self) -> None:
        """Make the store ready for calls."""
        await self._pipeline.owner.sender.prepare()

    def add(self, calls: Sequence[StoredCall]) -> None:
        """Schedule nothing: the pipeline does that after the commit."""


def _abandoned(key: str) -> NotApplied:
    cause = f"this request ran together with other writes to {key}, whose state could not be confirmed"
    return unsaved(NotApplied, cause, retry=True)
