"""One request's exclusive turn at its key: waiting for the key, running the handler, and enforcing the time limit.

`KeyTurn._take` decides whether the request runs here, waits in the key's queue, or belongs to another instance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from synod.base import NotApplied, SynodError

from ._cancellation import Cancellation
from ._deadlines import Deadlines
from ._instances import Instance
from ._queue import REPLACED, WAITING_MAX, Holder, Phase, QueueEntry
from ._run import Run
from ._shard import Shard
from ._threads import call_after

if TYPE_CHECKING:
    from ._ownership import Ownership

WAIT_S: Final = 4.0
"""Maximum wait for a key: below httpx's timeout of 5 s, so that the caller still hears of it."""

ENDING_S: Final = 1.0
"""Maximum wait of a `busy="refuse"` request for a run that has responded. Without background tasks, it ends in milliseconds."""

RUN_S: Final = 60.0
"""Maximum time of a run, its answer included."""


class Elsewhere(NotApplied):
    """Another instance owns the key. The request was not run here.

    Args:
        instance: the one that should own the key.
    """

    def __init__(self, key: str, instance: Instance) -> None:
        super().__init__(f"{instance.name} owns {key}. The request was not applied; send it to that instance.")
        self.instance = instance


class RunElsewhere(Elsewhere):
    """This instance owns the key, but a `busy="share"` request must join a run that is still active on the previous owner."""


class KeyBusy(NotApplied):
    """The key did not become free in time, or the request does not wait. The request was not run.

    Args:
        holder: the run that keeps the key busy, or None when the key had no owner in time.
        refused: whether the request did not wait.
    """

    def __init__(self, why: str, holder: Holder | None, *, refused: bool = False) -> None:
        super().__init__(f"{why}. The request was not applied; try again later.")
        self.holder = holder
        self.refused = refused


class RunCancelled(SynodError):
    """A run was cancelled, so its work may be partly done."""

    def __init__(self, key: str, reason: str) -> None:
        super().__init__(f"the request to {key} was cancelled: {reason}. Its work may be incomplete.")
        self.reason = reason


class CallerLeft(Exception):
    """The caller disconnected while its request was waiting for the key. The request was not run."""


class RunIds(NamedTuple):
    """The identity of a request. `Run` describes the fields."""

    idempotency_key: str | None = None
    fingerprint: str | None = None
    chain: tuple[str, ...] = ()


NO_IDS: Final = RunIds()


