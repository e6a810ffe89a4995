"""Gives a true `applied` to a request that runs at an edge site, and does not catch the failure of a keyed function.

the request's `Effects`                       the response
--------------------------------------------  ---------------------
none was applied, and none is in flight       503, not applied
any other                                     502, perhaps applied
"""

from contextvars import ContextVar
from typing import Final

from synod.base import NotApplied, OutcomeUnknown
from synod.framework.http.asgi import App, Effects, Message, Problem, Receive, Scope, Send
from synod.runtime.contexts import uninherited

RETRY_AFTER_S: Final = 5
"""The `Retry-After` of a write that has failed because its site is offline."""

_CURRENT: Final[ContextVar[SiteCalls | None]] = uninherited(ContextVar("synod_site_calls", default=None))


class SiteCalls:
    """The writes that one request has passed to the cell.

    Attributes:
        has_failed: whether the site could not complete one of the writes.
    """

    def __init__(self) -> None:
        self.has_failed = False

    @classmethod
    def current(cls) -> SiteCalls:
        """Return the writes of the current request, or a detached object outside a request at a site."""
        return _CURRENT.get() or cls()

    def problem_for(self, error: Exception) -> Problem | None:
        """Return the response for an uncaught error, or None if that is not the failure of a call."""
        kinds = NotApplied, OutcomeUnknown
        if not self.has_failed or ExceptionGroup("", [error]).split(kinds)[1] is not None:
            return None
        is_unknown = ExceptionGroup("", [error]).subgroup(OutcomeUnknown) is not None
        if is_unknown or Effects.current().may_be_applied:
            what = "this edge site could not complete a call in its cell. The request may have been applied in part or in full."
            return Problem(502, what, applied=True, retry_after_s=RETRY_AFTER_S)
        what = "this edge site could not send a call to its cell. No call of the request was applied."
        return Problem(503, what, retry_after_s=RETRY_AFTER_S)

    async def serve(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application. A web framework has responded by the time it raises, with the help of `adapters`.

        Raises:
            Problem: a call has failed, and the application has not responded.
        """
        is_begun = False

        async def note_and_send(message: Message) -> None:
            nonlocal is_begun
            is_begun = True
            await send(message)

        before = _CURRENT.set(self)
        try:
            await app(scope, receive, note_and_send)
        except Exception as error:
            if is_begun or (problem := self.problem_for(error)) is None:
                raise
            raise problem from None
        finally:
            _CURRENT.reset(before)
