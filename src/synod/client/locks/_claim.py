"""Claims: the exclusive right to execute one scheduled run (a *tick*) of a job.

A single transaction writes the tick into the job's record and creates the ephemeral znode `run` below the record. The
transaction requires the record version that this client read, and fails if `run` exists. So each tick is granted once,
and runs of one job never overlap. The transaction's zxid is the fencing token. A second transaction writes the outcome
and deletes `run`. If the process dies, its session expires and `run` disappears, which marks the run as interrupted.

If the response is lost, the claim id in the record shows whether the transaction was applied. A claim whose session
ended before the caller received it has started no work, so it does not count as an attempt.

Read `claim`, `_Attempt.make`, then `Claim.end`. `JobRecord` decides which ticks can be claimed, and `_hold` tracks the
lease.
Ref: Burrows 2006 s2.4 (sequencers).
"""

import asyncio
import math
import os
import shlex
import socket
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import Final, Literal, NamedTuple, Self

from synod.base import (
    SECOND,
    BadArguments,
    BadVersion,
    LocalProtocolError,
    LockLost,
    NodeExists,
    NoNode,
    OperationTimeout,
    SessionExpired,
    SynodError,
)
from synod.client import _arguments as arguments
from synod.client._errors import Unavailable
from synod.client.connection._clock import clock_here, is_simulated
from synod.client.connection._revocation import require_accepted
from synod.client.fences._acquisition import Acquisition
from synod.client.znodes._background import start_task
from synod.client.znodes._environment import current_environment, wrong_environment
from synod.client.znodes._orphans import delete_created
from synod.client.znodes._waiting import TRANSIENT_ERRORS, backoff, child_of, parent_of
from synod.formats.jobs import RUN as RUN
from synod.formats.jobs import JobRecord
from synod.wire import CREATE_EPHEMERAL, Change, Create, Delete, SetData, Stat, path_problem, validate_path

from ._hold import Hold
from ._sweep import KEEP_S as KEEP_S
from ._sweep import sweep_sometimes
lazy from ._client import LockClient

REVISION_CHARS_MAX: Final = 500
"""Maximum length of a revision's name: the record keeps a hundred of them."""

_DUE_MAX: Final = 253_402_300_000.0
"""End of the year 9999 in seconds since 1970: the last time that a `datetime` can hold."""


class Known(NamedTuple):
    """A job record and its znode version, as this client last read or wrote them."""

    record: JobRecord
    version: int


class Tick(NamedTuple):
    """The run that a caller wants to claim. `Cell.claim` and `JobRecord` describe the fields."""

    due: float
    apart: float = 0.0
    again: bool = False
    by: str = ""
    schedule: str | None = None
    revision: str | None = None
    environment: str = ""
    forget_after: float = 0.0
    runner: str = ""
    is_manual: bool = False


def tick_of(
    due: datetime | float | None, *, apart: float, again: bool, by: str, schedule: str | None, revision: str | None
) -> Tick:
    """Check the arguments of `Cell.claim`.

    Raises:
        BadArguments: one of them has a wrong type or value; the error names it.
    """
    apart = arguments.seconds(apart, "apart")
    if not 0 <= apart < math.inf:
        raise BadArguments(f"apart must be a non-negative number of seconds, got {apart!r}")
    if revision is not None and not arguments.text(revision, "a revision"):
        raise BadArguments("revision must be a non-empty string, such as a commit hash")
    if revision is not None and len(revision) > REVISION_CHARS_MAX:
        raise BadArguments(f"revision must have at most {REVISION_CHARS_MAX} characters. Pass a hash of it instead.")
    return Tick(
        _since_1970(due),
        apart,
        bool(again),
        arguments.text(by, "`by`") or process_name(),
        None if schedule is None else arguments.text(schedule, "a schedule"),
        revision,
        current_environment(),
        # A caller that passes `due` may ask for an old tick at any time, so only the record of "now" expires.
        apart + KEEP_S if due is None and revision is None else 0.0,
    )


def check_name(name: str, what: str) -> None:
    """Check the name of a job or an application, which becomes that of a znode.

    Raises:
        BadArguments: it cannot; `what` names it in the message.
    """
    if not arguments.text(name, what) or "/" in name or name.startswith("."):
        raise BadArguments(f"{what} must be non-empty, contain no '/' and not start with a dot, got {name!r}")
    if problem := path_problem(f"/{name}"):
        raise BadArguments(f"{what} must be valid in a znode path, got {name!r}: {problem}")