class KeyTurn:
    """One request's turn at its key: `async with ownership.hold(key) as run:`.

    The block is cancelled when it exceeds its time limit, when another instance could acquire the key, or when a newer request
    replaces it. `async with` then raises RunCancelled.

    However the block ends, the key remains held until all threads that the block started have finished.

    Raises:
        Elsewhere: another instance owns the key, or has the run with which the request shares it.
        KeyBusy: the key was not free in time.
    """

    __slots__ = (
        "_cancelling",
        "_deadlines",
        "_ending",
        "_is_over",
        "_key",
        "_ownership",
        "_run",
        "_run_s",
        "_shard",
        "_task",
        "_wait_s",
        "_waked",
        "_why",
        "ask_to_end",
        "follows_run",
        "ids",
        "turn",
        "when_abandoned",
    )

    _deadlines: Deadlines
    turn: QueueEntry
    ids: RunIds
    follows_run: bool
    when_abandoned: Callable[[Callable[[], None] | None], None] | None
    ask_to_end: Callable[[], bool] | None

    def __init__(self, ownership: Ownership, shard: Shard, key: str, wait_s: float, run_s: float) -> None:
        self._ownership = ownership
        self._shard = shard
        self._key = key
        self._wait_s = wait_s
        self._run_s = run_s
        self._waked: asyncio.Future[None] | None = None
        self._task: asyncio.Task[Any] | None = None
        self._cancelling = 0
        self._run: Run | None = None
        self._why = ""
        self._is_over = False
        self._ending: Cancellation | None = None

    @property
    def cancelled(self) -> RunCancelled | None:
        """Why the body was cancelled, if it was. It may have ended by itself nevertheless."""
        return RunCancelled(self._key, self._why) if self._why and self._run is not None else None

    @property
    def is_late(self) -> bool:
        """Whether the body was cancelled because it took too long."""
        return self._why == self._late

    @property
    def is_replaced(self) -> bool:
        """Whether the body was cancelled by a request with `busy="replace"`."""
        return self._why.startswith(REPLACED)

    def wake(self) -> None:
        """Note that the turn has changed."""
        if self._waked is not None and not self._waked.done():
            self._waked.set_result(None)

    def cancel(self, why: str, *, is_lost: bool = False) -> None:
        """Cancel the body. `is_lost` says that another instance may own the key."""
        if self._is_over:
            return
        self._why = self._why or why
        run = self._run
        if run is None:
            return  # its turn has just come: see `_take`
        run.cancel(why)
        is_new_loss = is_lost and not run.is_key_lost
        if is_new_loss:
            run.lose(why)
        if self._ending is None:
            self._ending = Cancellation(run, self.turn.what, why, task=self._task, ask_to_end=self.ask_to_end)
        if is_new_loss:
            self._ending.abort()

    def _time_out(self) -> None:
        if not self._is_over and self._shard.is_debugged(self._run_s):
            self._deadlines.add(self._time_out)
        else:
            self.cancel(self._late)

    async def __aenter__(self) -> Run:
        await self._take()
        shard = self._shard
        self._run = Run(
            self._key,
            shard.token,
            partial(shard.lease_left, shard.session_id),
            idempotency_key=self.ids.idempotency_key,
            fingerprint=self.ids.fingerprint,
            chain=self.ids.chain,
            service=self._ownership.directory.service,
            fence=partial(shard.fence, self.turn, shard.token),
        )
        if self.turn.busy == "share":
            self._run.chain = self.ids.chain  # no request waits for this one, so it may call its own key
        self._task = task = asyncio.current_task()
        assert task is not None, "a request runs in a task"
        self._cancelling = task.cancelling()
        self._deadlines = self._ownership.deadlines(self._run_s)
        self._deadlines.add(self._time_out)
        return self._run

    @property
    def _late(self) -> str:
        return f"it took more than {self._run_s:g} s"

    async def _take(self) -> None:
        """Wait for this request's turn."""
        shard, turn = self._shard, self.turn
        until: float | None = None
        while True:
            if not shard.is_wanted:
                if turn.busy == "share" and shard.join_kept(turn):
                    return
                owner = self._ownership.directory.owner_of(self._key)
                if owner is not None and owner.name != self._ownership.name:
                    raise Elsewhere(self._key, owner)
            turn.phase = Phase.WAITING
            shard.queue.join(turn)
            if turn.phase is Phase.WAITING:
                until = until or asyncio.get_running_loop().time() + self._wait_s
                await self._wait(until)
            while turn.phase is Phase.NEXT:
                await self._wait(asyncio.get_running_loop().time() + min(ENDING_S, self._wait_s))
            if turn.phase is Phase.RUNNING:
                if turn.busy == "share" and self.follows_run:
                    self._follow_run()
                if shard.may_start and not self._why:
                    return
                shard.leave(turn)
                if not shard.may_start:
                    shard.has_lapsed()
                else:
                    raise KeyBusy(f"the request to {self._key} was cancelled: {self._why}", None, refused=True)
                self._why = ""
            elif turn.phase is Phase.REFUSED:
                holder = shard.queue.holder_of(self._key)
                if turn.busy == "refuse":
                    raise self._refusal(holder)
                raise KeyBusy(f"{WAITING_MAX} requests are already waiting for {self._key}", holder)
            elif turn.phase is Phase.REPLACED:
                raise KeyBusy(f"a newer request to {self._key} has replaced this one", None, refused=True)

    def _refusal(self, holder: Holder | None) -> KeyBusy:
        return KeyBusy(f"{self._key} is in use by another request", holder, refused=True)

    def _follow_run(self) -> None:
        """Give up this turn if another instance has kept the run of the key: the state of a run is in its memory.

        Raises:
            RunElsewhere: it has.
        """
        holder = self._shard.queue.holder_of(self._key)
        keeper = None if holder is None else self._ownership.directory.instances.get(holder.instance)
        if keeper is not None:
            self._shard.leave(self.turn)
            raise RunElsewhere(self._key, keeper)

    async def _wait(self, until: float) -> None:
        shard, turn = self._shard, self.turn
        self._waked = waked = asyncio.get_running_loop().create_future()
        if self.when_abandoned is not None:
            self.when_abandoned(partial(_abandon, waked))
        try:
            async with asyncio.timeout_at(until):
                await waked
        except TimeoutError:
            holder = shard.queue.holder_of(self._key)
            shard.leave(turn)
            if turn.busy == "refuse" and holder:
                raise self._refusal(holder) from None
            raise KeyBusy(
                f"{self._key} did not become free within {self._wait_s:g} s"
                if holder
                else f"no instance owned {self._key} within {self._wait_s:g} s",
                holder,
            ) from None
        except BaseException:
            shard.leave(turn)
            raise
        finally:
            if self.when_abandoned is not None:
                self.when_abandoned(None)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._run is not None
        assert self._task is not None
        self._is_over = True
        self._deadlines.remove(self._time_out)
        ending = self._ending
        if ending is not None:
            ending.stop()
        self._run.lose()  # what the request has started, such as a thread, may still be running
        if self._run.works:
            self._ending = Cancellation(self._run, self.turn.what, self._run.loss)
        self._leave()
        if ending is not None and ending.interruptions:
            for _ in range(ending.interruptions):
                self._task.uncancel()
            if self._task.cancelling() <= self._cancelling and kind is asyncio.CancelledError:
                raise RunCancelled(self._key, self._why) from error

    def _leave(self) -> None:
        """Give the key up as soon as nothing works any more that the body has started."""
        assert self._run is not None
        for work in tuple(self._run.works):
            call_after(work, self._leave)
            return
        if self._ending is not None:
            self._ending.stop()
        self._shard.leave(self.turn)
        self.turn.changed = self.turn.cancel = _nothing  # else only the garbage collector could free the two


def _nothing(_why: str = "", /, *, is_lost: bool = False) -> None:
    """Stand for the functions of a turn that is over."""


def _abandon(waked: asyncio.Future[None]) -> None:
    if not waked.done():
        waked.set_exception(CallerLeft())
