"""What a write remembers of an exception that has left its view, because the response may not show it."""

from typing import Final, NamedTuple

from synod.base import NotApplied, OutcomeUnknown
from synod.framework.http.asgi import Message, Problem
from synod.framework.service.retries import BODY_BYTES_MAX
from synod.framework.tables import Taken

_MAY_PASS: Final = (NotApplied, OutcomeUnknown)
"""Errors such as a busy key or an outage, after which a retry may succeed."""


class ViewFailure(NamedTuple):
    """An exception of a view. The exception itself is not kept, because its traceback leads back to the request.

    Attributes:
        status: the error status that the exception stands for. It decides whether a retry runs again.
        what: completes a sentence about the request.
        route: any object that is equal for the requests of one route.
        has_begun: whether the view's own response had begun, and is now broken.
    """

    status: int
    what: str
    route: object
    has_begun: bool

    @classmethod
    def of(cls, error: BaseException, status: int | None, route: object, *, has_begun: bool) -> ViewFailure:
        """Classify an exception. `status` is that of a framework's HTTP exception."""
        if isinstance(error, Taken) and not has_begun:
            status = 409
        elif has_begun or isinstance(error, _MAY_PASS) or not isinstance(error, Exception):
            status = 500
        elif status is None or status < 400:  # the application's own exception is taken for a rejection
            status = 400
        return cls(status, f"raised {type(error).__name__}", route, has_begun)

    @classmethod
    def overtaken(cls, route: object) -> ViewFailure:
        """Describe a view that is still running when middleware responds in its place, as after a timeout."""
        return cls(500, "was answered by middleware while its view was running", route, has_begun=False)


def storable(whole: list[Message] | None, status: int) -> list[Message]:
    """Return the response to a discarded write, or a substitute if it is a stream or large.

    The record of a response that does not fit would tell a retry that the request may have been applied.
    """
    if whole is not None:
        sizes = len(ascii(whole[0]["headers"])), sum([len(part.get("body", b"")) for part in whole])
        if max(sizes) <= BODY_BYTES_MAX:
            return whole
    status = status if status >= 400 else 409
    body = Problem(
        status,
        "an earlier attempt of this request has failed, and saved nothing. Its response was not stored, because it was "
        "a stream or was too large. Send a new request, with another Idempotency-Key if it had one.",
    ).body
    headers = [(b"content-type", b"application/problem+json"), (b"content-length", b"%d" % len(body))]
    return [{"status": status, "headers": headers}, {"body": body}]
