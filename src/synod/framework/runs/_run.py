"""A run: the execution of one write, from the start of its handler to the end of its response.

A key has at most one run in the whole cluster, provided that clocks drift by less than the lease's safety margin. A clock jump or
a paused process can break that. The database then has to reject the stale writer, by comparing `Run.token`.

Only the code that starts a run assigns its fields. Other packages report to it through its `note_` and `attach_` methods.
"""

import contextlib
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextvars import ContextVar
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

from synod.base import LockLost, NotApplied, UserError
from synod.runtime.contexts import uninherited

from ._shown_names import shown_loss
lazy from ._block_status import BlockStatus
lazy from ._gate import Gate
lazy from ._turn import Execution, Turn

_ENDED: Final = "its request has ended"

CURRENT_RUN: Final[ContextVar[Run | None]] = uninherited(ContextVar("synod_run", default=None))


class Run:
    """A write in flight, and its hold on its key if it has one. Get it from `synod.current_run()`; do not create one.

    Without `fenced=True`, an instance cancels its runs when its lease expires, one sixteenth of the session timeout
    before another instance can own their keys. Code that is waiting for a thread then gets `CancelledError` or
    `LockLost` instead of the thread's result, even if the wait is shielded. The caller of a `def` handler gets 503 when
    the handler returns.

    A request that is canceled for another reason keeps its key until its cleanup has finished, so `synod.fenced` works
    there. If the key is lost, the block is rejected and the cleanup is canceled. A subprocess that a request starts
    does not keep the key, and may outlive its instance under servers other than `synod run`.

    A cancellation does not stop a thread. Unless the key is lost, it stays busy until a `def` handler or the work of
    an executor, as with `asyncio.to_thread`, has finished. A `threading.Thread` that you start does not keep the key.

    A cancellation also does not stop a shielded coroutine, code that catches the cancellation, or a task that outlives
    its request. A process that was paused or blocked for longer than its lease still runs the code up to its next
    `await`. Put the database writes of such code into a `synod.fenced` block, which rejects a late write.

    Example:
        ```python
        @api.post("/reports/{report}/build")
        def build(report: int, run: synod.Run = Depends(synod.current_run)) -> None:
            for page in range(100):
                run.check()  # raises LockLost if this thread must stop
                render(report, page)
        ```

    Attributes:
        key: The request's key, such as `/items/sku-17`. A transaction on tables needs no key, so this may be empty.
        token: The fencing token. Every later owner of the key has a higher token. Requests that run under the same
            owner may have the same token. It is 0 in a transaction on tables, which has no owner.
        idempotency_key: The request's `Idempotency-Key` header, or `None`. It is the same in every retry. In a
            keyed function, it is derived from the header of the calling request. A key that synod has generated starts with
            `synod-retry-`, and decrypts the stored response. So put only a hash of it into state.
        service: The name of the service that the key belongs to.
        since: When the request started to run, as a Unix timestamp.
    """

    __slots__ = (
        "_fence",
        "_lease_left",
        "_lost",
        "_released",
        "_unaware",
        "answered",
        "blocks",
        "calls",
        "chain",
        "execution",
        "fingerprint",
        "gate",
        "has_sent_write",
        "has_used_state",
        "has_written",
        "headers_hash",
        "idempotency_key",
        "is_call",
        "key",
        "passed_blocks",
        "refusal",
        "root",
        "saver",
        "sender",
        "service",
        "since",
        "streams",
        "token",
        "turn",
        "unsettled_blocks",
        "works",
        "write_guard",
    )

    def __init__(
        self,
        key: str,
        token: int,
        lease_left: Callable[[], float],
        idempotency_key: str | None = None,
        fingerprint: str | None = None,
        chain: tuple[str, ...] = (),
        service: str = "",
        fence: Callable[[], str | None] | None = None,
    ) -> None:
        self.key = key
        self.token = token
        self.idempotency_key = idempotency_key
        self.fingerprint = fingerprint
        """A hash of the request, to recognize a different request with the same `Idempotency-Key`."""
        self.sender: Callable[[], str | None] | None = None
        """Returns a hash of the request's credentials, if another caller could guess its `Idempotency-Key`."""
        self.headers_hash = ""
        """A hash of the headers that a retry must repeat. It is empty if the `Idempotency-Key` is long enough to need none."""
        self.is_call = False
        """Whether this is a call of a keyed function with a derived idempotency key."""
        self.chain = (*chain, service + key)
        """The service and key of this run, and of each run that is waiting for it."""
        self.service = service
        self.since = time.time()
        """When the run began, in seconds since 1970."""
        self.refusal: NotApplied | None = None
        """Why `synod.fenced` has refused this run. Some frameworks answer for the error, and do not pass it on."""
        self.has_written = False
        """Whether a block of `synod.fenced` was committed, or may have been: the connection broke during the commit."""
        self.calls: list[str] = []
        """The keyed functions that the request has called, except for calls that were certainly not applied."""
        self.has_sent_write = False
        """Whether the request has sent a write through `Transport`, or made one that `before_effect` has noted."""
        self.has_used_state = False
        """Whether the request has used its state or sent a call. With `fenced=True`, that counts as a checked write."""
        self.root: Run | None = None
        """For a function that has joined a transaction, the run of the request."""
        self.blocks = 0
        """The number of `synod.fenced` blocks that the request has entered."""
        self.answered: list[str] = []
        """The idempotency keys and the steps that blocks of `synod.fenced` have recorded. Threads and tasks share this list."""
        self.passed_blocks: dict[object, str] = {}
        """The numbered blocks that this attempt has committed or skipped, each with any doubt about skipping it."""
        self.unsettled_blocks: list[BlockStatus] = []
        """The blocks that are open, or have discarded a retry's writes. A successful response depends on them."""
        self.works: set[Future[Any]] = set()
        """The unfinished work that the request has started in threads and in other processes: see `shards._threads`."""
        self.streams: list[AsyncGeneratorType[Any, Any] | GeneratorType[Any, Any, Any]] | None = []
        """The generators of its streamed answer, which the service closes before the run ends; None after that."""
        self.saver: Callable[[], Awaitable[None]] | None = None
        """Saves the state of the key; None if the request cannot do that."""
        self.write_guard: Callable[[], Awaitable[None]] | None = None
        """What must succeed before the request sends a write through `Transport`."""
        self.gate: Gate | None = None
        """In a pipelined service, what the request's outside effects wait for."""
        self.turn: Turn | None = None
        """Its place in the key's queue, until it has given up the key. None in a write without a key."""
        self.execution: Execution | None = None
        """Limits and cancels it, until it has ended with all its threads."""
        self._fence = fence
        self._lease_left = lease_left  # returns the seconds until the lease expires if the cell stops responding
        self._lost = ""
        self._released = ""
        self._unaware: tuple[Future[Any], ...] = ()
        """The threads that were working when the run was cancelled, until the handler has learned of the cancellation."""

    @property
    def has_effects(self) -> bool:
        """Whether the request may have written through `synod.fenced` or a keyed function."""
        return self.has_written or bool(self.calls)

    @property
    def left(self) -> float:
        """How many more seconds the key is safe if the cell stops responding now; 0 once `lost` is true."""
        if not self._lost:
            return max(0.0, self._lease_left())
        self._unaware = ()
        return 0.0

    @property
    def lost(self) -> bool:
        """Whether the request must stop, because it was cancelled or another instance may now own its key."""
        return not self.left

    @property
    def loss(self) -> str:
        """Why the run was cancelled or has ended, or "" while it is under way. A lease that has lapsed does not count."""
        return self._lost

    @property
    def is_key_lost(self) -> bool:
        """Whether the key was taken from this run while its request was under way."""
        return self._released not in ("", _ENDED)

    def check(self) -> None:
        """Raise an error if the request must stop. Call this between the steps of a thread, which cannot be cancelled.

        The key can still be lost right after the check. Only `synod.fenced` rules out a late write.

        Raises:
            LockLost: The request was cancelled, or another instance may now own its key.
        """
        if self.lost:
            raise LockLost(
                f"{self._shown_loss()}: {self._lost or 'the cell did not respond in time'}. Its work may "
                "be incomplete, and another instance may now write to the key. Stop writing; use synod.fenced to "
                "have your database reject late writes."
            )

    async def save(self) -> None:
        """Save the changes to records and to `synod.state()` now, instead of with the response.

        Use this for a change that must stay even if the request then fails, such as a count of failed logins. In a `def`
        handler, call `asyncio.run(run.save())`.
        A save includes every change so far. In an exception handler, it therefore also saves what the failed handler
        had changed.

        If the request fails afterward, it is never reported as not applied: a 500, 503 or 507 has
        `"applied": "perhaps"`. A retry with its `Idempotency-Key` gets the same error response without running the
        handler, or 409 if the instance failed before it could store that response.

        A stream that is canceled or fails discards the changes and sent calls since its first byte, unless it saves
        them. It can do so in its `finally` block after it was replaced, timed out or lost its client.

        With `atomic=True`, this commits the whole transaction so far, and a function that has joined it cannot save.

        Raises:
            UserError: The request has no state, or the state is too large or is not JSON. Nothing was saved.
            NotApplied: The key was lost, the state is full, or the store is unreachable. Nothing was saved.
            OutcomeUnknown: The store did not confirm the write.
        """
        if self.root is not None:
            raise UserError(
                "a function that has joined a transaction cannot use Run.save(). Nothing was saved. Save in the "
                "request's handler, after the function has returned."
            )
        if self.saver is None:
            raise UserError(
                "this request cannot save. That needs a synod.Service with a table or with state=True, and a "
                'write that has not ended and does not have busy="share".'
            )
        await self.saver()

    async def confirm(self) -> None:
        """Wait until the state that this request started from is durable. The request's own changes are not saved.

        With `pipelined=True`, await this before an outside effect, such as sending mail. Without that option, it returns
        immediately. In a `def` handler, call `asyncio.run(run.confirm())`.

        An awaited keyed function, `Transport`, `synod.fenced`, `save` and a stream confirm automatically. The write
        then holds its key until its commit, so `function.send()`, which does not wait, is the fastest way to have an
        effect. A blocking `with synod.fenced(...)` in an `async def` handler cannot wait, and raises `UserError`: use a
        `def` handler or an async connection.

        The background tasks of FastAPI, Starlette and Litestar, and Flask's `call_on_close`, wait for the commit,
        because synod patches their classes. Other code after the response, such as a dependency's teardown, runs before
        the commit, and does not see its failure.

        Raises:
            NotApplied: An earlier write of the key has failed, so this request fails too. Skip the effect.
            OutcomeUnknown: The request has already saved or responded, and the store did not confirm that write.
        """
        if (gate := self.gate) is not None:
            await gate.confirm()

    def fence(self) -> str:
        """Return the path of a znode that exists only while no other instance can have held the key since this run began.

        A transaction in the cell that checks this znode cannot be applied after the key is lost, whatever the clocks say.

        Raises:
            LockLost: the key was lost, or the request has ended.
        """
        path = None if self._released or self._fence is None else self._fence()
        if path is None:
            raise LockLost(f"{self._shown_loss()}: {self._released or 'another instance may own it'}")
        return path

    def check_may_write(self) -> None:
        """Raise an error if a `synod.fenced` block of this run must be refused, whatever its fencing token.

        A run that was cancelled by a newer request, a timeout or a shutdown holds its key until its cleanup has finished,
        so the cleanup may write. A thread gets no `CancelledError`, so its blocks are refused to stop it, unless it is handling
        an exception or has noticed the cancellation through `check`, `lost` or `left`. Refusing only one block would make a loop
        that catches each item's errors skip one item and report success. An expired lease is no reason to refuse: the store's
        token check decides then.

        Raises:
            LockLost: the key was lost, the request has ended, or its thread must stop. The next run of the key may have the
                same token.
        """
        has_ended = self._released or self._lost == _ENDED
        if has_ended or (not all(work.done() for work in self._unaware) and sys.exception() is None):
            raise LockLost(
                f"{self._shown_loss()}: {self._released or self._lost}. This block has written nothing, "
                "but earlier blocks of the request may have been committed. Stop writing."
            )

    def _shown_loss(self) -> str:
        execution = self.execution  # the event loop may clear it while a thread is here
        return shown_loss(self.key, what="" if execution is None else execution.what)

    def cancel(self, reason: str) -> None:
        """Record that the run must stop, although it still holds its key. The first reason is kept."""
        if not self._lost and not self._is_streaming:
            self._unaware = tuple(self.works)
        self._lost = self._lost or reason

    @property
    def _is_streaming(self) -> bool:
        """Whether a generator produces the response. It is stopped at its next `yield`, and may already be saving its text."""
        return self.streams is None or any(getattr(stream, "ag_frame", None) for stream in self.streams)

    def pass_on(self) -> None:
        """Note that the request has ended as far as the application is concerned. Only its fence remains."""
        self._lost = _ENDED

    def lose(self, reason: str = "") -> None:
        """Note that the key is lost, or that the request has ended while its threads still run. The first reason is kept."""
        self._released = self._released or reason or _ENDED
        if self.works:
            self.cancel(self._released)
        self._lost = self._lost or self._released

    def check_may_have_blocks(self) -> None:
        """Raise `UserError` if this run cannot use `synod.fenced` at all."""
        if self.root is not None:
            raise UserError(
                "a function that has joined a transaction cannot use synod.fenced, which commits separately. Nothing "
                "was written. Call the function with send() instead of awaiting it."
            )
        if not self.token:
            raise UserError(
                "a transaction on tables has no fencing token, so it cannot use synod.fenced. Nothing was written. Write "
                "to your database in a function with @app.task, or give the route a key, as with @synod.creates()."
            )

    def note_block(self) -> None:
        """Count a block of `synod.fenced`."""
        self.blocks += 1

    def note_written(self) -> None:
        """Set `has_written`."""
        self.has_written = True

    def note_refusal(self, error: NotApplied) -> None:
        """Set `refusal`."""
        self.refusal = error

    def note_sent_write(self) -> None:
        """Set `has_sent_write` for the whole request."""
        (self.root or self).has_sent_write = True

    def note_state_used(self) -> None:
        """Set `has_used_state`."""
        self.has_used_state = True

    def note_is_call(self) -> None:
        """Set `is_call`."""
        self.is_call = True

    def attach_saver(self, saver: Callable[[], Awaitable[None]] | None) -> None:
        """Set what `save` does, until the request ends."""
        self.saver = saver

    def attach_write_guard(self, guard: Callable[[], Awaitable[None]] | None) -> None:
        """Set `write_guard`."""
        self.write_guard = guard

    def attach_gate(self, gate: Gate | None) -> None:
        """Set what `confirm` waits for."""
        self.gate = gate

    def take_streams(self) -> list[AsyncGeneratorType[Any, Any] | GeneratorType[Any, Any, Any]]:
        """Return the generators that must be closed, and record no more."""
        streams, self.streams = self.streams, None
        return streams or []

    def joined(self, key: str, token: int, idempotency_key: str | None) -> Run:
        """Return the run of a function that joins this run's transaction. Its calls and threads count as the request's."""
        root = self.root or self
        run = Run(key, token, lambda: root.left, idempotency_key, chain=self.chain, service=self.service)
        run.root, run.calls, run.works, run.streams = root, root.calls, root.works, None
        return run

    def as_current(self) -> _Current:
        """Make this the current run of the body of a `with`, and of the tasks and threads that the body starts."""
        return _Current(self)