def check_owner(record: JobRecord, path: str, environment: str) -> None:
    """Check that a job's record has no owner, or belongs to this environment.

    Raises:
        WrongEnvironment: the record belongs to another environment.
    """
    if record.environment not in (None, environment):
        app = shlex.quote(parent_of(path).rpartition("/")[2])
        command = f"SYNOD_ENV={shlex.quote(environment)} synod jobs adopt --app {app}"
        takeover = f"run `{command}`" if parent_of(parent_of(path)) == "/jobs" else "delete that znode"
        raise wrong_environment(f"the job {path}", owner=str(record.environment), own=environment, takeover=takeover)


async def own_record(cell: LockClient, path: str, environment: str) -> None:
    """Record this environment as the owner of a job, unless the job has an owner. A missing record is created.

    Raises:
        WrongEnvironment: the record belongs to another environment.
    """
    while True:
        try:
            data, stat = await cell.get(path)
            record = JobRecord.decode(data, path)
            check_owner(record, path, environment)
            if record.environment is None:
                await cell.set(path, replace(record, environment=environment).encode(), version=stat.version)
        except NoNode:
            await cell.ensure_path(path)
        except BadVersion:
            continue
        else:
            return


async def create_record(cell: LockClient, path: str, record: JobRecord | None = None) -> bool:
    """Create a job's record, and start the cleanup of expired records next to it. Return False if it exists."""
    try:
        await cell.create(path, b"" if record is None else record.encode(), makepath=True)
    except NodeExists:
        return False
    start_task(cell, "the cleanup of jobs", sweep_sometimes(cell, path))
    return True


def process_name() -> str:
    """Return what names this process for others: host and process id. In a simulated world it is always the same."""
    return "simulated" if is_simulated() else f"{socket.gethostname()}:{os.getpid()}"


def _since_1970(due: datetime | float | None) -> float:
    """Return a tick in seconds since 1970, in whole milliseconds."""
    if due is None:
        return clock_here().wall_ms() / 1_000
    if isinstance(due, datetime):
        if due.utcoffset() is None:
            raise BadArguments(
                f"due needs a time zone, as in datetime.now(UTC), got {due!r}. Without a time zone, processes could "
                "disagree about the time."
            )
        due = due.timestamp()
    due = arguments.seconds(due, "due")
    if not 0 <= due < _DUE_MAX:
        raise BadArguments(f"due must be a time in seconds since 1970, got {due!r}")
    return round(due, 3)


async def claim(
    cell: LockClient, path: str, tick: Tick, *, known: Known | None = None, limit: float | None
) -> Claim | None:
    """Claim a tick; see `Cell.claim`.

    Args:
        cell: a started client.
        path: of the job's record.
        tick: what to claim.
        known: the record as this client knows it, which saves reading it. If it is out of date, the cell refuses it, and
            it is read.
        limit: maximum time in seconds; None uses the client's timeout.
    """
    validate_path(path)
    cell.check_owner()
    await require_accepted(cell, f"Could not claim the job {path}")
    attempt = _Attempt(cell, path, tick)
    try:
        async with asyncio.timeout(cell.timeout if limit is None else limit):
            await cell._cleanups.wait(child_of(path, RUN), None)  # noqa: SLF001 -- an earlier claim may be giving back its tick
            return await attempt.make(known)
    except TimeoutError:
        attempt.withdraw_soon()
        raise Unavailable(
            f"Could not claim the job {path}: the cell did not respond in time{attempt.trouble}. The run has not "
            "started, and any claim that reached the cell will be released. Try again later."
        ) from None
    except BaseException:
        attempt.withdraw_soon()
        raise


