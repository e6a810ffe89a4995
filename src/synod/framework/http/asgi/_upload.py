"""Buffers a request's body before its key is acquired, so that a client that stops sending cannot keep a key locked.

The application receives the body unchanged. A large body is spooled to a temporary file, as in a buffering reverse
proxy. Start with `Upload.read`, then `Upload.receive`.
"""

import asyncio
import os
import tempfile
from collections.abc import Callable, Iterator
from types import CoroutineType
from typing import Any, Final

from ._body_limit import BODY_BYTES_MAX, body_limit
from ._disk_space import DiskClaim
from ._lazy_timeout import awaited, finish_within
from ._problems import TOO_LARGE, Problem
from ._types import Message, Receive, Scope

MEMORY_BYTES_MAX: Final = 1 << 20  # size up to which a body stays in memory [Starlette's limit for an uploaded file]
PART_BYTES: Final = 1 << 16
ENDING_LOOKS: Final = 4
"""How often an application that was told of a disconnect is found at work before it is cancelled."""

UPLOAD_S: Final = 10.0
"""Maximum time without a byte of a request's body. Nothing is held while it is read."""

STALLED: Final = 408
LEFT: Final = 499
"""The client has disconnected. Only middleware and logs see this status [nginx uses the same]."""

_DIGITS_MAX: Final = 20
"""A longer Content-Length is too large anyway, and Python refuses to convert thousands of digits."""


class BodyRejected(Problem):
    """A request's body is too large or did not arrive, so the caller gets `status` and the application is not called."""

    def __init__(self, status: int, why: str) -> None:
        super().__init__(status, f"{why}. The request was not applied.")
        self.why = why


def _check_size(size: int, limit: int) -> int:
    """Return the limit if a body of this size is within it."""
    if size > limit:
        raise BodyRejected(
            TOO_LARGE,
            f"the request body is larger than {limit:,} bytes, the limit set by the application or by `max_body_bytes`",
        )
    return limit


