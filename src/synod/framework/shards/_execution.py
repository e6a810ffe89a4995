"""A request or a task while its handler runs: its time limit, its cancellation, and the threads that it has started.

Every write has an execution, whether or not it has a key. What it waited for before is its *turn*: a `KeyTurn` or a `KeylessTurn`.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from synod.base import SynodError
from synod.framework.runs import Run, shown_run

from ._cancellation import Cancellation
from ._deadlines import Deadlines
from ._key_turn import Caller, KeyTurn
from ._keyless import KeylessTurn
from ._queue import REPLACED
from ._stalls import is_debugged
from ._threads import call_after, discard_results
lazy from ._ownership import Ownership

RUN_S: Final = 60.0
"""Maximum time of a run, its answer included."""


class RunCancelled(SynodError):
    """A run was cancelled, so its work may be partly done."""

    def __init__(self, key: str, reason: str, *, what: str = "") -> None:
        super().__init__(f"{shown_run(key, what=what)} was cancelled: {reason}. Its work may be incomplete.")
        self.reason = reason


class RunIds(NamedTuple):
    """The identity of a request. `Run` describes the fields."""

    idempotency_key: str | None = None
    fingerprint: str | None = None
    chain: tuple[str, ...] = ()
    sender: Callable[[], str | None] | None = None
    headers_hash: str = ""


NO_IDS: Final = RunIds()


class Execution:
    """One run of a handler. Create it in the task that runs the handler, as soon as the turn is ready.

        if not turn.is_ready:
            await turn.wait(wait_s)
        execution = Execution(loop, ownership, turn)
        ...  # the handler, with `execution.run`
        execution.end(error)

    The task is cancelled when the run exceeds its time limit, when its instance shuts down, when another instance could acquire
    its key, or when a newer request replaces it. After `end`, the turn lasts until all threads that the run started have finished.

    Args:
        loop: the running event loop.
        ownership: of this instance.
        turn: of the write.
        run_s: maximum seconds of the run.
        ids: of the request; see `Run`.
        caller: the request's connection, if it has one.

    Attributes:
        run: what the handler sees of this execution. None once the turn has ended.
        what: describes the request to others.
        is_answered: whether the caller may have the whole response, although the run has not ended.
        why: why the run was cancelled, if it was. It may have ended by itself nevertheless.
    """

    __slots__ = (
        "_caller",
        "_cancelling",
        "_deadlines",
        "_ending",
        "_is_over",
        "_key",
        "_leave",
        "_ownership",
        "_run_s",
        "_task",
        "is_answered",
        "run",
        "what",
        "why",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        ownership: Ownership,
        turn: KeyTurn | KeylessTurn,
        run_s: float = RUN_S,
        ids: RunIds = NO_IDS,
        caller: Caller | None = None,
    ) -> None:
        idempotency_key, fingerprint, chain, sender, headers_hash = ids
        service = ownership.directory.service
        self._leave: Callable[[], None] | None
        if isinstance(turn, KeyTurn):
            shard = turn.shard
            lease_left, fence = partial(shard.lease_left, shard.session_id), partial(shard.fence, turn, shard.token)
            run = Run(turn.key, shard.token, lease_left, idempotency_key, fingerprint, chain, service, fence)
            run.turn, self._leave = turn, partial(turn.queue.leave, turn)
            if turn.busy == "share":
                run.chain = chain  # no request waits for this one, so it may call its own key
        else:
            run = Run(turn.key, 0, lambda: math.inf, idempotency_key, fingerprint, chain, service)
            self._leave = partial(turn.queue.leave, turn)
            if not turn.key:
                run.chain = chain  # an entry would claim the key of the path `/`, which is empty
        run.execution, run.sender, run.headers_hash = self, sender, headers_hash
        turn.execution = self
        task = asyncio.current_task(loop)
        assert task is not None, "a request runs in a task"

        self.run: Run | None = run
        self.what = turn.what
        self.is_answered = False
        self.why = ""
        self._key = turn.key
        self._ownership = ownership
        self._run_s = run_s
        self._caller = caller
        self._task: asyncio.Task[Any] | None = task
        self._cancelling = task.cancelling()
        self._ending: Cancellation | None = None
        self._is_over = False

        deadlines = ownership.deadlines.get(run_s)
        if deadlines is None or deadlines.loop is not loop:  # a test client has an event loop for each request
            deadlines = ownership.deadlines[run_s] = Deadlines(run_s)
        self._deadlines = deadlines
        deadlines.add(self._time_out)

    def end(self, error: BaseException | None) -> BaseException | None:
        """End the run, and its turn as soon as none of its threads is working.

        Args:
            error: what the handler has raised.

        Returns:
            That error, or `RunCancelled` if it is this execution's own cancellation of the task.
        """
        run, leave, task, ending = self.run, self._leave, self._task, self._ending
        assert run is not None
        assert leave is not None
        assert task is not None
        self._is_over = True
        self._deadlines.discard(self._time_out, None)
        self._task = self._caller = None  # the server's timers may keep the request's context, and with it the run
        run.streams = None
        run.lose()  # what the request has started, such as a thread, may still be running
        if ending is None and not run.works:
            self.run = self._leave = run.turn = run.execution = None
            leave()
            return error
        if ending is not None:
            ending.stop()
        if run.works:
            self._ending = Cancellation(run, self.what, run.loss)
        self._leave_after_threads()
        if ending is not None and ending.interruptions:
            for _ in range(ending.interruptions):
                task.uncancel()
            if task.cancelling() <= self._cancelling and type(error) is asyncio.CancelledError:
                cancelled = RunCancelled(self._key, self.why, what=self.what)
                cancelled.__cause__ = error
                return cancelled
        return error

    def _leave_after_threads(self) -> None:
        run, leave = self.run, self._leave
        assert run is not None
        assert leave is not None
        for work in tuple(run.works):
            call_after(work, self._leave_after_threads)
            return
        if self._ending is not None:
            self._ending.stop()
        self.run = self._leave = self._ending = run.turn = run.execution = None
        leave()

    @property
    def cancelled(self) -> RunCancelled | None:
        """The error that says why the run was cancelled, if it was."""
        return RunCancelled(self._key, self.why, what=self.what) if self.why else None

    @property
    def is_interrupted(self) -> bool:
        """Whether the handler's task was cancelled."""
        return self._ending is not None and self._ending.interruptions > 0

    @property
    def is_late(self) -> bool:
        """Whether the run was cancelled because it took too long."""
        return self.why == self._late

    @property
    def is_replaced(self) -> bool:
        """Whether the run was cancelled by a request with `busy="replace"`."""
        return self.why.startswith(REPLACED)

    @property
    def _late(self) -> str:
        return f"it took more than {self._run_s:g} s"

    def cancel(self, why: str, /, *, is_lost: bool = False) -> None:
        """Cancel the run. `is_lost` says that another instance may own the key."""
        if self._is_over:
            if is_lost and self.why and self.run is not None:  # a shielded task of a cancelled run awaits a thread
                discard_results(self.run)
            return
        self.why = self.why or why
        run = self.run
        assert run is not None
        run.cancel(why)
        is_new_loss = is_lost and not run.is_key_lost
        if is_new_loss:
            run.lose(why)
        if self._ending is None:
            ask_to_end = None if self._caller is None else self._caller.ask_to_end
            self._ending = Cancellation(run, self.what, why, task=self._task, ask_to_end=ask_to_end)
        if is_new_loss:
            self._ending.abort()

    def _time_out(self) -> None:
        if not self._is_over and is_debugged(self._ownership.directory.cell, self._run_s):
            self._deadlines.add(self._time_out)
        else:
            self.cancel(self._late)
