"""Keeps a response from reporting success for a write in `synod.fenced` that is not stored.

A *block* is one `with synod.fenced(...)`, which is a transaction in the application's database. Its `BlockStatus` tells how far it is.
A block is *unsettled* in two cases, and in both a handler can report success by mistake:

1. The block is still open when the response is sent, as in a FastAPI dependency with `yield`. Its commit may yet fail. So the response
   is *held*, which means that its ASGI messages are kept back until the application has returned. It is sent if the block has
   committed by then, and is otherwise replaced with status 500.
2. The request is a retry of one that was applied, so the block has discarded its writes. If the handler has not noticed that, the retry
   is *ignored*, and the response may contain the ID of a row that does not exist. It is replaced with status 409. The exception is a
   *constant* response, such as `{"ok": true}`, which cannot depend on the discarded writes.

A stream or a large body cannot be held as a whole. It is passed on as it comes, and only its end is held. It is then too late to change
the status, so a failure breaks the response off, and the client sees that it is incomplete.

`HeldSuccess` decides about each message. A service uses it in `service.steps`, and `KeyedRequests` calls `run_holding_success`.
"""

import json
import logging
from typing import Final

from synod.base import OutcomeUnknown, UserError
from synod.framework.runs import UNSETTLED_BLOCKS, BlockStatus

from ._problems import Problem
from ._types import App, Message, Receive, Scope, Send

_log = logging.getLogger("synod.stores")

_HELD_BYTES_MAX: Final = 1 << 20
"""A body that is larger than this is passed on as it comes."""

_HEADERS_WITHOUT_DATA: Final = (
    *(b"access-control-", b"allow", b"cache-control", b"content-language", b"content-length", b"content-type"),
    *(b"content-security-policy", b"cross-origin-", b"date", b"referrer-policy", b"server", b"vary"),
    *(b"strict-transport-security", b"synod-", b"x-content-type-options", b"x-frame-options"),
    b"call-",  # synod's own, in the response of a keyed function
)
"""Prefixes of the headers that a constant response may have. Another header, such as `Location`, may name a row that was not stored."""

_UNCOMMITTED: Final = (
    "the handler has reported success, but its synod.fenced block did not commit. Retry with the same Idempotency-Key."
)
_IGNORED: Final = (
    "an earlier attempt of this request was applied, and it was not applied again. Its response is not available, "
    "because the handler does not return write.answer. Read the data to see the result."
)


