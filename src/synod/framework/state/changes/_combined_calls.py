"""Lets many feeds pay for one search."""

import asyncio
import copy
from collections.abc import Awaitable, Callable

from synod.base import SynodError


class CombinedCalls[Request, Result]:
    """Runs one search at a time, for all callers that arrived before it began. So no caller gets an outdated result.

    The search runs in the task of its first caller. If that task is canceled, the next caller repeats the search.

    Args:
        search: returns one result for several requests.
    """

    def __init__(self, search: Callable[[list[Request]], Awaitable[Result]]) -> None:
        self._search = search
        self._turn = asyncio.Lock()
        self._requests: dict[object, Request] = {}
        self._outcomes: dict[object, Result | SynodError] = {}

    async def call(self, request: Request) -> Result:
        """Return the result of a search that includes this request, or raise its error."""
        caller = object()
        self._requests[caller] = request
        try:
            async with self._turn:
                if caller not in self._outcomes:
                    await self._search_for_all()
            outcome = self._outcomes[caller]
        finally:
            del self._requests[caller]
            self._outcomes.pop(caller, None)
        if isinstance(outcome, SynodError):
            raise copy.copy(outcome) from outcome.__cause__  # a shared error would collect all tracebacks
        return outcome

    async def _search_for_all(self) -> None:
        requests = self._requests.copy()
        outcome: Result | SynodError
        try:
            outcome = await self._search([*requests.values()])
        except SynodError as error:
            outcome = error
        self._outcomes.update((caller, outcome) for caller in requests if caller in self._requests)