class Upload:
    """The buffered body of one request. It also detects when the client disconnects.

    Args:
        receive: the server's `receive` function.
        whole: the body, if it is known. `receive` then only reports the disconnect.
    """

    # Every write has an upload, and few change these defaults.
    must_close = False
    """Whether `close` has anything to do."""
    headers: dict[bytes, bytes]
    """The last value of each of the request's headers, after `read`."""
    _body: tempfile.SpooledTemporaryFile[bytes] | None = None
    _scope: Scope
    _claim: DiskClaim
    _claimed_bytes = 0
    _left = 0
    _rest: asyncio.Future[Message] | None = None
    _heard: asyncio.Future[Message] | None = None
    _listening = 0
    _chances = ENDING_LOOKS
    _tell: Callable[[], None] | None = None

    def __init__(self, receive: Receive, whole: bytes | None = None) -> None:
        self.whole = whole
        """The body, if it has arrived in one part. That is usual, and needs no file."""
        self._receive = receive
        self._is_told = False

    async def read(self, pause: float, app: object, scope: Scope, max_body_bytes: int | None) -> None:
        """Read the whole body, unless it is here already.

        Args:
            pause: maximum time without a byte, in seconds.
            app: the application, which may limit the size of the body.
            scope: of the request.
            max_body_bytes: the limit that the user has given to synod.

        Raises:
            BodyRejected: the body is too large, did not arrive, or would fill the disk.
        """
        self._scope = scope
        if self.whole is not None or self.must_close:  # a spooled body must be closed
            self.rewind()
            _check_size(self.left, BODY_BYTES_MAX if max_body_bytes is None else max_body_bytes)
            return
        headers = self.headers = dict(scope.get("headers", ()))
        declared = headers.get(b"content-length", b"")
        length = int(declared[:_DIGITS_MAX]) if declared.isdigit() else 0
        # Finding the application's limit takes a walk through its routes. It can refuse a small body by itself.
        allowed = PART_BYTES if max_body_bytes is None else min(PART_BYTES, max_body_bytes)
        if length > allowed:  # before the first `receive`, which sends "100 Continue"
            allowed = _check_size(length, body_limit(app, scope, max_body_bytes))
        try:
            while True:
                work = self._receive()
                steps: Any = (work if type(work) is CoroutineType else awaited(work)).__await__()
                try:
                    waits_for = steps.send(None)
                except StopIteration as done:
                    message = done.value
                else:
                    message = await finish_within(pause, steps, waits_for)
                if message["type"] != "http.request":
                    raise BodyRejected(LEFT, "the client disconnected")
                part = message.get("body", b"")
                if (size := self._left + len(part)) > allowed:
                    allowed = _check_size(size, body_limit(app, scope, max_body_bytes))
                if message.get("more_body"):
                    self._spool(part)
                elif self._body is None:
                    self.whole = part
                    break
                else:
                    self._spool(part).seek(0)
                    break
        except TimeoutError:
            raise BodyRejected(STALLED, f"no part of the request body arrived for {pause:g} s") from None
        except OSError as failure:
            raise BodyRejected(503, f"the request body cannot be buffered: {failure}") from failure
        if not size and b"upgrade" in headers and (length or (b"transfer-encoding", b"chunked") in scope["headers"]):
            raise BodyRejected(
                400,
                "the server dropped the request body because of its Upgrade header, as uvicorn does with httptools. "
                "Serve the application with `synod run` or `uvicorn --http h11`, or make the client use plain "
                "HTTP/1.1",
            )

    def _spool(self, part: bytes) -> tempfile.SpooledTemporaryFile[bytes]:
        if self._body is None:
            self._body = tempfile.SpooledTemporaryFile(max_size=MEMORY_BYTES_MAX)  # noqa: SIM115 - closed by `close`
            self._claim = DiskClaim.of(self._scope)
            self.must_close = True
        self._left += self._body.write(part)
        self._claimed_bytes += len(part)
        self._claim.add(len(part))
        return self._body

    @property
    def left(self) -> int:
        """How many bytes of the body `receive` has not returned yet."""
        return self._left if self.whole is None else len(self.whole)

    def size(self) -> int:
        """Return the size of the URL, the headers and the unread body, in bytes."""
        scope = self._scope
        headers = sum([len(name) + len(value) for name, value in scope.get("headers", ())])
        return len(scope.get("path", "")) + len(scope.get("query_string", b"")) + headers + self.left

    def rewind(self) -> None:
        """Let `receive` return the whole body once more."""
        self._is_told = False
        if self._body is not None:
            self._left = self._body.seek(0, os.SEEK_END)
            self._body.seek(0)

    def parts(self) -> Iterator[bytes]:
        """Return the parts of the whole body, and rewind it."""
        if self._body is None:
            yield self.whole or b""
            return
        self._body.seek(0)
        while part := self._body.read(PART_BYTES):
            yield part
        self._body.seek(0)

    def when_abandoned(self, tell: Callable[[], None] | None) -> None:
        """Call `tell` when the client disconnects; None cancels that."""
        self._tell = tell
        if tell is not None:
            self._behind().add_done_callback(self._came)

    def _behind(self) -> asyncio.Future[Message]:
        """The message after the body, which reports that the client has disconnected."""
        if self._rest is None:
            self._rest = asyncio.ensure_future(_next_message(self._receive))
            self.must_close = True
        return self._rest

    def _came(self, rest: asyncio.Future[Message]) -> None:
        has_left = not rest.cancelled() and rest.exception() is None and rest.result()["type"] == "http.disconnect"
        if has_left and self._tell is not None:
            self._tell()

    async def receive(self) -> Message:
        """The `receive` function for the application."""
        if self._is_told:
            return await self._disconnect()
        if self.whole is not None:
            self._is_told = True
            return {"type": "http.request", "body": self.whole, "more_body": False}
        assert self._body is not None, "the body was read"
        part = self._body.read(PART_BYTES)
        self._left -= len(part)
        self._is_told = not self._left
        return {"type": "http.request", "body": part, "more_body": not self._is_told}

    async def _disconnect(self) -> Message:
        """Wait until the client disconnects, or `ask_to_end` says so."""
        if self._heard is None:
            self._heard = asyncio.get_running_loop().create_future()
            self._behind().add_done_callback(self._pass_on)
        self._listening += 1
        try:
            return await asyncio.shield(self._heard)  # an application may cancel this call and repeat it
        finally:
            self._listening -= 1

    def _pass_on(self, rest: asyncio.Future[Message]) -> None:
        heard = self._heard
        if heard is None or heard.done() or rest.cancelled():
            return
        if (failure := rest.exception()) is not None:
            heard.set_exception(failure)
        else:
            heard.set_result(rest.result())

    def ask_to_end(self) -> bool:
        """Tell an application that listens for it that the client has disconnected; return whether to wait for its end.

        Django runs a request in a task of its own, ends it at a disconnect, and leaves it running if it is cancelled itself.
        """
        if self._chances == ENDING_LOOKS:
            if not self._listening or self._heard is None or self._heard.done():
                return False
            self._heard.set_result({"type": "http.disconnect"})
        self._chances -= 1
        return self._chances >= 0

    def close(self) -> None:
        """Delete the body, and stop waiting for the client."""
        if self._body is not None:
            self._claim.release(self._claimed_bytes)
            self._claimed_bytes = 0
            self._body.close()
        if self._rest is not None:
            self._rest.cancel()
        if self._heard is not None:
            self._heard.cancel()


async def _next_message(receive: Receive) -> Message:
    """Not a method: the traceback of its cancellation would put every request that has waited into a reference cycle."""
    return await receive()  # which may return a future of the server, without the methods of asyncio's