class HeldSuccess:
    """Holds the messages of one successful response whose request has unsettled blocks.

    Pass each message of the application to `take`, and send what it returns. When the application has returned, send what `finish`
    returns, and raise what `error_after` returns.

    Args:
        scope: the request's ASGI scope.
        unsettled: the request's list of the blocks that are open or have discarded writes.
        is_begun: whether the start of the response has been sent already.

    Attributes:
        failure: the error that must replace the response, or break it off; None while the success may be true.
    """

    def __init__(self, scope: Scope, unsettled: list[BlockStatus], *, is_begun: bool) -> None:
        self.failure: Problem | None = None
        self.is_begun = is_begun
        self._scope = scope
        self._unsettled = unsettled
        self._must_commit: set[BlockStatus] = set()  # the blocks that were open at the response's start or end
        self._held: list[Message] = []
        self._held_bytes = 0
        self._has_known_length = False
        self._has_whole_body = False

    def take(self, message: Message) -> list[Message]:
        """Take the application's next message, and return those that may be sent now.

        Raises:
            Problem: `failure`. That stops the application before its background tasks.
        """
        if self.failure is not None:
            return []
        kind = message["type"]
        is_start = kind == "http.response.start"
        is_last_part = kind == "http.response.body" and not message.get("more_body")
        ends_body = is_last_part or kind == "http.response.pathsend"  # which sends a whole file
        if is_start or ends_body:
            blocks = tuple(self._unsettled)  # a copy, because another thread may change the list
            self._must_commit.update(block for block in blocks if block.is_open)
        if is_start:
            return self._take_start(message)
        if ends_body or self._has_whole_body:  # trailers may follow the body
            return self._take_end(message)
        return self._take_part(message)

    def _take_start(self, message: Message) -> list[Message]:
        """Hold the status and the headers, except those of server-sent events, whose first event may take long."""
        header_list = list(message.get("headers", ()))  # ASGI allows an iterator, which can be read only once
        self._held.append({**message, "headers": header_list})
        headers = {name.lower(): value for name, value in header_list}
        self._has_known_length = b"content-length" in headers or message["status"] in (204, 304)
        is_event_stream = headers.get(b"content-type", b"").startswith(b"text/event-stream")
        if is_event_stream and not self._has_known_length:
            return self._release()
        return []

    def _take_part(self, message: Message) -> list[Message]:
        """Hold a part of the body that is not the last, unless the body is a stream or too large."""
        size = len(message.get("body", b""))
        self._held.append(message)
        self._held_bytes += size
        if not self._has_known_length:  # the client cannot take a stream for complete before its last message
            return self._release()
        if size == 0 or self._held_bytes <= _HELD_BYTES_MAX or len(self._held) == 1:
            return []
        # A client that knows the length has its success with the last byte. That may be in this part, so keep holding it.
        *earlier, latest = self._release()
        self._held = [latest]
        self._held_bytes = size
        return earlier

    def _take_end(self, message: Message) -> list[Message]:
        """Hold the end of the response while a block is open. Otherwise decide now whether the response is sent."""
        self._held.append(message)
        self._has_whole_body = True
        if any(block.is_open for block in self._must_commit):
            return []
        messages = self.finish()
        # Raising stops the background tasks of Starlette and Litestar, and only those frameworks set "app". Django has no
        # such tasks, and would not release its connections after an error here.
        if self.failure is not None and "app" in self._scope:
            raise self.failure
        return messages

    def finish(self) -> list[Message]:
        """Return the rest of the response if its success is true. Otherwise set `failure`, and return nothing."""
        if self._held and self.failure is None:
            self.failure = self._uncommitted() or self._ignored()
        return self._release() if self.failure is None else []

    def error_after(self, error: Exception | None) -> Exception | None:
        """Return the error that the request ends with, if any. `error` is what the application has raised. Call `finish` first."""
        if self.failure is None:
            return error
        own_error = None if error is self.failure else error  # `take` may have raised `failure` through the application
        if self.is_begun:  # the status is sent, so any error just breaks the response off
            if own_error is not None:
                return own_error
            return OutcomeUnknown(f"the response was broken off: {self.failure}")
        if own_error is None:
            return self.failure
        # `failure` takes the place of the application's error, so the server will not log that error.
        _log.error(
            "%s %s has failed after its handler returned",
            self._scope["method"],
            self._scope["path"],
            exc_info=own_error,
        )
        return self.failure.caused_by(own_error)

    def _release(self) -> list[Message]:
        """Stop holding the messages so far, and return them to be sent."""
        released = self._held
        self._held = []
        self._held_bytes = 0
        if released:
            self.is_begun = True
        return released

    def _uncommitted(self) -> Problem | None:
        """Return the response for case 1, if a block has not committed and never will."""
        for block in self._must_commit:
            may_commit_later = block.is_open and not block.ends_with_request
            if not block.is_committed and not may_commit_later:
                _log.error("%s: this synod.fenced block did not commit, so its request has failed", block.site)
                return Problem(500, _UNCOMMITTED, applied=True)
        return None

    def _ignored(self) -> Problem | None:
        """Return the response for case 2, if the request is an ignored retry."""
        whole = None if self.is_begun else self._held
        error = ignored_retry(whole, self._unsettled)
        if error is None:
            return None
        _log.error("%s", error)
        return Problem(409, _IGNORED, applied=True)


def ignored_retry(whole: list[Message] | None, unsettled: list[BlockStatus]) -> UserError | None:
    """Return the error for a retry whose response may stem from discarded writes, or None if the response may be sent.

    Args:
        whole: all messages of the response; None for a stream, which never counts as constant.
        unsettled: the request's unsettled blocks.
    """
    for block in tuple(unsettled):
        if block.is_ignored and (whole is None or not _is_constant(whole, block.constants)):
            return UserError(
                "A retry has failed, because its response could contain data that was not stored. Its writes in the "
                f"synod.fenced block at {block.site} were rolled back, and the handler did not read write.answer. Set "
                "write.answer in the block and return it after the block, or skip the work if write.is_repeat."
            )
    return None


async def run_holding_success(app: App, scope: Scope, receive: Receive, send: Send) -> None:
    """Call an application outside a service, and hold its success as a service does.

    Raises:
        Problem: the caller must get this response instead of the application's.
    """
    unsettled: list[BlockStatus] = []  # the blocks find this list through `UNSETTLED_BLOCKS`
    success: HeldSuccess | None = None  # stays None for a response that need not be held
    is_success = False

    async def send_when_true(message: Message) -> None:
        nonlocal success, is_success
        is_start = message["type"] == "http.response.start"
        if is_start:
            is_success = message["status"] < 400
        if success is None and unsettled and is_success:
            success = HeldSuccess(scope, unsettled, is_begun=not is_start)
        if success is None:
            await send(message)
            return
        for released in success.take(message):
            await send(released)

    token = UNSETTLED_BLOCKS.set(unsettled)
    error: Exception | None = None
    try:
        await app(scope, receive, send_when_true)
    except Exception as raised:  # noqa: BLE001 -- it is raised again below
        error = raised
    finally:
        UNSETTLED_BLOCKS.reset(token)
    if success is not None:
        for released in success.finish():
            await send(released)
        error = success.error_after(error)
    if error is not None:
        raise error


def _is_constant(response: list[Message], constants: tuple[object, ...]) -> bool:
    """Return whether a whole response is empty or one of the literals that the handler's code returns."""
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
    empty_bodies: tuple[object, ...] = ("", None, {})
    # The response of a keyed function has the function's result under "result".
    return any(value in (constant, {"result": constant}) for constant in (*empty_bodies, *constants))
