"""Runs a request with its key's state: loads it before the application, and saves it before the response is sent.

    response of a write                     saved                                 stored for a retry
    --------------------------------------  ------------------------------------  -----------------------------
    status below 400, body of up to 4 KiB   before its first byte                 the response
    status below 400, larger or streamed    before its first byte, and its last   that it began, and completed
    301, 307 or 308, without a change       nothing                               nothing
    status 400 or above, or an exception    nothing                               nothing
    4xx, after a keyed function's change    nothing                               the response
    result of a call without a change       nothing                               nothing

`Run.save` saves earlier. Start with `StatefulApp.write`, then `_SavingResponse.send`.

The headers of a streamed write wait for the first part of the body, except with `text/event-stream`. If the save before
the last byte fails, the connection is closed, so the caller sees an incomplete response. `BaseHTTPMiddleware` hides
failures from this module: it runs the handler in a separate task, passes the response on later, and ends a stream
normally when its generator has raised.

A redirect is not stored so that the client can follow it with the same `Idempotency-Key`. Paths with and without a
trailing slash count as separate requests. After a function's change, 401, 408, 423, 425 and 429 are not stored either.
"""

from __future__ import annotations

import asyncio
import logging
import re
import sys
from collections import deque
from functools import partial
from typing import Final

from synod.base import NoAuth, OutcomeUnknown, QuotaExceeded, SynodError, UserError
from synod.formats.state import StoredCall
from synod.framework.service.asgi import GENERATED_KEY_PREFIX, App, Message, Problem, Receive, Scope, Send, layer_with
from synod.framework.service.owned_keys.hosting import close_streams, on_loop
from synod.framework.service.owned_keys.retries import (
    BODY_BYTES_MAX,
    CHANGED,
    CURRENT_CALLS,
    RESULT_BYTES_MAX,
    UNDONE,
    CallIds,
    Fingerprint,
    Record,
    earlier_result,
    fingerprint_of,
    record_of,
    with_later_changes,
    without_response,
)
from synod.framework.service.owned_keys.stored_calls import Outbox
from synod.framework.service.peers import FUNCTIONS_PREFIX
from synod.framework.service.routes import KeyTable
from synod.framework.shards import RUN_S, Gate, KeyTurn, QueueEntry, Run, current_run, run_if_any
from synod.framework.state import Delivery, Entry, Identity, KeyState, Pipelines, RequestId, Stage, StateMismatch, Store

from ._background import gate_background_tasks
from ._pipelined_write import PipelinedWrite
from ._pipelining_hint import PipeliningHint, TimedEntry

_log = logging.getLogger("synod.state")


RETRY_S: Final = 30.0
"""How long after a failed instance's session has expired `Transport` may still retry a write."""

REPEAT_ELSEWHERE: Final = (301, 307, 308)
"""Redirects that a router sends without calling a handler, such as for a trailing slash."""

_WARNED_ROUTES_MAX: Final = 1000
"""Bounds the memory for frameworks that do not name a request's handler, where each path counts as a route."""

_TRY_LATER: Final = (401, 408, 423, 425, 429)
"""The statuses below 500 that ask for a retry."""

_LOOKUP_S: Final = 0.5
"""Maximum delay of a rejection by the search for an earlier attempt. With `WAIT_S`, it is below httpx's timeout."""

CALL_HEADER: Final = b"stored-call"
"""Carries the fields of a `Delivery`."""

