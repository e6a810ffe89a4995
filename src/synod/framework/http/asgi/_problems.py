"""The error responses that `synod.Service` itself sends when it rejects a request, or when a request's run ends early.

They are problem details [RFC 9457]. `applied` tells whether the request may have had an effect. If it had none, the
response has the header `synod-applied: no`, and `Transport` may retry the request, even a write.

    status  applied   cause
    ------  --------  ------------------------------------------------------------------------------
    400     no        the `Idempotency-Key` is too long, or the server dropped the body
    404     no        in a transaction, an argument of a keyed function cannot be part of a key
    408     no        the request's body stalled, or did not arrive in time
    409     no *      the key is busy and the route does not wait; or the request would wait for itself
    413     no        the request's body is too large
    414     no        the key is too long
    421     no        another instance owns the key (only at the internal port)
    422     no **     the `Idempotency-Key` was used for a different request
    423     no *      the key did not become free in time
    409     yes       with state: the request was applied, and its response was not stored
    499     no        the caller disconnected (only logs see this status)
    500     no        no template covers the path of a write, and the service is strict
    503     no        no instance owned the key in time; or, with `fenced=True`, the database rejected the token; or
                      middleware around the service did not let the request through
    503     no        buffering the request's body would fill the disk
    503     perhaps   the application's own copy of the body would fill the disk
    500     no        the state is too large or is not JSON, or a read changed it
    503     no        the state could not be read or saved
    507     no        the state is full
    502     perhaps   it is unknown whether the state was saved
    502     perhaps   the owner was lost while it processed the request
    502     yes       the same, and the automatic retry found that the request was applied, but not its response
    503     perhaps   the instance lost the key while the request ran, or a token was rejected
    504     perhaps   the run took too long

    *  perhaps, while another attempt with the same `Idempotency-Key` is running or waiting
    ** perhaps, without `fenced=True` or after an earlier block of the request: the database rejects only one block

A request that fails after it has called a keyed function also gets "perhaps", unless that call was not applied. For a request
without a key, see `_effects`.
"""

import contextlib
import json
from collections.abc import Iterable
from http import HTTPStatus
from typing import Final

from ._types import Message, Send

TOO_LARGE: Final = 413

APPLIED_HEADER: Final = b"synod-applied"
UNAPPLIED: Final = (APPLIED_HEADER, b"no")


def without_applied_header(send: Send) -> Send:
    """Strip `synod-applied` from an application's response: it may have been copied from another service's response."""

    async def send_on(message: Message) -> None:
        if message["type"] == "http.response.start":
            message["headers"] = [pair for pair in message.get("headers", ()) if pair[0].lower() != APPLIED_HEADER]
        await send(message)

    return send_on


class Problem(Exception):
    """An error response that the service sends instead of the application's response.

    Args:
        status: the HTTP status.
        detail: what happened, and what the caller should do.
        applied: whether the request may have had an effect.
        retry_after_s: the value of `Retry-After`; None omits the header.
        more: additional members of the JSON body.
    """

    def __init__(
        self,
        status: int,
        detail: str,
        *,
        applied: bool = False,
        retry_after_s: int | None = None,
        more: dict[str, object] | None = None,
    ) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail
        self.applied = applied
        self.retry_after_s = retry_after_s
        self.more = more or {}
        self.cause = ""

    def caused_by(self, error: BaseException) -> Problem:
        """Note the type of the exception that this response stands for, and return this problem."""
        self.cause = type(error).__name__
        return self

    @classmethod
    def of(cls, messages: Iterable[Message]) -> Problem:
        """Parse the response with which another instance rejected a request."""
        start, *parts = messages
        try:
            members = json.loads(b"".join(part.get("body", b"") for part in parts))
            detail, more = str(members["detail"]), {"applied": members["applied"]}
        except ValueError, LookupError, TypeError:
            detail, more = f"status {start['status']}", {}
        return cls(start["status"], detail, applied=UNAPPLIED not in start["headers"], more=more)

    @property
    def title(self) -> str:
        """The name of the status."""
        try:
            return HTTPStatus(self.status).phrase
        except ValueError:
            return "Client Closed Request"

    @property
    def body(self) -> bytes:
        """The JSON body of the response."""
        members = {
            "title": self.title,
            "status": self.status,
            "detail": self.detail,
            "applied": "perhaps" if self.applied else "no",
            **self.more,
        }
        return json.dumps(members, ensure_ascii=False).encode("utf-8", "replace")

    def messages(self) -> list[Message]:
        """Return the response."""
        body = self.body
        headers = [(b"content-type", b"application/problem+json"), (b"content-length", b"%d" % len(body))]
        if not self.applied:
            headers.append(UNAPPLIED)
        elif self.status < 500:  # which callers take for a request that was not applied
            headers.append((APPLIED_HEADER, b"perhaps"))
        if self.status == TOO_LARGE:
            headers.append((b"connection", b"close"))  # else the server would read the rest of the body
        if self.retry_after_s is not None:
            headers.append((b"retry-after", b"%d" % self.retry_after_s))
        start = {"type": "http.response.start", "status": self.status, "headers": headers}
        return [start, {"type": "http.response.body", "body": body}]

    async def respond(self, send: Send) -> None:
        """Send this problem as the response."""
        with contextlib.suppress(OSError):  # the caller may have left
            for message in self.messages():
                await send(message)
