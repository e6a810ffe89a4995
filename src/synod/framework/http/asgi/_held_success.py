"""Keeps a response from reporting success for a write in `synod.fenced` that is not stored.

    the block                                      the response
    ---------------------------------------------  ----------------------------------------------------
    is still open, as in a dependency with yield   waits for the application to return, and then for:
      ... has committed                            is sent
      ... was rolled back                          is replaced with 500
    has discarded a retry's writes, unnoticed      is replaced with 409, unless it is a constant

A stream or a large body is passed on as it comes, and only its end is held. A failure then breaks the response off.
"""

from __future__ import annotations

import json
import logging
from typing import Final

from synod.base import OutcomeUnknown, UserError
from synod.framework.runs import UNSETTLED_BLOCKS, BlockStatus

from ._problems import Problem
from ._types import App, Message, Receive, Scope, Send

_log = logging.getLogger("synod.stores")

_HELD_BYTES_MAX: Final = 1 << 20

_HEADERS_WITHOUT_DATA: Final = (
    *(b"access-control-", b"allow", b"cache-control", b"content-language", b"content-length", b"content-type"),
    *(b"content-security-policy", b"cross-origin-", b"date", b"referrer-policy", b"server", b"vary"),
    *(b"strict-transport-security", b"synod-", b"x-content-type-options", b"x-frame-options"),
    b"call-",  # synod's own, in the response of a keyed function
)
"""The beginnings of names. Any other header, such as `Location`, may name a row that was not stored."""

_UNCOMMITTED: Final = (
    "the handler has reported success, but its synod.fenced block did not commit. Retry with the same Idempotency-Key."
)
_IGNORED: Final = (
    "an earlier attempt of this request was applied, and it was not applied again. Its response is not available, "
    "because the handler does not return write.answer. Read the data to see the result."
)


class HeldSuccess:
    """The messages of one response whose request has unsettled blocks.

    Args:
        scope: of the request.
        unsettled: the request's list of the blocks that are open or have discarded writes.
        is_begun: whether the start of the response has been sent already.

    Attributes:
        failure: what must replace the response, or break it off.
    """

    def __init__(self, scope: Scope, unsettled: list[BlockStatus], *, is_begun: bool) -> None:
        self.failure: Problem | None = None
        self.is_begun = is_begun
        self._scope = scope
        self._unsettled = unsettled
        self._awaited: set[BlockStatus] = set()
        self._held: list[Message] = []
        self._held_bytes = 0
        self._is_sized = False
        self._is_complete = False

    def take(self, message: Message) -> list[Message]:
        """Take the application's next message, and return those that may be sent now.

        Raises:
            Problem: `failure`. That stops the application before its background tasks.
        """
        return [] if self.failure is not None else self._take(message)

    def _take(self, message: Message) -> list[Message]:
        kind, body = message["type"], message.get("body", b"")
        is_part = kind != "http.response.pathsend" and (kind != "http.response.body" or message.get("more_body"))
        if kind == "http.response.start" or not is_part:
            self._awaited.update(block for block in tuple(self._unsettled) if block.is_open)
        if kind == "http.response.start":
            message = {**message, "headers": [*message.get("headers", ())]}  # ASGI allows an iterator
        self._held.append(message)
        self._held_bytes += len(body)
        if kind == "http.response.start":
            headers = {name.lower(): value for name, value in message["headers"]}
            self._is_sized = b"content-length" in headers or message["status"] in (204, 304)
            is_slow = headers.get(b"content-type", b"").startswith(b"text/event-stream")
            return self._release() if is_slow and not self._is_sized else []
        if self._is_complete or not is_part:
            self._is_complete = True
            if any(block.is_open for block in self._awaited):
                return []
            messages = self.finish()
            # Only Starlette and Litestar set "app". Django has no such tasks, and would not release its connections.
            if self.failure is not None and "app" in self._scope:
                raise self.failure
            return messages
        if not self._is_sized:
            return self._release()
        if body and self._held_bytes > _HELD_BYTES_MAX and len(self._held) > 1:  # the last byte completes the body
            *earlier, latest = self._release()
            self._held, self._held_bytes = [latest], len(body)
            return earlier
        return []

    def finish(self) -> list[Message]:
        """Return the rest of the response, because the application has returned. Or return nothing, and set `failure`."""
        if self._held and self.failure is None:
            self.failure = self._uncommitted() or self._ignored()
        return self._release() if self.failure is None else []

    def error_after(self, error: Exception | None) -> Exception | None:
        """Return what the request ends with after `finish`, given what the application has raised."""
        if self.failure is None:
            return error
        if error is not None and error is not self.failure:
            if self.is_begun:
                return error
            _log.error(
                "%s %s has failed after its handler returned",
                self._scope["method"],
                self._scope["path"],
                exc_info=error,
            )
            return self.failure.caused_by(error)
        return OutcomeUnknown(f"the response was broken off: {self.failure}") if self.is_begun else self.failure

    def _release(self) -> list[Message]:
        held, self._held, self._held_bytes = self._held, [], 0
        self.is_begun |= bool(held)
        return held

    def _uncommitted(self) -> Problem | None:
        for block in self._awaited:
            if not block.is_committed and (block.ends_with_request or not block.is_open):
                _log.error("%s: this synod.fenced block did not commit, so its request has failed", block.site)
                return Problem(500, _UNCOMMITTED, applied=True)
        return None

    def _ignored(self) -> Problem | None:
        if (error := ignored_retry(None if self.is_begun else self._held, self._unsettled)) is None:
            return None
        _log.error("%s", error)
        return Problem(409, _IGNORED, applied=True)