class _Attempt:
    """One call of `claim`, including its retries after lost responses and expired sessions."""

    def __init__(self, cell: LockClient, path: str, tick: Tick) -> None:
        self.trouble = ""
        self._cell = cell
        self._path = path
        self._run = child_of(path, RUN)
        self._tick = tick
        self._id = cell.draw_name()
        self._sent = False

    async def make(self, known: Known | None) -> Claim | None:
        """Claim the tick, or return None when it must not begin."""
        is_doubtful = False
        while True:
            try:
                if is_doubtful:
                    await self._cell.sync(self._path)  # after this the request was applied, or never will be
                    is_doubtful = False
                record, version = known or await self._read()
                known = None
                if record.claim == self._id:
                    run = await self._own_run()
                    if run is not None:
                        return self._claimed(Known(record, version), run.czxid, run.ephemeral_owner)
                    record = record.withdraw()  # its session ended before the caller heard of it
                check_owner(record, self._path, self._tick.environment)
                new = self._next(record)
                if new is None:
                    if record.environment is None:  # it has no owner yet, and the next environment must be refused
                        await own_record(self._cell, self._path, self._tick.environment)
                    return None
                if self._cell.state != "connected":  # as in `Contender.join`
                    await self._cell.wait_connected()
                session_id, self._sent = self._cell.session_id, True
                stat = await self._write(new, version, Create(self._run, self._by, flags=CREATE_EPHEMERAL))
                if session_id == self._cell.session_id:
                    return self._claimed(Known(new, stat.version), stat.mzxid, session_id)
            except NodeExists:
                return None  # the job runs elsewhere
            except BadVersion, NoNode:
                pass  # another client has written or deleted the record
            except SessionExpired:
                await self._cell.wait_connected()
            except TRANSIENT_ERRORS as error:
                self.trouble, is_doubtful = f" ({error})", self._sent
                await backoff(self._cell, error)

    @property
    def _by(self) -> bytes:
        return self._tick.by.encode(errors="surrogatepass")

    def _next(self, record: JobRecord) -> JobRecord | None:
        tick = self._tick
        new = record.begin(
            tick.due, apart=tick.apart, again=tick.again, revision=tick.revision, is_manual=tick.is_manual
        )
        if new is None:
            return None
        schedule = new.schedule if tick.schedule is None else tick.schedule
        began = clock_here().wall_ms() / 1_000
        new = replace(new, environment=tick.environment, forget_after=tick.forget_after, runner=tick.runner)
        return replace(new, claim=self._id, by=tick.by, began=began, schedule=schedule)

    async def _read(self) -> Known:
        while True:
            try:
                data, stat = await self._cell.get(self._path)
            except NoNode:
                await create_record(self._cell, self._path)
            else:
                return Known(JobRecord.decode(data, self._path), stat.version)

    async def _own_run(self) -> Stat | None:
        """Return the stat of `run` if the present session has created it."""
        stat = await self._cell.exists(self._run)
        return stat if stat is not None and stat.ephemeral_owner == self._cell.session_id else None

    async def _write(self, record: JobRecord, version: int, *changes: Change) -> Stat:
        stat = (await self._cell.multi([SetData(self._path, record.encode(), version), *changes], give_back=False))[0]
        assert isinstance(stat, Stat)
        return stat

    def _claimed(self, known: Known, token: int, session_id: int) -> Claim:
        self._cell.check_open(f"the run of the job {self._path}")
        return Claim(self._cell, self._path, known, token, session_id)

    def withdraw_soon(self) -> None:
        """Give the claim back in the background, if it was applied."""
        if self._sent and self._cell.state != "closed" and not self._cell.is_forked_child:
            self._cell.clean_up([self._run], self._withdraw())

    async def _withdraw(self) -> None:
        """Note that the run never began; retry until that is written, or the client is closed."""
        while True:
            try:
                await self._cell.sync(self._path)  # after this the request was applied, or never will be
                record, version = await self._read()
                if record.claim != self._id:
                    return
                changes = [Delete(self._run)] if await self._own_run() is not None else []
                await self._write(record.withdraw(), version, *changes)
            except BadVersion, NoNode:
                continue
            except SynodError as error:
                try:
                    await backoff(self._cell, error)
                except SynodError:
                    return  # the client is closed: the end of the session ends the run
            else:
                return


