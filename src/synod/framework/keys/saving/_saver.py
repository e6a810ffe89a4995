"""Runs a request with its key's state: loads it before the application, and saves it before the response is sent.

Start with `StatefulApp.write`. `_response` performs the save, and `_decision` says what is saved.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from contextlib import nullcontext
from functools import partial
from typing import Final

from synod.base import QuotaExceeded, SynodError, UserError
from synod.framework.keys.retries import CURRENT_CALLS, AutomaticKeys, SeparateCommits, changed_keys, reporting_keys
from synod.framework.keys.state import KeyState, Pipelines, Stage
from synod.framework.keys.transactions import KeyedAttempt
from synod.framework.service.asgi import App, Send
from synod.framework.service.hosting import close_streams, on_loop
from synod.framework.service.kinds import Handler, Write
from synod.framework.service.retries import RetryRecord, SentWrites, request_id
from synod.framework.service.routes import KeyTable
from synod.framework.service.saving import BODY, CURRENT_RESPONSE, START, SavingResponse, ViewFailure, problem_of
from synod.framework.service.tasks import Outbox
from synod.framework.shards import Gate, KeyTurn, QueueEntry, Run, current_run
from synod.framework.state.commit import Entry, Identity, Loan, Store, StoredEntry
from synod.framework.state.location import StateReader
from synod.framework.tables import ENDINGS, Catalog, RequestTransaction, RequestTransactions

from ._pipelined_write import PipelinedWrite
from ._pipelining_hint import PipeliningHint, TimedEntry

_log = logging.getLogger("synod.state")

_WARNED_ROUTES_MAX: Final = 1000
"""Bounds the memory for frameworks that do not name a request's handler, where each path counts as a route."""

_LOOKUP_S: Final = 0.5
"""Maximum delay of a rejection by the search for an earlier attempt. With `WAIT_S`, it is below httpx's timeout."""