class _Current:
    """The context manager of `Run.as_current`."""

    __slots__ = ("_before", "_run")

    def __init__(self, run: Run) -> None:
        self._run = run

    def __enter__(self) -> Run:
        self._before = CURRENT_RUN.set(self._run)
        return self._run

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        CURRENT_RUN.reset(self._before)


def current_run() -> Run:
    """Return the `Run` of the current write, which has a key or is a transaction on tables.

    This works in the handler, in its dependencies, and in the tasks and threads that inherit its context. In FastAPI,
    you can also use it as a dependency: `run: synod.Run = Depends(synod.current_run)`.

    Returns:
        The write's idempotency key, and its key and fencing token if it has a key.

    Raises:
        UserError: The calling code is not part of such a write.
    """
    run = CURRENT_RUN.get()
    if run is None:
        raise UserError(
            "this code is not running in a request that holds a key. Give the route a key with `key=` of "
            "synod.Service, or with @synod.writes(). If it has one, check that the server runs the Service, and not "
            "the application inside it (`uvicorn shop:app`, not `uvicorn shop:api`)."
        )
    return run


def run_if_any() -> Run | None:
    """Return the run of the request that calls this, or None."""
    return CURRENT_RUN.get()


def current_gate() -> Gate | None:
    """Return what an outside effect of the current request must wait for. An unconfirmed gate outlives its request."""
    run = CURRENT_RUN.get()
    if run is None or (gate := (run.root or run).gate) is None:
        return None
    return None if run.turn is None and gate.is_confirmed else gate


@contextlib.contextmanager
def without_run() -> Iterator[None]:
    """Let the body have no current run: a server may begin a request in the context of an earlier one."""
    before = CURRENT_RUN.set(None)
    try:
        yield
    finally:
        CURRENT_RUN.reset(before)
