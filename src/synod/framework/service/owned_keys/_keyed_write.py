"""Takes one write to the instance that owns its key, and runs it there when it is the write's turn.

    1. The body is buffered, before any key is held.
    2. `Ownership.hold` is asked for a turn at the key. If this instance owns the key, the write waits in memory until the
       key is free, and then the application runs.
    3. Otherwise entering the turn raises `Elsewhere`, which names the owner, and the write is forwarded to that instance.

Ownership can change at any moment, so steps 2 and 3 are retried as long as it is certain that nothing was applied. A
write that may have been applied is retried only if the database deduplicates it: with `fenced=True` and an
`Idempotency-Key`.

Every write runs through this module, so its local path avoids unnecessary calls. Start with `KeyedWrite.run`.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from synod.framework.service.asgi import (
    LEFT,
    UNAPPLIED,
    App,
    BodyRejected,
    Message,
    Problem,
    Receive,
    Scope,
    Send,
    Upload,
    run_with_token,
    writes_by_method,
)
from synod.framework.service.peers import (
    FORWARD_HEADER,
    GONE_S,
    Broken,
    InstanceMonitor,
    Misdirected,
    NotSent,
    chain_header,
    chain_of,
    forward,
    peer_of,
)
from synod.framework.service.routes import Keyed
from synod.framework.service.transport import ATTEMPTS_MAX
from synod.framework.shards import (
    KEY_BYTES_MAX,
    CallerLeft,
    Elsewhere,
    Instance,
    KeyBusy,
    KeyTurn,
    Run,
    RunCancelled,
    RunElsewhere,
    RunIds,
)

from ._expected_errors import expected
from ._finalizer import ResponseFinalizer
from ._functions import FUNCTIONS_PREFIX
from ._generator_hook import close_streams, install_generator_hook
from ._idempotency import ids_of
from ._instance import LocalInstance
from ._probe import unreachable
from ._response_guard import ResponseGuard, problem_of
from ._stateful import REPEAT_ELSEWHERE
from ._unfenced import warn_unfenced

_log = logging.getLogger("synod.service._write")

UPLOAD_S: Final = 10.0
"""Maximum time without a byte of a request's body. Nothing is held while it is read."""

_RETRY_S: Final = 0.05
"""Pause between two attempts to reach a key's owner, unless ownership changes sooner."""


