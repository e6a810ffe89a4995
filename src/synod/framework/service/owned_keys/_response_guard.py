"""Keeps an application's response to a write from misleading the caller about whether the write was applied.

Start with `ResponseGuard.send`, then `problem_of`.
"""

from __future__ import annotations

from collections.abc import Awaitable

from synod.base import LockLost
from synod.client.recipes import StaleToken
from synod.framework.service.asgi import APPLIED_HEADER, Message, Problem, Send
from synod.framework.shards import KeyTurn, Run, RunCancelled, run_if_any
from synod.framework.stores import IdempotencyKeyReused


class ResponseGuard:
    """Wraps the server's `send`, and holds back two kinds of messages.

    A response with status 500 is held, because the exception behind it may call for a different response. Starlette
    sends the 500 first, and raises the application's exception afterwards.

    The last message of a stream is dropped if its run was cancelled, because the caller would take a partial body for a
    complete one. Some middleware and libraries end a stream cleanly even though the application stopped midway. Without
    the last message, the server aborts the connection.

    Args:
        send: the server's `send` function.
        hold: the request's turn at its key.
    """

    __slots__ = ("_held", "_hold", "_is_stream", "_send", "is_begun", "is_over", "status")

    def __init__(self, send: Send, hold: KeyTurn) -> None:
        self._send = send
        self._hold = hold
        self._is_stream = False
        self._held: list[Message] = []
        self.is_begun = False
        self.is_over = False
        self.status = 0

    @property
    def is_held(self) -> bool:
        """Whether a response with status 500 is waiting for `finish`."""
        return bool(self._held)

    def send(self, message: Message) -> Awaitable[None]:
        """The application's `send`. It is not a coroutine function, since each of those costs a small write 1% of its time."""
        kind = message["type"]
        if kind == "http.response.start":
            self._read_headers(message)
        if not self.is_begun and (self._held or message.get("status") == 500):
            self._held.append(message)
            return self.finish() if message.get("more_body") else _nothing()
        if kind == "http.response.body" and not message.get("more_body"):
            if self._is_stream and self._hold.cancelled is not None:
                return _nothing()
            self.is_over = self._hold.turn.is_answered = True
        self.is_begun = True
        return self._send(message)

    def _read_headers(self, start: Message) -> None:
        """Record whether the response is a stream or a success, and strip `synod-applied` (see `without_applied_header`)."""
        self.status = start.get("status", 0)
        has_length = False
        for name, _ in start.get("headers", ()):
            lower = name.lower()
            if lower == b"content-length":
                has_length = True
            elif lower == APPLIED_HEADER:
                start["headers"] = [pair for pair in start["headers"] if pair[0] != name]
        self._is_stream = not has_length and start.get("status") != 500 and self._hold.cancelled is None
        if has_length or self.status in (204, 304):  # the caller does not wait for the last message
            self._hold.turn.is_answered = True
        if self.status < 400 and (has_length or self.status == 204) and (run := run_if_any()) is not None:
            run.has_responded = True

    async def finish(self) -> None:
        """Send what was held back."""
        held, self._held = self._held, []
        for message in held:
            self.is_begun = True
            await self._send(message)


async def _nothing() -> None:
    """Stand in for sending a message that is held or dropped."""


def with_connection_close(send: Send) -> Send:
    """Make the server close the connection after the response."""

    async def send_last(message: Message) -> None:
        if message["type"] == "http.response.start":
            message["headers"] = [*message.get("headers", ()), (b"connection", b"close")]
        await send(message)

    return send_last


def problem_of(error: Exception, hold: KeyTurn, run: Run | None, *, is_fenced: bool) -> Problem | None:
    """Return the response for a request whose run was stopped, or None if the error is the application's own.

    Callers retry a write that was not applied. An error of `synod.fenced` proves that only for its own block. It proves
    it for the whole request only if the run was rejected before any other block was committed, and if the service
    guarantees that all its writes are checked (`is_fenced`).
    """
    has_written = run is None or run.has_effects or error is not run.refusal
    if isinstance(error, IdempotencyKeyReused):
        return Problem(422, str(error), applied=has_written or not is_fenced)
    if isinstance(error, StaleToken):
        return Problem(503, str(error), applied=has_written or not is_fenced, retry_after_s=1)
    if isinstance(error, RunCancelled) or (isinstance(error, LockLost) and run is not None and run.lost):
        return Problem(504 if hold.is_late else 503, str(error), applied=True)
    return None