def ignored_retry(whole: list[Message] | None, unsettled: list[BlockStatus]) -> UserError | None:
    """Return why a retry must not succeed, if its response may stem from discarded writes. `whole` is None for a stream."""
    for block in tuple(unsettled):
        if block.is_ignored and (whole is None or not _is_constant(whole, block.constants)):
            return UserError(
                "A retry has failed, because its response could contain data that was not stored. Its writes in the "
                f"synod.fenced block at {block.site} were rolled back, and the handler did not read write.answer. Set "
                "write.answer in the block and return it after the block, or skip the work if write.is_repeat."
            )
    return None


async def run_holding_success(app: App, scope: Scope, receive: Receive, send: Send) -> None:
    """Call an application whose request has no `Run`, and hold its success as a service does.

    Raises:
        Problem: the caller must get this response instead of the application's.
    """
    unsettled: list[BlockStatus] = []
    success: HeldSuccess | None = None
    is_success = False

    async def send_when_true(message: Message) -> None:
        nonlocal success, is_success
        is_start = message["type"] == "http.response.start"
        is_success = message["status"] < 400 if is_start else is_success
        if success is None and unsettled and is_success:
            success = HeldSuccess(scope, unsettled, is_begun=not is_start)
        for released in [message] if success is None else success.take(message):
            await send(released)

    before = UNSETTLED_BLOCKS.set(unsettled)
    error: Exception | None = None
    try:
        await app(scope, receive, send_when_true)
    except Exception as raised:  # noqa: BLE001 -- it is raised again below
        error = raised
    finally:
        UNSETTLED_BLOCKS.reset(before)
    if success is not None:
        for released in success.finish():
            await send(released)
        error = success.error_after(error)
    if error is not None:
        raise error


def _is_constant(response: list[Message], constants: tuple[object, ...]) -> bool:
    """Return whether a whole response is empty or one of these literals, so that no attempt could have sent another."""
    start, *parts = response
    if not all(name.lower().startswith(_HEADERS_WITHOUT_DATA) for name, _ in start["headers"]):
        return False
    if any(part["type"] != "http.response.body" for part in parts):
        return False
    text = b"".join(part.get("body", b"") for part in parts).decode(errors="replace")
    try:
        value = json.loads(text)
    except ValueError:
        value = text
    return any(value in (one, {"result": one}) for one in ("", None, {}, *constants))  # a function's result is wrapped
