"""The writes of one instance that have no key. They are transactions on tables, whose commits check what they have read.

Such a write needs no owner, and starts at once. Only the attempts with one `Idempotency-Key` run one after the other, so that a
retry finds the stored response instead of running the handler beside the first attempt. That order is not needed for safety:
between instances, the commit of the stored response lets only one attempt take effect.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from functools import partial

from synod.framework.runs import shown_run

from ._key_turn import Caller, CallerLeft, KeyBusy, fail_wait
from ._queue import ENTRY_BYTES, WAITING_BYTES_MAX, WAITING_MIN, BusyKey, Holder
lazy from ._execution import Execution


class KeylessTurn:
    """The place of one write among the keyless writes of an instance. Creating it takes that place.

    Args:
        queue: those writes.
        key: the name under which its response is stored; empty if it has no `Idempotency-Key`.
        what: describes the request to others.

    Attributes:
        is_ready: whether it may start.
        execution: is set when it starts.
        counted_bytes: how much of `WAITING_BYTES_MAX` it takes while it waits.
    """

    __slots__ = ("_waked", "counted_bytes", "execution", "is_ready", "key", "queue", "since", "what")

    def __init__(self, queue: KeylessQueue, key: str, what: str) -> None:
        self.queue = queue
        self.key = key
        self.what = what
        self.since = time.time()
        self.counted_bytes = 0
        self.execution: Execution | None = None
        self._waked: asyncio.Future[None] | None = None
        self.is_ready = queue.join(self)

    def wake(self) -> None:
        """Note that the earlier attempts have ended."""
        self.is_ready = True
        if self._waked is not None and not self._waked.done():
            self._waked.set_result(None)

    async def wait(self, wait_s: float, caller: Caller) -> None:
        """Wait for the earlier attempts. If that fails, leave the queue.

        Raises:
            KeyBusy: they did not end in time, or too many wait. The limits are those of a key's queue.
            CallerLeft: the caller has disconnected.
        """
        earlier = self.queue.attempts_of(self.key)[1:-1]  # those that wait
        if len(earlier) >= WAITING_MIN:
            self.counted_bytes = ENTRY_BYTES + caller.size()
            if self.counted_bytes + sum(turn.counted_bytes for turn in earlier) > WAITING_BYTES_MAX:
                raise self._give_up(f"because {len(earlier)} other attempts are already waiting")
        loop = asyncio.get_running_loop()
        self._waked = waked = loop.create_future()
        timer = loop.call_later(wait_s, fail_wait, waked, TimeoutError)
        caller.when_abandoned(partial(fail_wait, waked, CallerLeft))
        try:
            await waked
        except TimeoutError:
            raise self._give_up(f"within {wait_s:g} s") from None
        except BaseException:
            self.queue.leave(self)
            raise
        finally:
            timer.cancel()
            caller.when_abandoned(None)

    def _give_up(self, detail: str) -> KeyBusy:
        """Leave the queue, and return the error for the caller."""
        first = self.queue.attempts_of(self.key)[0]
        self.queue.leave(self)
        why = f"{shown_run(self.key, what=self.what)} could not start {detail}"
        return KeyBusy(why, Holder(first.what, first.since), is_repeat=True)


class KeylessQueue:
    """The keyless writes that run or wait in one instance.

    Attributes:
        joined: the number of writes so far, for the dashboard.
    """

    def __init__(self) -> None:
        self.joined = 0
        self._turns: dict[KeylessTurn, None] = {}
        self._attempts: dict[str, list[KeylessTurn]] = {}  # by the name of their response, in order of arrival
        self._idle_waiters: list[asyncio.Future[None]] = []

    def join(self, turn: KeylessTurn) -> bool:
        """Add a write, and return whether it may start. Otherwise its `wake` is called later."""
        self.joined += 1
        self._turns[turn] = None
        if not turn.key:
            return True
        attempts = self._attempts.setdefault(turn.key, [])
        attempts.append(turn)
        return len(attempts) == 1

    def leave(self, turn: KeylessTurn) -> None:
        """Remove a write that has ended, or does not wait any longer. Its next attempt starts."""
        del self._turns[turn]
        if turn.key:
            attempts = self._attempts[turn.key]
            attempts.remove(turn)
            if attempts:
                attempts[0].wake()
            else:
                del self._attempts[turn.key]
        while self._idle_waiters and not self._turns:
            if not (waiter := self._idle_waiters.pop()).done():
                waiter.set_result(None)

    def attempts_of(self, key: str) -> Sequence[KeylessTurn]:
        """Return the attempt that runs, followed by those that wait for it."""
        return self._attempts[key]

    @property
    def has_runs(self) -> bool:
        """Whether any write is under way."""
        return bool(self._turns)

    async def idle(self) -> None:
        """Wait until no write is under way."""
        while self._turns:
            self._idle_waiters.append(waiter := asyncio.get_running_loop().create_future())
            await waiter

    def cancel_all(self, why: str) -> None:
        """Cancel every write that has started."""
        for turn in list(self._turns):
            if turn.execution is not None:
                turn.execution.cancel(why)

    def busy_keys(self) -> Iterator[BusyKey]:
        """Describe each running write, with the retries that wait for it."""
        for turn in self._turns:
            if turn.is_ready:
                yield BusyKey(turn, 1, len(self._attempts[turn.key]) - 1 if turn.key else 0)
