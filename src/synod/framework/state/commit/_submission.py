"""Follows a commit to its true outcome, after its caller was canceled or has got `OutcomeUnknown`.

Whatever must agree with the records, such as the rows of Django's ORM, can wait for that outcome.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

from synod.base import OutcomeUnknown, SessionExpired, SynodError
from synod.client import Unavailable
from synod.runtime.contexts import uninherited

type Inquiry = Callable[[], Awaitable[bool | None]]
"""Asks a store whether it has applied a write. False means that it never will, and None that later writes have erased all
evidence. It raises `Unavailable`, `OutcomeUnknown` or `SessionExpired` if the store cannot answer yet."""

CURRENT_SUBMISSION: Final[ContextVar[Submission | None]] = uninherited(ContextVar("synod_submission", default=None))
"""Follows the commits that the calling code submits."""

_PAUSE_S: Final = 0.2


class Unconfirmed(OutcomeUnknown):
    """What a store raises for a write whose outcome it may find out later. Only the committer sees it."""

    def __init__(self, message: str, inquiry: Inquiry) -> None:
        super().__init__(message)
        self.inquiry = inquiry


class Submission:
    """The latest commit with effects that some code has submitted.

    Attributes:
        outcome: of that commit. The committer sets it, even if the caller was canceled. None before the first commit.
    """

    outcome: asyncio.Future[bool | Inquiry | None] | None = None

    async def was_applied(self) -> bool | None:
        """Wait until the store can answer, however long its outage lasts. Return None if it never can."""
        assert self.outcome is not None
        outcome = await self.outcome
        while callable(outcome):
            try:
                return await outcome()
            except Unavailable, OutcomeUnknown, SessionExpired:
                await asyncio.sleep(_PAUSE_S)
            except SynodError:
                return None
        return outcome