_START: Final = "http.response.start"
_BODY: Final = "http.response.body"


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
        self._service = service
        self._retry_window_s = session_timeout_s + RETRY_S
        self._warned_routes: deque[object] = deque(maxlen=_WARNED_ROUTES_MAX)
        self._loop = asyncio.get_running_loop()
        self._pipelines = Pipelines(store, outbox, self._identify) if is_pipelined else None
        self._gate = Gate(self._loop)
        self._hint = PipeliningHint(self._loop.time)
        self._call_write = self._call_pipelined if is_pipelined else self._call
        if is_pipelined:
            gate_background_tasks()

    async def write(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request that holds its key.

        Raises:
            Problem: the state could not be loaded or saved, or the request is a retry without a stored response.
        """
        run = current_run()
        request = fingerprint = calls = call = None
        if run.idempotency_key is not None:
            calls = CURRENT_CALLS.get()
            call = calls.own if calls else None
            request, content = self._request_id(run.idempotency_key, scope, is_call=run.is_call), run.fingerprint or ""
            whole = fingerprint_of(content, scope)
            fingerprint = Fingerprint(whole, call.fingerprint if call else content[:16])
        stage = timed = None
        is_new = False
        entry: Entry | None
        try:
            if self._pipelines is not None:
                entry = await self._pipelines.load(run, request)
                assert entry is not None
                stage = entry if isinstance(entry, Stage) else None
                if stage and call and (call.position or entry.response):  # the results of related calls are read below
                    await stage.confirm()
            else:
                since = self._hint.start(len(run.turn.waiting)) if run.turn and run.turn.request else None
                entry = await self.store.load(run.key, run, request)
                if since is not None:
                    entry = timed = TimedEntry(entry, self._hint.now, since)
            record = None if entry.response is None else Record.of(entry.response)
            if call and request and fingerprint:
                record = await earlier_result(self.store, run, request, call, fingerprint, record)
                if record is not None:
                    record = await with_later_changes(self.store, run, request, call, self._table, record)
            elif record and fingerprint:
                record.check(fingerprint)
            is_new = record is None
        except SynodError as error:  # an earlier attempt is not this attempt's concern: see `Forwarder.after_attempts`
            raise self._problem_of(error, is_applied=False) from None
        finally:
            if stage is not None and not is_new:
                stage.close()
        if record is not None:
            run.blocks += 1
            await record.replay(send)
            return
        state = KeyState(run.key, entry, stage or self.outbox)
        response = _SavingResponse(app, state, send, run, fingerprint, calls, stage)
        run.saver = partial(response.save_now, self._loop)
        try:
            await self._call_write(scope, receive, response)
        finally:
            run.saver = None
            run.blocks += state.is_used  # with `fenced=True`, state counts as a checked write
            if state.calls and response.is_begun and response.reports_success:
                _log.warning(
                    "%s: a stream for %s ended early, so %d calls that it had sent were not saved. To keep them, "
                    "await synod.current_run().save() after sending.",
                    self._service,
                    run.key,
                    len(state.calls),
                )
        if timed is not None:
            self._hint.count(run, timed)
        if response.is_saved and state.is_changed:
            route = scope["method"], scope.get("endpoint") or scope.get("route_handler") or scope["path"]
            if route in self._warned_routes:
                return
            self._warned_routes.append(route)
            _log.warning(
                "%s: the state of %s was changed after the response to %s %s, so that change was not saved. Change "
                "state in the handler, not in a background task or after the `yield` of a dependency. For a "
                "model, use synod.state(Model). In FastAPI, Depends(..., scope='function') ends before the save.",
                self._service,
                run.key,
                scope["method"],
                scope["path"],
            )

    async def deliver(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Run a stored call, which holds its key, unless the call is gone.

        Raises:
            Problem: the state could not be loaded or saved.
        """
        if (call := _delivery_of(scope)) is None:
            raise Problem(400, "the request does not name a stored call")
        run = current_run()
        run.blocks += 1
        run.is_call, run.saver = True, _refuse_partial_save
        try:
            if self._pipelines is not None:
                entry = await self._pipelines.load(run, call)
            else:
                entry = await self.store.load_for_call(run.key, run, call)
        except SynodError as error:
            raise self._problem_of(error, is_applied=False) from None
        if entry is None:
            await send({"type": _START, "status": 200, "headers": [(b"content-length", b"0")]})
            await send({"type": _BODY, "body": b""})
            return
        stage = entry if isinstance(entry, Stage) else None
        state = KeyState(run.key, entry, stage or self.outbox, is_delivery=True)
        await self._call_write(scope, receive, _SavingResponse(app, state, send, run, None, CURRENT_CALLS.get(), stage))

    def _identify(self, turn: QueueEntry) -> Identity | None:
        """Return what a waiting write will look up. A wrong guess only costs a read."""
        if turn.idempotency_key is None or not isinstance(turn, KeyTurn):
            return None
        is_call = turn.request["path"].startswith(FUNCTIONS_PREFIX)
        call = _delivery_of(turn.request) if is_call else None
        return call or self._request_id(turn.idempotency_key, turn.request, is_call=is_call)

    def _request_id(self, idempotency_key: str, scope: Scope, *, is_call: bool = False) -> RequestId:
        # Routers redirect to add or remove a trailing slash. A retry must get that redirect again, and not 422.
        suffix = "\n/" if scope["path"].endswith("/") and not is_call else ""
        window_s = self._retry_window_s + (RUN_S if is_call else 0.0)  # the calling request may fail much later
        return RequestId(
            idempotency_key + suffix, window_s if idempotency_key.startswith(GENERATED_KEY_PREFIX) else None, is_call
        )

    async def has_record(self, key: str, idempotency_key: str, scope: Scope) -> bool:
        """Return whether an earlier attempt is known to have saved, for a request that did not get its key."""
        no_hold = Run(key, 0, lambda: 0.0)
        try:
            async with asyncio.timeout(_LOOKUP_S):
                entry = await self.store.load(key, no_hold, self._request_id(idempotency_key, scope))
        except (SynodError, TimeoutError):
            return False
        return entry.response is not None

    async def read(self, key: str, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request that does not hold a key exclusively. It gets a copy of the state.

        Raises:
            Problem: the state could not be read, or the application changed it.
        """
        try:
            state = KeyState(key, await self.store.read(key))
        except SynodError as error:
            raise self._problem_of(error, is_applied=False) from None
        await self._call(scope, receive, _SavingResponse(app, state, send, None, None, None))

    async def share(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request with `busy="share"`. Another request may be writing to its key, so it cannot save."""
        run = current_run()
        run.blocks += 1
        await self.read(run.key, app, scope, receive, send)

    async def _call_pipelined(self, scope: Scope, receive: Receive, response: _SavingResponse) -> None:
        """Call the application for a write of a pipelined service. A write without contention has no stage."""
        run, stage = response.run, response.stage
        assert run is not None
        assert self._pipelines is not None
        write = response.pipelined = None if stage is None else PipelinedWrite(self._loop, stage, response.state)
        run.gate = write or self._gate
        try:
            await self._call(scope, receive, response)
        finally:
            if write is not None:
                write.close()
            elif isinstance(response.state.failure, QuotaExceeded):
                self._pipelines.note_full()

    async def _call(self, scope: Scope, receive: Receive, response: _SavingResponse) -> None:
        """Call the application, and turn a failed save into the service's own response, whatever the framework did."""
        state, run = response.state, response.run
        streams = None if run is None else run.streams
        try:
            with state:
                try:
                    await response.app(scope, receive, response.send)
                finally:
                    if streams:  # their `finally` blocks may still change and save the state
                        await close_streams(streams)
        except Exception:
            if response.pipelined is not None:
                await response.pipelined.finish()
            if state.failure is None or response.is_begun:
                raise
        else:
            if response.pipelined is not None:
                await response.pipelined.finish()
        if state.failure is not None and not response.is_begun:
            raise self._problem_of(state.failure, is_applied=response.has_applied) from None
        if response.is_aborted and state.failure is not None:
            raise state.failure  # the server then closes the connection, so the caller sees an incomplete response

    def _problem_of(self, error: SynodError, *, is_applied: bool) -> Problem:
        if isinstance(error, OutcomeUnknown):
            return Problem(502, str(error), applied=True)
        detail = str(error)
        if is_applied:
            cause = re.sub(r" (?:Nothing was (?:saved|changed)|Retry the request)\.", "", detail)
            detail = f"{cause} This change was not saved, but an earlier part of the request may have been applied."
        if isinstance(error, QuotaExceeded):
            return Problem(507, detail, applied=is_applied)
        if isinstance(error, UserError | NoAuth):
            _log.error("%s: %s", self._service, error)
            return Problem(500, detail, applied=is_applied)
        return Problem(503, detail, applied=is_applied, retry_after_s=1)


def _delivery_of(scope: Scope) -> Delivery | None:
    name, _, size = dict(scope["headers"]).get(CALL_HEADER, b"").decode("latin-1").partition(" ")
    return Delivery(name, int(size)) if StoredCall.is_name(name) and size.isdecimal() else None


async def _refuse_partial_save() -> None:
    raise UserError(
        "a stored call cannot use Run.save(), because it is applied as a whole. Nothing was saved. Return, and send "
        "another call for the next step."
    )


class _SavingResponse:
    """Wraps the server's `send`, and holds a response back until its state is saved.

    Args:
        app: produces the response.
        state: of the request.
        send: receives the response.
        run: the request's hold on its key; None for a read, for which saving only checks that nothing has changed.
        fingerprint: of a request with an `Idempotency-Key`.
        calls: of such a request.
        stage: of a write in a pipeline.
    """

    __slots__ = (
        "_calls",
        "_fingerprint",
        "_held",
        "_is_sized",
        "_send",
        "_status",
        "app",
        "is_aborted",
        "is_begun",
        "is_saved",
        "pipelined",
        "run",
        "stage",
        "state",
    )

    def __init__(
        self,
        app: App,
        state: KeyState,
        send: Send,
        run: Run | None,
        fingerprint: Fingerprint | None,
        calls: CallIds | None,
        stage: Stage | None = None,
    ) -> None:
        self.stage = stage
        self.pipelined: PipelinedWrite | None = None
        self.app = app
        self.state = state
        self.is_begun = False
        """Whether a part of the response has been passed on."""
        self.is_aborted = False
        """Whether the rest of the response is dropped, because a save has failed."""
        self.is_saved = False
        """Whether the save at the end of the response has succeeded."""
        self._send = send
        self.run = run
        self._fingerprint = fingerprint
        self._calls = calls
        self._held: list[Message] = []
        self._status = 0
        self._is_sized = False

    @property
    def has_applied(self) -> bool:
        """Whether the request has saved state, or may have written to a database or through a keyed function."""
        run = run_if_any()  # a request with `busy="share"` has one too
        return self.state.is_saved or (run is not None and run.has_effects)

    @property
    def reports_success(self) -> bool:
        """Whether the status is one with which changes are saved."""
        return self._status < 400

    async def save_now(self, loop: asyncio.AbstractEventLoop) -> None:
        """Save the state before the response is complete. A retry must not apply these changes again."""
        await on_loop(loop, self._save_part())

    async def send(self, message: Message) -> None:
        """Take a message from the application.

        Raises:
            SynodError: the state was not saved. That stops the application before its stream or its background tasks.
        """
        if self.is_aborted:
            return
        kind, held = message["type"], self._held
        is_last = kind == _BODY and not message.get("more_body")
        if is_last or kind == "http.response.pathsend" or (kind == _START and message["status"] >= 400):
            self.state.can_send = False
        try:
            if self.is_begun or (kind != _START and not held):
                if self.pipelined is not None and not self.is_begun:
                    await self.pipelined.confirm()
                await self._pass_on(message, is_last=is_last)
                return
            if kind == _START:  # ASGI allows an iterator, which can be read only once
                message = {**message, "headers": [*message.get("headers", ())]}
            held.append(message)
            # Middleware turns small responses into streams.
            if self._waits_for_body(message) if kind == _START else kind == _BODY and not is_last and self._is_sized:
                return
            self._held = []
            if self.pipelined is not None and is_last:
                self.pipelined.defer()
            if self._status == 500 and isinstance(unhandled := sys.exception(), StateMismatch):
                self.state.failure = (
                    self.state.failure or unhandled
                )  # the framework's response would not name the field
            if self._status < 400 and self._calls and not self._calls.may_succeed():
                self.state.failure = OutcomeUnknown(UNDONE)  # the save raises it
            if self._status < 400:
                await self.state.save(self._record_of(held if is_last else None))
                self.is_saved = is_last and self.run is not None
            elif self._status == 500 and self.state.failure is not None:  # the framework's response to `Run.save`
                self.is_aborted = True
                return
            elif self._fingerprint and self._is_final_error:
                await self._store_error(held if is_last else None)
            if self.pipelined is not None:
                await self.pipelined.respond(partial(self._begin, held))
                return
            self.is_begun = True
            for one in held:
                await self._send(one)
        except SynodError:
            self.state.can_send = False
            self.is_aborted = True
            # Django has no background tasks to stop, and an exception would keep it from releasing its connections.
            if not (is_last and layer_with(self.app, "get_response_async")):
                raise

    async def _begin(self, held: list[Message]) -> None:
        self.is_begun = True
        for message in held:
            await self._send(message)

    async def _pass_on(self, message: Message, *, is_last: bool) -> None:
        """Send a later part of a stream. The last part waits for another save."""
        if is_last and self._status < 400:
            if self.run is None or not self.run.loss:
                await self._save_end()
                self.is_saved = self.run is not None
            elif self.state.is_changed:  # canceled midway: a complete response would claim that this was saved
                return
        await self._send(message)

    def _waits_for_body(self, start: Message) -> bool:
        """Return whether the body may be small enough to be stored. Without a length, its first part decides."""
        self._status = start["status"]
        for name, value in start["headers"]:
            lower = name.lower()
            if lower == b"content-length":
                self._is_sized = value.isdigit() and int(value) <= BODY_BYTES_MAX
                return self._is_sized or self._fingerprint is not None  # a body in one part needs only one save
            if lower == b"content-type" and value.startswith(b"text/event-stream"):
                return False  # its first event may take long
        return self.run is not None

    async def _save_part(self) -> None:
        if self.pipelined is not None:
            await self.pipelined.confirm()
        await self.state.save(self._record_of(None))

    async def _save_end(self) -> None:
        """Save at the end of a stream, and record that the request is complete."""
        record = without_response(self._fingerprint, is_complete=True) if self._fingerprint else None
        try:
            await self.state.save(record)
        except SynodError:
            if record is None or self.state.is_changed:  # otherwise the response is true, and a retry gets "perhaps"
                raise

    @property
    def _is_final_error(self) -> bool:
        """Whether a retry must get this error too.

        A handler that rejects a request may have undone its calls, as with a refund. If it ran again, it would take the
        stored result of the debit for a payment. After a server error, the retry has to run to finish the request.
        """
        is_rejection = self._status < 500 and self._status not in _TRY_LATER
        return self.state.is_saved or (is_rejection and self._calls is not None and self._calls.has_changed)

    async def _store_error(self, whole: list[Message] | None) -> None:
        """Store an error response, so that a retry gets it too. Changes that are not saved yet are discarded."""
        try:
            await self.state.save(self._record_of(whole), with_changes=False)
        except SynodError as error:
            _log.info("a retry will not get this request's response: %s", error)

    def _record_of(self, whole: list[Message] | None) -> bytes | None:
        """Return what a save stores for a retry: the whole response, or at the first save that the request has begun."""
        if self._status in REPEAT_ELSEWHERE and not (self.state.is_saved or self.state.is_changed):
            self._fingerprint = None  # the caller sends the same Idempotency-Key to the new path
        if not self._fingerprint:
            return None
        if whole is None:
            return None if self.state.is_saved else without_response(self._fingerprint, is_complete=False)
        bytes_max = BODY_BYTES_MAX
        if self._calls and self.run and self.run.is_call:
            if not (self.state.is_saved or self.state.is_changed or self.run.has_written or self._calls.has_changed):
                return None  # such as a debit without funds, which may succeed in a retry
            whole[0]["headers"] += [CHANGED, self._calls.own_order.header()]
            bytes_max = RESULT_BYTES_MAX
        body = b"".join([part.get("body", b"") for part in whole[1:]])
        return record_of(self._fingerprint, whole[0], body, bytes_max)