class StatefulApp:
    """Calls an application with the state of each request's key.

    Args:
        service: the name of the service.
        store: its state.
        session_timeout_s: of the instance.
        table: its keys.
        outbox: takes the calls that writes send.
        is_pipelined: whether the writes of one key share their commits.
    """

    def __init__(
        self,
        service: str,
        store: Store,
        session_timeout_s: float,
        table: KeyTable,
        outbox: Outbox,
        *,
        is_pipelined: bool = False,
    ) -> None:
        self.outbox = outbox
        self._table = table
        self.store = store
        self.reader: Store | StateReader = store
        self._loader: Store | RequestTransactions = store
        self._catalog: Catalog | None = None
        self._service = service
        self.separate_commits = SeparateCommits(service)
        self._session_timeout_s = session_timeout_s
        self._warned_routes: deque[object] = deque(maxlen=_WARNED_ROUTES_MAX)
        self._loop = asyncio.get_running_loop()
        self.automatic_keys = AutomaticKeys(service, session_timeout_s, self._loop.time)
        self._pipelines = Pipelines(store, outbox, self._identify) if is_pipelined else None
        self._gate = Gate(self._loop)
        self._hint = PipeliningHint(self._loop.time)
        self._call_write = self._call_pipelined if is_pipelined else self._call

    def use_tables(self, store: RequestTransactions, catalog: Catalog) -> None:
        """Save every write through the commit of tables."""
        self._loader, self._catalog, self._call_write = store, catalog, self._call_with_tables

    async def write(self, write: Write, handler: Handler, send: Send, attempt: KeyedAttempt | None = None) -> None:
        """Serve a request or a call that holds its key.

        Raises:
            Problem: the state could not be loaded or saved, or the write is a retry without a stored response.
        """
        run, since = current_run(), None
        retry = None if run.idempotency_key is None else RetryRecord(self._loader, write, run, self._session_timeout_s)
        request = None if retry is None else retry.request
        entry: StoredEntry | Stage | RequestTransaction | None
        try:
            if self._pipelines is not None:
                entry = await self._pipelines.load(run, request)
                assert entry is not None
            else:
                since = self._hint.start(len(run.turn.waiting)) if run.turn and run.turn.request else None
                entry = await self._loader.load(run.key, run, request)
            if retry is not None and await self._is_answered(write, retry, entry, send, attempt):
                return
        except SynodError as error:  # an earlier attempt is not this attempt's concern: see `Forwarder.after_attempts`
            raise problem_of(self._service, error, is_applied=False) from None
        stage = entry if isinstance(entry, Stage) else None
        if attempt is not None:
            attempt.begin(run, entry, self.outbox)
        timed = None if since is None else TimedEntry(attempt or entry, self._hint.now, since)
        saver: Entry = timed or attempt or entry
        state = KeyState(run.key, retry.with_reads(saver) if retry else saver, attempt or stage or self.outbox)
        if write.kind == "call":
            send = reporting_keys(send, run, state, is_atomic=attempt is not None and attempt.is_atomic)
        pipelined = None if stage is None else PipelinedWrite(self._loop, stage, state)
        fingerprint, calls = (retry.fingerprint, retry.calls) if retry else (None, None)
        response = SavingResponse(write.app, state, send, run, fingerprint, calls, pipelined, attempt)
        run.attach_saver(partial(response.save_now, self._loop))
        try:
            await self._call_write(handler, response)
        finally:
            self._end_write(write, run, response, timed)

    async def _is_answered(
        self, write: Write, retry: RetryRecord, entry: Entry, send: Send, attempt: KeyedAttempt | None
    ) -> bool:
        """Respond to a retry that must not run. Unless this returns False, the write has left its pipeline."""
        is_new = False
        try:
            record = await retry.find(entry, self._table)
            if record is None and attempt is not None and (write.is_internal or write.is_resent):
                await self._guard_sent_writes(write, attempt)
            is_new = record is None
        finally:
            if isinstance(entry, Stage) and not is_new:
                entry.close()
        if record is not None:
            await retry.replay(record, send)
        return not is_new

    async def _guard_sent_writes(self, write: Write, attempt: KeyedAttempt) -> None:
        """Prepare a transaction that synod may resend, or has resent."""
        run = current_run()
        sent = SentWrites(self._loader, write, run, self._session_timeout_s)
        await sent.check()

        async def guard() -> None:
            if not attempt.is_sealed:  # otherwise its response is decided
                await on_loop(self._loop, sent.mark())

        run.attach_write_guard(guard)

    def _end_write(self, write: Write, run: Run, response: SavingResponse, timed: TimedEntry | None) -> None:
        """Note that the application has returned, and warn about what it has left unsaved."""
        state, is_joined = response.state, response.attempt is not None and response.attempt.is_joined
        run.attach_saver(None)
        if run.write_guard is not None:
            run.attach_write_guard(None)
        if is_joined or state.copy.is_used or self._catalog is not None:
            run.note_state_used()
        if run.changed_keys:
            self._check_commits(write, run, response)
        if timed is not None and not is_joined and self._catalog is None:
            self._hint.count(run, timed)
        if state.calls and response.is_begun and response.status < 400:
            _log.warning(
                "%s: a stream for %s ended early, so %d calls that it had sent were not saved. To keep them, "
                "await synod.current_run().save() after sending.",
                self._service,
                run.key,
                len(state.calls),
            )
        if response.is_saved and state.failure is None and state.is_changed:
            self._warn_of_late_change(write)
        if response.hides_changes and response.is_begun and (failure := response.view_failure):
            self._warn_of_hidden_failure(write, failure)

    def _check_commits(self, write: Write, run: Run, response: SavingResponse) -> None:
        if (attempt := response.attempt) is None or not attempt.is_atomic:
            has_records = attempt is not None and attempt.transaction is not None and attempt.transaction.has_written
            keys = changed_keys(run, response.state) | ({"records of tables"} if has_records else set())
            self.separate_commits.check(write.method, write.path, {self._service: keys})

    def _warn_of_hidden_failure(self, write: Write, failure: ViewFailure) -> None:
        if (route := ("raised", write.method, failure.route)) not in self._warned_routes:
            self._warned_routes.append(route)
            _log.warning(
                "%s: %s %s %s, so its changes were discarded, although its response has a status below 400. If "
                "the request has failed, respond with 400 or above. To keep the changes, catch the exception in the "
                "view, or await synod.current_run().save() before it is raised. Without atomic=True, the keyed functions "
                "that it has awaited stay committed.",
                *(self._service, write.method, write.path, failure.what),
            )

    def _warn_of_late_change(self, write: Write) -> None:
        route = write.method, write.scope.get("endpoint") or write.scope.get("route_handler") or write.path
        if route not in self._warned_routes:
            self._warned_routes.append(route)
            _log.warning(
                "%s: the state of %s was changed after the response to %s %s, so that change was not saved. Change "
                "state in the handler, not in a background task or after the `yield` of a dependency. For a "
                "model, use synod.state(Model). In FastAPI, Depends(..., scope='function') ends before the save.",
                self._service,
                write.key,
                write.method,
                write.path,
            )

    async def deliver(self, write: Write, handler: Handler, send: Send, attempt: KeyedAttempt | None = None) -> None:
        """Run a stored call, which holds its key, unless the call is gone.

        Raises:
            Problem: the state could not be loaded or saved.
        """
        run, call = current_run(), write.delivery
        assert call is not None
        entry: StoredEntry | Stage | RequestTransaction | None
        run.note_state_used()
        run.note_is_call()
        run.attach_saver(_refuse_partial_save)
        try:
            if self._pipelines is not None:
                entry = await self._pipelines.load(run, call)
            else:
                entry = await self._loader.load_for_call(run.key, run, call)
        except SynodError as error:
            raise problem_of(self._service, error, is_applied=False) from None
        if entry is None:
            await send({"type": START, "status": 200, "headers": [(b"content-length", b"0")]})
            await send({"type": BODY, "body": b""})
            return
        stage = entry if isinstance(entry, Stage) else None
        if attempt is not None:
            attempt.begin(run, entry, self.outbox, is_delivery=True)
        state = KeyState(run.key, attempt or entry, attempt or stage or self.outbox, is_delivery=True)
        pipelined = None if stage is None else PipelinedWrite(self._loop, stage, state)
        response = SavingResponse(None, state, send, run, None, CURRENT_CALLS.get(), pipelined, attempt)
        try:
            await self._call_write(handler, response)
        finally:
            self._check_commits(write, run, response)

    async def lend(self, run: Run) -> Loan:
        """Load a key for a transaction. Its pipeline must end, because the borrower will change the stored state."""
        if self._pipelines is not None:
            await self._pipelines.drain(run.key)
        return await self.store.lend(run.key, run, run.token)

    def _identify(self, turn: QueueEntry) -> Identity | None:
        """Return what a waiting write will look up. A wrong guess only costs a read."""
        if turn.idempotency_key is None or not isinstance(turn, KeyTurn):
            return None
        write: Write = turn.request
        is_call = write.kind != "request"
        return write.delivery or request_id(turn.idempotency_key, write, self._session_timeout_s, is_call=is_call)

    async def has_record(self, write: Write, idempotency_key: str) -> bool:
        """Return whether an earlier attempt is known to have saved, for a request that did not get its key."""
        no_hold, request = Run(write.key, 0, lambda: 0.0), request_id(idempotency_key, write, self._session_timeout_s)
        try:
            async with asyncio.timeout(_LOOKUP_S):
                entry = await self.store.load(write.key, no_hold, request)
        except (SynodError, TimeoutError):
            return False
        return entry.response is not None

    async def read(self, key: str, app: App | None, handler: Handler, send: Send) -> None:
        """Serve a request that does not hold a key exclusively. It gets a copy of the state.

        Raises:
            Problem: the state could not be read, or the application changed it.
        """
        try:
            state = KeyState(key, await self.reader.read(key))
        except SynodError as error:
            raise problem_of(self._service, error, is_applied=False) from None
        await self._call(handler, SavingResponse(app, state, send))

    async def share(self, write: Write, handler: Handler, send: Send) -> None:
        """Serve a request with `busy="share"`. Another request may be writing to its key, so it cannot save."""
        run = current_run()
        run.note_state_used()
        with nullcontext() if self._catalog is None else self._catalog.entered(None):
            await self.read(run.key, write.app, handler, send)

    async def _call_pipelined(self, handler: Handler, response: SavingResponse) -> None:
        """Call the application for a write of a pipelined service. A write without contention has no stage."""
        run, write = response.run, response.pipelined
        assert run is not None
        assert self._pipelines is not None
        run.attach_gate(write or self._gate)
        try:
            await self._call(handler, response)
        finally:
            if write is not None:
                write.close()
            elif isinstance(response.state.failure, QuotaExceeded):
                self._pipelines.note_full()

    async def _call_with_tables(self, handler: Handler, response: SavingResponse) -> None:
        """Call the application in the transaction of a write. A task has none."""
        assert self._catalog is not None
        transaction = None if response.attempt is None else response.attempt.transaction
        before = self._catalog.current.set(None if transaction is None else transaction.root)
        try:
            await self._call(handler, response)
        finally:
            before.var.reset(before)

    async def _call(self, handler: Handler, response: SavingResponse) -> None:
        """Call the application, and turn a failed save into the service's own response, whatever the framework did."""
        state, run, attempt = response.state, response.run, response.attempt
        streams = None if run is None else run.streams
        if attempt is not None and attempt.restarts:
            await attempt.take_higher_keys()
        try:
            with state:
                entered = None if attempt is None else attempt.enter(state)
                before = CURRENT_RESPONSE.set(None if response.app is None else response)  # a function has no view
                try:
                    await handler(response.send)
                finally:
                    CURRENT_RESPONSE.reset(before)
                    if streams:  # their `finally` blocks may still change and save the state
                        await close_streams(streams)
                    if entered is not None:
                        entered.var.reset(entered)
        except (
            ENDINGS
        ) as error:  # after the `Restart` of a table, the rollback decides whether the handler can run again
            if not isinstance(error, Exception) and (attempt is None or attempt.restart_reason):
                raise
            if attempt is not None:
                response.note_unhandled(error)
            if response.pipelined is not None:
                await response.pipelined.finish()
            await response.end_in_failure()
            if state.failure is None or response.is_begun:
                raise
        else:
            if response.pipelined is not None:
                await response.pipelined.finish()
            if not response.is_begun:
                await response.end_in_failure()
        if state.failure is not None and not response.is_begun:
            raise problem_of(self._service, state.failure, is_applied=response.has_applied) from None
        if response.is_aborted and state.failure is not None:
            raise state.failure  # the server then closes the connection, so the caller sees an incomplete response


async def _refuse_partial_save() -> None:
    raise UserError(
        "a stored call cannot use Run.save(), because it is applied as a whole. Nothing was saved. Return, and send "
        "another call for the next step."
    )
