"""What a write remembers of an exception that has left its view, because the response may not show it."""

from __future__ import annotations

from typing import Final, NamedTuple

from synod.base import NotApplied, OutcomeUnknown
from synod.framework.service.asgi import Message, Problem
from synod.framework.service.owned_keys.retries import BODY_BYTES_MAX

_MAY_PASS: Final = (NotApplied, OutcomeUnknown)
"""Errors such as a busy key or an outage, after which a retry may succeed."""


class ViewFailure(NamedTuple):
    """An exception of a view. The exception itself is not kept, because its traceback leads back to the request.

    Attributes:
        status: the error status that the exception stands for. It decides whether a retry runs again.
        kind: the name of its class.
        route: any object that is equal for the requests of one route.
        has_begun: whether the view's own response had begun, and is now broken.
    """

    status: int
    kind: str
    route: object
    has_begun: bool

    @classmethod
    def of(cls, error: BaseException, status: int | None, route: object, *, has_begun: bool) -> ViewFailure:
        """Classify an exception. `status` is that of a framework's HTTP exception."""
        if has_begun or isinstance(error, _MAY_PASS) or not isinstance(error, Exception):
            status = 500
        elif status is None or status < 400:  # the application's own exception is taken for a rejection
            status = 400
        return cls(status, type(error).__name__, route, has_begun)


def storable(whole: list[Message] | None) -> list[Message]:
    """Return the response to a discarded write, or a substitute if it is a stream or large.

    Below status 400, the record of a response that does not fit would tell a retry that the request was applied.
    """
    if whole is not None:
        sizes = len(ascii(whole[0]["headers"])), sum([len(part.get("body", b"")) for part in whole])
        if max(sizes) <= BODY_BYTES_MAX:
            return whole
    body = Problem(
        409,
        "an earlier attempt of this request has failed, and saved nothing. Its response was not stored, because it was "
        "a stream or was too large. Send a new request, with another Idempotency-Key if it had one.",
    ).body
    headers = [(b"content-type", b"application/problem+json"), (b"content-length", b"%d" % len(body))]
    return [{"status": 409, "headers": headers}, {"body": body}]
