"""Runs a request with its key's state: loads it before the application, and saves it before the response is sent.

Start with `KeyedSaver.write`. The rest is as for tables: see `framework.service.saving`.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial

from synod.base import QuotaExceeded, SynodError
from synod.framework.http.asgi import App, Send
from synod.framework.runs import Gate, Run, current_run
from synod.framework.service.keys.retries import AutomaticKeys, KeyedRecord, reporting_key
from synod.framework.service.keys.state import Pipelines, Stage
from synod.framework.service.keys.transactions import Borrower, KeyedAttempt
from synod.framework.service.kinds import Handler, Write
from synod.framework.service.retries import CURRENT_CALLS, request_id
from synod.framework.service.saving import SavingResponse, Storage, begin_delivery, problem_of, respond_as_delivered
from synod.framework.service.transactions import Progress
from synod.framework.shards import KeyTurn, QueueEntry
from synod.framework.state.commit import Entry, Identity, Loan, StoredEntry
from synod.framework.state.queries import ViewSpec
from synod.framework.state.saves import KeyState, Saves
from synod.framework.tables import RequestTransaction

from ._foreign_models import ForeignModels
from ._pipelined_write import PipelinedWrite
from ._pipelining_hint import PipeliningHint, TimedEntry


class KeyedSaver:
    """The `KeySaver`, which describes its methods. It calls an application with the state of each request's key.

    Args:
        storage: of the instance.
        borrower: the instance as a borrower of keys.
        specs: the views and tables of the service.
        is_atomic: whether keyed functions join the transaction of their caller.
        is_pipelined: whether the writes of one key share their commits.
    """

    def __init__(
        self, storage: Storage, borrower: Borrower, specs: Sequence[ViewSpec], *, is_atomic: bool, is_pipelined: bool
    ) -> None:
        self._storage, self._borrower, self._is_atomic = storage, borrower, is_atomic
        self.automatic_keys = AutomaticKeys(storage.service, storage.session_timeout_s, storage.loop.time)
        self._pipelines = Pipelines(storage.store, storage.outbox, self._identify) if is_pipelined else None
        self._foreign_models = ForeignModels(borrower.table, specs)
        self._gate = Gate(storage.loop)
        self._hint = PipeliningHint(storage.loop.time)

    def new_attempt(self, write: Write) -> KeyedAttempt:
        return KeyedAttempt(self._borrower, write, Progress(), is_atomic=self._is_atomic)

    async def write(self, write: Write, handler: Handler, send: Send, attempt: KeyedAttempt | None = None) -> None:
        storage, run, since, record, retry = self._storage, current_run(), None, None, None
        if run.idempotency_key is not None:
            record = KeyedRecord(storage.loader, write, run, storage.session_timeout_s)
            retry = record.retry
        request = None if retry is None else retry.request
        entry: StoredEntry | Stage | RequestTransaction | None
        try:
            if self._pipelines is not None:
                entry = await self._pipelines.load(run, request)
                assert entry is not None
            else:
                since = self._hint.start(len(run.turn.waiting)) if run.turn and run.turn.request else None
                entry = await storage.loader.load(run.key, run, request)
            if attempt is not None:
                attempt.begin(run, entry, storage.outbox)
            if record is not None and await self._is_answered(write, record, entry, send, attempt):
                return
        except SynodError as error:  # an earlier attempt is not this attempt's concern: see `Forwarder.after_attempts`
            raise problem_of(storage.service, error, is_applied=False) from None
        stage = entry if isinstance(entry, Stage) else None
        timed = None if since is None else TimedEntry(attempt or entry, self._hint.now, since)
        target: Entry = timed or attempt or entry
        state = KeyState(run.key, entry.state, is_write=True, is_keyless=not write.needs_owner)
        saves = Saves(
            run.key, record.with_reads(target) if record else target, attempt or stage or storage.outbox, state
        )
        if write.kind == "call":
            send = reporting_key(send, run.key)
        else:
            state.check_model = partial(self._foreign_models.check, write)
        pipelined = None if stage is None else PipelinedWrite(storage.loop, stage, saves)
        fingerprint, calls = (retry.fingerprint, retry.calls) if retry else (None, None)
        response = SavingResponse(write.app, saves, send, run, attempt, fingerprint, calls, pipelined)
        run.attach_saver(partial(response.save_now, storage.loop))
        try:
            if attempt is None and self._pipelines is None and storage.catalog is None:  # most writes
                await storage.call(handler, response)
            else:
                await self._call(handler, response, state, attempt, pipelined)
        finally:
            is_joined = attempt is not None and attempt.is_joined
            if is_joined or storage.catalog is not None or state.copy.is_used:
                run.note_state_used()
            if timed is not None and not is_joined and storage.catalog is None:
                self._hint.count(run, timed)
            storage.end_write(write, run, response)

    async def _is_answered(
        self, write: Write, record: KeyedRecord, entry: Entry, send: Send, attempt: KeyedAttempt | None
    ) -> bool:
        """Respond to a retry that must not run. Unless this returns False, the write has left its pipeline."""
        is_new = False
        try:
            stored = await record.find(entry, self._borrower.table)
            if stored is None and attempt is not None:
                await self._storage.guard_sent_writes(write, attempt)
            is_new = stored is None
        finally:
            if isinstance(entry, Stage) and not is_new:
                entry.close()
        if stored is not None:
            await record.replay(stored, send)
        return not is_new

    async def deliver(self, write: Write, handler: Handler, send: Send, attempt: KeyedAttempt | None = None) -> None:
        storage, run = self._storage, current_run()
        call = begin_delivery(write, run)
        entry: StoredEntry | Stage | RequestTransaction | None
        try:
            if self._pipelines is not None:
                entry = await self._pipelines.load(run, call)
            else:
                entry = await storage.loader.load_for_call(run.key, run, call)
        except SynodError as error:
            raise problem_of(storage.service, error, is_applied=False) from None
        if entry is None:
            await respond_as_delivered(send)
            return
        stage = entry if isinstance(entry, Stage) else None
        if attempt is not None:
            attempt.begin(run, entry, storage.outbox)
        state = KeyState(run.key, entry.state, is_write=True)
        saves = Saves(run.key, attempt or entry, attempt or stage or storage.outbox, state, is_delivery=True)
        pipelined = None if stage is None else PipelinedWrite(storage.loop, stage, saves)
        response = SavingResponse(None, saves, send, run, attempt, None, CURRENT_CALLS.get(), pipelined)
        await self._call(handler, response, state, attempt, pipelined)

    async def _call(
        self,
        handler: Handler,
        response: SavingResponse,
        state: KeyState,
        attempt: KeyedAttempt | None,
        pipelined: PipelinedWrite | None,
    ) -> None:
        """Call the application for a write. In a pipelined service, a write without contention has no stage."""
        storage, pipelines = self._storage, self._pipelines
        if pipelines is not None:
            assert response.run is not None
            response.run.attach_gate(pipelined or self._gate)
        try:
            if attempt is not None:
                if attempt.progress.restarts:
                    await attempt.take_higher_keys()
                attempt.enter(state)
            await (storage.call if storage.catalog is None else storage.call_with_tables)(handler, response)
        finally:
            if pipelined is not None:
                pipelined.close()
            elif pipelines is not None and isinstance(response.saves.failure, QuotaExceeded):
                pipelines.note_full()

    async def lend(self, run: Run) -> Loan:
        """Load a key for a transaction. Its pipeline must end, because the borrower will change the stored state."""
        if self._pipelines is not None:
            await self._pipelines.drain(run.key)
        return await self._storage.store.lend(run.key, run, run.token)

    def _identify(self, turn: QueueEntry) -> Identity | None:
        """Return what a waiting write will look up. A wrong guess only costs a read."""
        if turn.idempotency_key is None or not isinstance(turn, KeyTurn):
            return None
        write: Write = turn.request
        timeout_s, is_call = self._storage.session_timeout_s, write.kind != "request"
        return write.delivery or request_id(turn.idempotency_key, write, timeout_s, is_call=is_call)

    async def read(self, key: str, app: App | None, handler: Handler, send: Send) -> None:
        storage = self._storage
        try:
            state = KeyState(key, await storage.reader.read(key), is_write=False)
        except SynodError as error:
            raise problem_of(storage.service, error, is_applied=False) from None
        await storage.call(handler, SavingResponse(app, Saves(key, None, None, state), send))

    async def share(self, write: Write, handler: Handler, send: Send) -> None:
        run, catalog = current_run(), self._storage.catalog
        run.note_state_used()
        with nullcontext() if catalog is None else catalog.entered(None):
            await self.read(run.key, write.app, handler, send)
