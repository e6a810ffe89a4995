"""Adds the fencing token to a write's response, and keeps the response from misleading the caller about the write's outcome.

`Transport` retries on the header `synod-applied`, which is stripped from all that the application sends. So an error
response that a framework sends for synod has only the field `applied`.

Start with `ResponseGuard.send`, then `ResponseGuard.conclude`.
"""

import logging
import sys
from types import CoroutineType
from typing import Any, Final

from synod.base import LockLost
from synod.client.recipes import StaleToken
from synod.framework._errors import IdempotencyKeyReused
from synod.framework.http.asgi import (
    APPLIED_HEADER,
    DONE,
    PAUSE_S,
    TOKEN_HEADER,
    HeldSuccess,
    Message,
    Problem,
    Scope,
    Send,
    awaited,
    finish_within,
    lazy_timeout,
    note_cause,
)
from synod.framework.http.serving import ResponseFinalizer
from synod.framework.runs import Run
from synod.framework.service.hosting import expected
from synod.framework.shards import Execution, RunCancelled

_log = logging.getLogger("synod.service.requests")

_TOKEN_NAME: Final = TOKEN_HEADER.encode()


class ResponseGuard:
    """Puts the fencing token into a write's scope, wraps the server's `send`, and holds back three kinds of messages.

    A response with status 500 is held, because the exception behind it may call for a different response. Starlette
    sends the 500 first, and raises the application's exception afterwards.

    A success is held until the request's blocks of `synod.fenced` have committed: see `HeldSuccess`.

    The last message of a stream is dropped if its run was cancelled, because the caller would take a partial body for a
    complete one. Some middleware and libraries end a stream cleanly even though the application stopped midway. Without
    the last message, the server aborts the connection.

    Some servers share one `scope["state"]` between all requests of a connection [hypercorn 0.17]. So the application gets a
    copy, `state`, and what it sets there is copied back to `outer_state` for outer middleware.
    """

    __slots__ = (
        "_execution",
        "_held",
        "_is_begun",
        "_is_stream",
        "_run",
        "_scope",
        "_send",
        "_success",
        "is_over",
        "outer_state",
        "state",
        "status",
    )

    def __init__(self, scope: Scope, send: Send, execution: Execution, run: Run) -> None:
        # The scope object stays the same: outer middleware reads the matched route from it.
        scope["synod"] = {"key": run.key, "fencing_token": run.token}
        self.outer_state: dict[str, Any] = scope.setdefault("state", {})
        self.outer_state["fencing_token"] = run.token
        self.state = scope["state"] = dict(self.outer_state)
        self.status = 0
        self.is_over = False
        self._scope = scope
        self._send = send
        self._execution = execution
        self._run = run
        self._is_begun = False
        self._is_stream = False
        self._held: list[Message] | None = None
        self._success: HeldSuccess | None = None

    async def send(self, message: Message, *, is_settled: bool = False) -> None:
        """The application's `send`. It strips `synod-applied` (see `without_applied_header`).

        Only this class passes `is_settled`, for a message that `HeldSuccess` has released.

        Raises:
            ConnectionError: the client has stopped reading, and must not hold the key any longer.
            Problem: the response would report success for a write that is not stored.
        """
        if (self._success or self._run.unsettled_blocks) and not is_settled:
            await self._send_when_true(message)
            return
        kind = message["type"]
        if kind == "http.response.start":
            self.outer_state.update(self.state)
            status = self.status = message.get("status", 0)
            headers, has_length = [], False
            for pair in message.get("headers", ()):
                if (name := pair[0].lower()) != APPLIED_HEADER:
                    has_length |= name == b"content-length"
                    headers.append(pair)
            if self._run.token:
                headers.append((_TOKEN_NAME, b"%d" % self._run.token))
            message = {**message, "headers": headers}
            self._is_stream = not has_length and status != 500 and not self._execution.why
            if has_length or status in (204, 304):  # the caller does not wait for the last message
                self._execution.is_answered = True
            if status == 500 and not self._is_begun:
                note_cause(self._scope, sys.exception())  # an error handler may be sending this response
                self._held = self._held or []
        if self._held is not None:
            self._held.append(message)
            if message.get("more_body"):
                await self._release()
            return
        if kind == "http.response.body" and not message.get("more_body"):
            if self._is_stream and self._execution.why:
                return
            self.is_over = self._execution.is_answered = True
        self._is_begun = True
        work = self._send(message)
        steps = (work if type(work) is CoroutineType else awaited(work)).__await__()
        if (waits_for := next(steps, DONE)) is not DONE:
            try:
                await finish_within(PAUSE_S, steps, waits_for)
            except TimeoutError:
                raise ConnectionError(f"the client read nothing of its response for {PAUSE_S:g} s") from None

    async def _send_when_true(self, message: Message) -> None:
        if self._success is None and not self.is_over and message.get("status", self.status or 400) < 400:
            self._success = HeldSuccess(self._scope, self._run.unsettled_blocks, is_begun=self._is_begun)
        for released in [message] if self._success is None else self._success.take(message):
            await self.send(released, is_settled=True)

    @property
    def is_unchecked(self) -> bool:
        """Whether the run has ended by itself, and nothing that it did has checked its fencing token."""
        run = self._run
        return not (run.has_used_state or run.blocks or run.calls or self._execution.why)

    async def _release(self) -> None:
        """Send what was held back."""
        held, self._held = self._held, None
        for message in held or ():
            self._is_begun = True
            await lazy_timeout(PAUSE_S, self._send(message))

    async def conclude(self, error: BaseException | None, service: str, *, is_fenced: bool) -> None:
        """Deal with a run that has ended with an error, or without completing its response.

        Raises:
            Problem: the caller must get this response instead of the application's.
            BaseException: the error, unless it was dealt with.
        """
        if error is not None and not isinstance(error, Exception):
            raise error
        if (success := self._success) is not None:
            for released in success.finish():
                await self.send(released, is_settled=True)
            if success.failure is not None and self._execution.cancelled is not None:
                error = self._execution.cancelled
            else:
                error = success.error_after(error)
        is_begun = self._is_begun
        if not is_begun:  # some frameworks turn an exception into a 500 and swallow it
            cause = error or self._execution.cancelled or (self._run.refusal if self._held else None)
            if cause is not None and (problem := _problem_of(cause, self._execution, self._run, is_fenced=is_fenced)):
                raise problem.caused_by(cause) from None
            await self._release()
        elif isinstance(cancelled := error or self._execution.cancelled, RunCancelled):
            part = "background task" if self.is_over else "streamed response"  # no status can tell the caller why
            level = logging.INFO if self._execution.is_replaced else logging.WARNING
            _log.log(level, "%s: the %s of %s was stopped: %s", service, part, self._execution.what, cancelled)
            error = None if self.is_over else expected(cancelled)
        if error is not None:
            if is_begun and not self.is_over:
                ResponseFinalizer.of(self._scope).is_broken_off = True
            raise error


def with_connection_close(send: Send) -> Send:
    """Make the server close the connection after the response."""

    async def send_last(message: Message) -> None:
        if message["type"] == "http.response.start":
            message["headers"] = [*message.get("headers", ()), (b"connection", b"close")]
        await send(message)

    return send_last


def _problem_of(error: Exception, execution: Execution, run: Run, *, is_fenced: bool) -> Problem | None:
    """Return the response for a request whose run was stopped, or None if the error is the application's own.

    Callers retry a write that was not applied. An error of `synod.fenced` proves that only for its own block. It proves
    it for the whole request only if the run was rejected before any other block was committed, and if the service
    guarantees that all its writes are checked (`is_fenced`).
    """
    has_written = run.has_effects or error is not run.refusal
    if isinstance(error, IdempotencyKeyReused):
        return Problem(422, str(error), applied=has_written or not is_fenced)
    if isinstance(error, StaleToken):
        return Problem(503, str(error), applied=has_written or not is_fenced, retry_after_s=1)
    if isinstance(error, RunCancelled) or (isinstance(error, LockLost) and run.lost):
        return Problem(504 if execution.is_late else 503, str(error), applied=True)
    return None