class KeyedWrite:
    """One request that writes to a key.

    Args:
        instance: the local instance.
        app: handles the request if this instance owns the key.
        scope: the request's ASGI scope.
        receive: yields the request's body.
        send: receives the response.
        key: the key that the request writes to.
        keyed: the route's options, such as how long to wait for the key.
        is_internal: whether the request came through the internal port, from another instance or from a `Transport`.
        max_body_bytes: the service's limit for the body.
    """

    __slots__ = (
        "_app",
        "_chain",
        "_follows_run",
        "_instance",
        "_key",
        "_keyed",
        "_max_body_bytes",
        "_may_forward",
        "_maybe_applied",
        "_scope",
        "_send",
        "_upload",
    )

    def __init__(
        self,
        instance: LocalInstance,
        app: App,
        scope: Scope,
        receive: Receive,
        send: Send,
        key: str,
        keyed: Keyed,
        *,
        is_internal: bool,
        max_body_bytes: int | None = None,
    ) -> None:
        self._max_body_bytes = max_body_bytes
        self._instance = instance
        self._app = app
        self._scope = scope
        self._send = send
        self._key = key
        self._keyed = keyed
        self._chain = chain_of(scope) if is_internal or "synod.chain" in scope else ()  # internal requests only
        self._may_forward = not is_internal or any(name == FORWARD_HEADER for name, _ in scope["headers"])
        self._follows_run = True
        """Whether the write may go to a former owner that still runs a request for the key. This is tried once."""
        self._upload = Upload(receive)
        self._maybe_applied = ""
        """The error of an earlier attempt that may have been applied; empty if there was none."""

    async def run(self) -> None:
        """Run the write when its key is free, locally or at the owner of the key.

        Raises:
            Problem: the write did not run, or its outcome is unknown.
        """
        instance, key = self._instance, self._key
        if instance.service + key in self._chain and self._keyed.busy != "share":
            raise Problem(
                409,
                f"this request needs the key {key}, but it was sent by the request that holds that key, so it "
                "would wait for itself. Do the work directly in the calling request.",
            )
        try:
            await self._read_body()
            loop = asyncio.get_running_loop()
            wait_s = self._keyed.wait_s
            until = loop.time() + wait_s
            ids = ids_of(self._scope, self._upload, self._chain)
            if ids.idempotency_key is not None and len(ids.idempotency_key.encode()) > KEY_BYTES_MAX:
                raise Problem(
                    400, f"the Idempotency-Key is longer than {KEY_BYTES_MAX:,} bytes. The request was not applied."
                )
            losses = 0
            while True:
                try:
                    return await self._run_locally(ids, wait_s)
                except Elsewhere as elsewhere:
                    if isinstance(elsewhere, RunElsewhere):  # only the owner knows of that run, so it always forwards
                        self._follows_run = False
                    elif not self._may_forward:  # the sender retries, so requests cannot circle between instances
                        raise Problem(421, str(elsewhere)) from None
                    owner = elsewhere.instance
                    broken = await self._forward(owner)
                    if broken is None:
                        return None
                    if isinstance(broken, Broken):
                        self._maybe_applied = str(broken)
                        losses += 1
                        is_repeatable = instance.ownership.settings.fenced and ids.idempotency_key is not None
                        if not is_repeatable or losses >= ATTEMPTS_MAX:
                            raise Problem(502, f"the owner of the key was lost: {broken}", applied=True) from None
                        until = loop.time() + self._keyed.wait_s  # the lost attempt may have exhausted the wait
                if loop.time() > until:
                    why = unreachable(owner, broken)
                    what = f"the owner of {key} could not be reached in time: {why}. The request was not applied."
                    raise Problem(503, what, retry_after_s=1)
                self._upload.rewind()
                await self._wait_for_owner_change()
                wait_s = max(until - loop.time(), 0.0)
        except Problem as problem:
            if self._maybe_applied and not problem.applied:  # never report "not applied" after an uncertain attempt
                raise Problem(
                    502, f"{self._maybe_applied}. The retry failed too: {problem.detail}", applied=True
                ) from None
            raise
        finally:
            self._upload.close()

    async def _read_body(self) -> None:
        """Buffer the request's body.

        Raises:
            Problem: the body is too large, or did not arrive.
        """
        try:
            await self._upload.read(UPLOAD_S, self._app, self._scope, self._max_body_bytes)
        except BodyRejected as refused:
            raise Problem(refused.status, f"{refused}. The request was not applied.") from refused.__cause__

    async def _wait_for_owner_change(self) -> None:
        """Wait until the instances or their shards change, for at most `_RETRY_S`."""
        try:
            async with asyncio.timeout(_RETRY_S):
                await self._instance.ownership.directory.changed()
        except TimeoutError:
            pass

    async def _run_locally(self, ids: RunIds, wait_s: float) -> None:
        """Wait for the key, call the application, and translate a failure into the right response.

        Raises:
            Elsewhere: another instance owns the key.
            Problem: the key did not become free, or was lost.
        """
        scope, keyed, upload = self._scope, self._keyed, self._upload
        attempts, attempt = self._instance.attempts, (self._key, ids.idempotency_key)
        hold = self._instance.ownership.hold(
            self._key,
            busy=keyed.busy,
            what=f"{scope['method']} {scope['path']}",
            wait_s=wait_s,
            run_s=keyed.run_s,
            ids=ids,
            follows_run=self._follows_run,
            when_abandoned=upload.when_abandoned,
            ask_to_end=upload.ask_to_end,
        )
        response = ResponseGuard(self._send, hold)
        run: Run | None = None
        if ids.idempotency_key is not None:
            attempts[attempt] += 1
        try:
            async with hold as run:  # waits for the key, or raises `Elsewhere` or `KeyBusy`
                with run.as_current():
                    install_generator_hook()
                    try:
                        await run_with_token(self._app, run.token, self._key, scope, upload.receive, response.send)
                    finally:
                        streams, run.streams = run.streams, None
                        if streams:
                            await close_streams(streams)
        except CallerLeft:
            raise Problem(LEFT, "the client disconnected") from None
        except KeyBusy as busy:
            more = {} if busy.holder is None else {"since": busy.holder.since, "request": busy.holder.what}
            is_repeat = False
            status = 409 if busy.refused else 423 if busy.holder else 503
            if ids.idempotency_key is not None:  # the other attempt may be here, or at the key's former owner
                is_kept = busy.holder is not None and busy.holder.idempotency_key == ids.idempotency_key
                is_repeat = is_kept or attempts[attempt] > 1
            why = (
                (
                    "another attempt with the same Idempotency-Key is in progress, and may be applied. This attempt "
                    "failed: "
                )
                if is_repeat
                else ""
            )
            raise Problem(status, f"{why}{busy}", applied=is_repeat, retry_after_s=1, more=more) from None
        except Elsewhere:
            raise
        except Exception as error:
            if not response.is_begun:
                if (problem := self._problem_of(error, hold, run)) is not None:
                    raise problem from None
                await response.finish()
            elif isinstance(error, RunCancelled):
                self._end_cancelled(error, hold, response)
                return
            elif not response.is_over:
                ResponseFinalizer.of(scope).is_broken_off = True
            raise
        finally:
            if ids.idempotency_key is not None:
                attempts[attempt] -= 1
                if not attempts[attempt]:
                    del attempts[attempt]
        if not response.is_begun:  # some frameworks turn an exception into a 500 and swallow it
            cause = hold.cancelled or (run.refusal if response.is_held else None)
            if cause is not None and (problem := self._problem_of(cause, hold, run)) is not None:
                raise problem
            await response.finish()
        elif not response.is_over and (cancelled := hold.cancelled) is not None:
            self._end_cancelled(cancelled, hold, response)
        elif not run.blocks and self._instance.ownership.settings.fenced and self._has_written(response, hold):
            warn_unfenced(self._instance, scope, self._key)

    def _has_written(self, response: ResponseGuard, hold: KeyTurn) -> bool:
        """Whether this request, which has ended, must be assumed to have written to the database."""
        is_success = response.is_over and response.status < 400 and response.status not in REPEAT_ELSEWHERE
        is_exempt = self._keyed.read_only or not writes_by_method(self._scope)
        return is_success and not is_exempt and hold.cancelled is None

    def _end_cancelled(self, cancelled: RunCancelled, hold: KeyTurn, response: ResponseGuard) -> None:
        """End a run that was cancelled after its response had begun. The caller gets no status, so the log tells why.

        Raises:
            RunCancelled: the response is incomplete. The server then closes the connection.
        """
        part = "background task" if response.is_over else "streamed response"
        level = logging.INFO if hold.is_replaced else logging.WARNING
        _log.log(level, "%s: the %s of %s was stopped: %s", self._instance.service, part, hold.turn.what, cancelled)
        if not response.is_over:
            ResponseFinalizer.of(self._scope).is_broken_off = True
            raise expected(cancelled)

    def _problem_of(self, error: Exception, hold: KeyTurn, run: Run | None) -> Problem | None:
        return problem_of(error, hold, run, is_fenced=self._instance.ownership.settings.fenced)

    async def _forward(self, owner: Instance) -> Exception | None:
        """Forward the write to the owner of its key.

        Returns:
            None if the caller has received a response; `Broken` if the owner may have processed the write; any other
            exception if it has not.

        Raises:
            Broken: the response was cut short.
            Problem: the owner rejected this attempt, but an earlier attempt may have been applied.
        """
        if not owner.address:
            return NotSent(f"{owner.name} does not accept requests")
        instance, keyed = self._instance, self._keyed
        headers = [chain_header(self._chain)] if self._chain else []
        is_begun = False
        refusal: list[Message] = []

        async def send_noted(message: Message) -> None:
            nonlocal is_begun
            if refusal or (self._maybe_applied and UNAPPLIED in message.get("headers", ())):
                refusal.append(message)
                return
            is_begun = True
            if message["type"] == "http.response.start":
                ResponseFinalizer.of(self._scope).headers = list(message["headers"])
            await self._send(message)

        monitor = InstanceMonitor(instance.ownership.directory, owner.name, lambda: timeout.reschedule(0.0))
        try:
            async with asyncio.timeout(keyed.wait_s + keyed.run_s + GONE_S) as timeout:
                await forward(
                    instance.peer_client,
                    peer_of(owner),
                    self._scope,
                    self._upload.receive,
                    send_noted,
                    more_headers=headers,
                    size=self._upload.left,
                    watch_from_start=self._scope["path"].startswith(
                        FUNCTIONS_PREFIX
                    ),  # a call is often cancelled early
                )
        except (Misdirected, NotSent) as unseen:
            return unseen
        except (Broken, TimeoutError) as error:
            broken = (
                error if isinstance(error, Broken) else Broken(f"{owner.name} stopped responding", is_begun=is_begun)
            )
            if broken.is_begun:
                ResponseFinalizer.of(self._scope).is_broken_off = True
                _log.info("%s: the response to a write to %s was cut short: %s", instance.service, self._key, broken)
                raise expected(broken) from None  # the owner logs the cause
            return broken
        finally:
            monitor.stop()
        if refusal:
            raise Problem.of(refusal)
        return None