class Claim:
    """The exclusive right to execute one scheduled run of a job. Created by `Cell.claim`.

    No other client runs the job while `is_valid` is true. Use the claim with `async with`, or call `end` or `release`.
    Otherwise no client can run the job until this session ends.

    A claim also consumes all earlier scheduled times, for every client. A claim from a machine whose clock is far
    ahead therefore blocks the job until that time.

    On exit, `async with` records the outcome: `done`, `failed` with the error message, or `interrupted` if the block
    was canceled. If the lease expires, the block is canceled before another client can start, and `async with` raises
    `LockLost`. A block that never yields to the event loop must call `check`, and your database should compare
    `fencing_token`.

    Example:
        ```python
        run = await cell.claim("/jobs/shop/report", due=midnight)
        if run is not None:
            async with run:
                await send_report()
        ```

    Attributes:
        path: The znode of the job's record.
        due: The scheduled time, in UTC. It is earlier than the requested time if an interrupted run is being retried.
        fencing_token: An integer that is higher for every later run. Pass it to your database with each write.
        start: The attempt number for this scheduled time: 1, or more after interrupted runs.
    """

    def __init__(self, cell: LockClient, path: str, known: Known, token: int, session_id: int) -> None:
        self.path = path
        self.due = datetime.fromtimestamp(known.record.due, UTC)
        self.fencing_token = token
        self.start = known.record.starts
        self._cell = cell
        self._known = known
        self._id = known.record.claim
        self._began = cell.now()
        self._ending: asyncio.Task[None] | None = None
        self._limit: asyncio.Timeout | None = None
        self._lease = cell.lease(f"the run of the job {path}", session_id=session_id)
        run = child_of(path, RUN)
        self.latest_acquisition = Acquisition(self._lease, run)  # for the fence of a job
        self._hold = Hold(cell, self._lease, run, token, partial(delete_created, cell, [run], token))

    @property
    def known(self) -> Known:
        """The record as this client has written it last."""
        return self._known

    @property
    def is_recorded(self) -> bool:
        """Whether the outcome is written, so that `known` is the present record unless another client has written it."""
        return not self._known.record.claim

    @property
    def is_valid(self) -> bool:
        """Whether no other client can run this job at this moment."""
        return self._hold.is_valid

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the claim is lost, before another client can run the job."""
        return self._hold.lost

    def check(self) -> None:
        """Raise an error unless this client may still run the job.

        Raises:
            LockLost: The claim was lost. Another client may be running the job.
            LocalProtocolError: The run has ended.
        """
        if self._ending is not None:
            raise self._has_ended()
        self._hold.check()

    def _has_ended(self) -> LocalProtocolError:
        return LocalProtocolError(f"This run of the job {self.path} has already ended. Claim the next scheduled run.")

    async def end(self, outcome: Literal["done", "failed", "interrupted"] = "done", *, error: str = "") -> None:
        """Record the outcome of the run, and let other clients run the job. Exiting the block does this for you.

        If the caller is canceled, the outcome is still recorded in the background.

        Args:
            outcome: `"done"` (the default), `"failed"` or `"interrupted"`.
            error: The error message of a failed run. The first 300 characters are stored.

        Raises:
            OperationTimeout: The cell could not be reached in time. The client keeps retrying until the session ends.
                If it does not succeed, the run is treated as interrupted.
            LocalProtocolError: The run has already ended.
            BadArguments: `outcome` is not one of the three values.
        """
        if outcome not in ("done", "failed", "interrupted"):
            raise BadArguments(f"outcome must be 'done', 'failed' or 'interrupted', got {outcome!r}")
        self._begin_to_end(outcome, arguments.text(error, "an error"))
        await self._wait_ended()

    async def release(self) -> None:
        """Release a claim whose work you have not started, so that any client can claim the same scheduled run again.

        Does nothing if the run has ended.

        Raises:
            OperationTimeout: The cell could not be reached in time. The client keeps retrying until the session ends.
        """
        if self._ending is None and not self._cell.is_forked_child:
            self._end_as(self._known.record.withdraw())
            await self._wait_ended()

    def _begin_to_end(
        self, outcome: Literal["done", "failed", "interrupted"], error: str = "", *, by_stop: bool = False
    ) -> None:
        if self._ending is not None:
            raise self._has_ended()
        took = round((self._cell.now() - self._began) / SECOND, 3)
        self._end_as(self._known.record.end(outcome, took=took, error=error, by_stop=by_stop))

    def _end_as(self, record: JobRecord) -> None:
        self.latest_acquisition.note_released()
        self._ending = self._hold.close_with(partial(self._write, record))

    async def _wait_ended(self) -> None:
        assert self._ending is not None
        done, _ = await asyncio.wait({self._ending}, timeout=self._cell.timeout)
        if not done or self._ending.cancelled():
            raise OperationTimeout(
                f"The run of the job {self.path} has ended, but the cell did not respond in time to record its "
                "outcome. The client keeps trying in the background. If the session expires first, the run is "
                "treated as interrupted."
            )
        self._ending.result()

    async def _write(self, record: JobRecord) -> None:
        """Write the outcome, unless another client has written the record since."""
        version = self._known.version
        run: list[Change] = [Delete(child_of(self.path, RUN))]
        is_refused = False
        while True:
            try:
                if is_refused:
                    data, found = await self._cell.get(self.path)
                    present = JobRecord.decode(data, self.path)
                    if present.claim != self._id:
                        return  # the outcome is written, or the claim was lost to another client
                    record = replace(record, paused=present.paused, requested=present.requested)
                    version, is_refused = found.version, False
                stat = (await self._cell.multi([SetData(self.path, record.encode(), version), *run]))[0]
            except BadVersion:
                is_refused = True
            except NoNode:
                if not run:
                    return  # the record was deleted
                run = []  # the session has ended; the version tells whether another client has begun
            except SessionExpired:
                await self._cell.wait_connected()
            except SynodError as error:
                await backoff(self._cell, error)
            else:
                assert isinstance(stat, Stat)
                self._known = Known(record, stat.version)
                return

    def begin(self) -> None:
        """As `check`, before the first step of the work: a claim that was lost is given back, as nothing was begun."""
        try:
            self.check()
        except LockLost:
            self._end_as(self._known.record.withdraw())
            raise

    async def __aenter__(self) -> Self:
        """Return the claim.

        Raises:
            LockLost: it was lost already.
            LocalProtocolError: the run has ended already.
        """
        self.begin()
        self._limit = asyncio.timeout(None)
        await self._limit.__aenter__()
        self._lease.on_lost(self._cancel_body)
        return self

    def _cancel_body(self) -> None:
        if self._limit is not None:
            self._limit.reschedule(asyncio.get_running_loop().time())

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Write the outcome, unless the body has called `end`, or this is a child process.

        Raises:
            LockLost: the claim was lost while the body ran.
        """
        limit, self._limit = self._limit, None
        assert limit is not None
        is_cancelled_by_loss = False
        try:
            await limit.__aexit__(kind, error, trace)
        except TimeoutError:
            is_cancelled_by_loss = True
        await self.leave(kind, error, is_cancelled_by_loss=is_cancelled_by_loss)

    async def leave(
        self, kind: type[BaseException] | None, error: BaseException | None, *, is_cancelled_by_loss: bool = False
    ) -> None:
        """Write the outcome that an exception stands for, or its absence; for `async with` and `with`."""
        if self._cell.is_forked_child:
            return
        if self._ending is not None:  # the body has called `end`
            if is_cancelled_by_loss:
                raise self._lease.error() from error
            return
        loss: LockLost | None = None
        try:
            self._lease.check()  # the event loop has not noticed the end of the lease if the body never let it run
        except LockLost as lost:
            loss = lost
        if kind is None:
            self._begin_to_end("done")
        elif issubclass(kind, Exception) and loss is None:
            self._begin_to_end("failed", error_text(error))
        else:  # it was stopped: after the loss of a claim, an error such as that of `check` is not the work's own
            self._begin_to_end("interrupted")
        if loss is not None:  # do not wait: the caller must learn immediately that the claim was lost
            if kind is None or is_cancelled_by_loss:
                raise loss from error
            return
        try:
            await self._wait_ended()
        except SynodError:
            if kind is None:
                raise  # an error of the body matters more than this one

    async def interrupt(self, *, by_stop: bool = False) -> None:
        """Note that the run was interrupted, unless it has ended.

        Args:
            by_stop: because the process stops in order. The run may begin again however often that happens.
        """
        if self._ending is None:
            self._begin_to_end("interrupted", by_stop=by_stop)
            await self._wait_ended()


def error_text(error: BaseException | None) -> str:
    """Return the text that a record keeps of an error, also of one whose `__str__` fails."""
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:  # noqa: BLE001 -- the error's own
        return f"{type(error).__name__} (its message could not be formatted)"
