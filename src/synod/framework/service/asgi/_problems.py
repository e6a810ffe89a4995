"""Answers of `synod.Service` itself: a request was refused, or its run ended early.

They are problem details [RFC 9457]. `applied` says whether the request can have had an effect. If it cannot, the answer has
the header `synod-applied: no`, and `Transport` sends the request again, also a write.

    status  applied   why
    ------  --------  ------------------------------------------------------------------------------
    400     no        the `Idempotency-Key` is too long, or the server has dropped the body
    408     no        the request's body stopped, or did not come in time
    409     no *      the key has a run, and the request does not wait; or it would wait for itself
    413     no        the request's body is too large
    414     no        the key is too long
    421     no        another instance owns the key: only at the internal port
    422     no **     the `Idempotency-Key` was used for another request
    423     no *      the key was not free in time
    499     no        the caller has left: only logs see it
    500     no        no template covers the path of a write, and the service is strict
    503     no        no instance owned the key in time; or with `fenced=True`, the store has refused the run's token; or middleware
                      around the service has not let the request through
    502     perhaps   the owner was lost while it processed the request
    503     perhaps   the instance has lost the key while the request ran, or a token was refused
    504     perhaps   the run took too long

    *  perhaps, while another attempt with the same `Idempotency-Key` runs or waits
    ** perhaps, without `fenced=True` or after another block of the request: the store speaks for one block only
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from http import HTTPStatus
from typing import Final

from ._types import Message, Send
from ._upload import TOO_LARGE

APPLIED_HEADER: Final = b"synod-applied"
UNAPPLIED: Final = (APPLIED_HEADER, b"no")


def without_applied_header(send: Send) -> Send:
    """Remove `synod-applied` from an application's answer: it may come from another service, and not speak of this request."""

    async def send_on(message: Message) -> None:
        if message["type"] == "http.response.start":
            message["headers"] = [pair for pair in message.get("headers", ()) if pair[0].lower() != APPLIED_HEADER]
        await send(message)

    return send_on


class Problem(Exception):
    """An answer that the service gives instead of the application's.

    Args:
        status: of the answer.
        detail: what happened, and what to do.
        applied: whether the request may have had an effect.
        retry_after_s: seconds after which the caller may try again; None says nothing about it.
        more: further members of the answer.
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

    @classmethod
    def of(cls, messages: Iterable[Message]) -> Problem:
        """Read an answer of another instance, which has not applied the request."""
        start, *parts = messages
        try:
            detail = str(json.loads(b"".join(part.get("body", b"") for part in parts))["detail"])
        except (ValueError, LookupError, TypeError):
            detail = f"status {start['status']}"
        return cls(start["status"], detail)

    @property
    def title(self) -> str:
        """The name of the status."""
        try:
            return HTTPStatus(self.status).phrase
        except ValueError:
            return "Client Closed Request"

    async def respond(self, send: Send) -> None:
        """Send this answer."""
        members = {
            "title": self.title,
            "status": self.status,
            "detail": self.detail,
            "applied": "perhaps" if self.applied else "no",
            **self.more,
        }
        body = json.dumps(members, ensure_ascii=False).encode("utf-8", "replace")
        headers = [(b"content-type", b"application/problem+json"), (b"content-length", b"%d" % len(body))]
        if not self.applied:
            headers.append(UNAPPLIED)
        elif self.status < 500:  # which callers take for a request that was not applied
            headers.append((APPLIED_HEADER, b"perhaps"))
        if self.status == TOO_LARGE:
            headers.append((b"connection", b"close"))  # else the server would read the rest of the body
        if self.retry_after_s is not None:
            headers.append((b"retry-after", b"%d" % self.retry_after_s))
        with contextlib.suppress(OSError):  # the caller may have left
            await send({"type": "http.response.start", "status": self.status, "headers": headers})
            await send({"type": "http.response.body", "body": body})
