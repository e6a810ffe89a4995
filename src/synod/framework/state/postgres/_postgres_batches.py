"""Sends the reads of one turn of the event loop as one statement, because a statement costs far more than its rows.

Nothing waits for a batch to fill, and no read joins a statement that was sent. So each read sees all commits before its call.

    if                                  then
    ----------------------------------  ---------------------------------------------------------------------------------
    a member is canceled                the statement continues, unless no member is left
    the statement is rejected, or slow  each member runs alone: one may be the cause, and the error may quote its values
    the database is not available       each member raises its own copy of the error

If a whole table is locked, a read can therefore wait for its time limit twice.
"""

import asyncio
import copy
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from typing import Final

from synod.base import SynodError

from ._postgres_pool import RejectedStatement

MEMBERS_MAX: Final = 64


class _Batch[Wanted, Result]:
    def __init__(self) -> None:
        self.wanted: list[Wanted] = []
        self.waiters = 0
        self.statement: asyncio.Task[Sequence[Result] | SynodError] | None = None


class ReadBatches[Wanted, Result]:
    """Reads of one kind.

    Args:
        read_all: runs one or more reads, and returns a result for each.
    """

    def __init__(self, read_all: Callable[[list[Wanted]], Awaitable[Sequence[Result]]]) -> None:
        self._read_all = read_all
        self._open: _Batch[Wanted, Result] = _Batch()

    async def read(self, wanted: Wanted) -> Result:
        """Read together with the other callers of this turn."""
        if len(self._open.wanted) == MEMBERS_MAX:
            self._open = _Batch()
        batch, place = self._open, len(self._open.wanted)
        batch.wanted.append(wanted)
        batch.waiters += 1
        try:
            await asyncio.sleep(0)
            if self._open is batch:
                self._open = _Batch()
            return await self._result(batch, place)
        finally:
            batch.waiters -= 1
            if not batch.waiters and batch.statement is not None:
                batch.statement.cancel()

    async def _result(self, batch: _Batch[Wanted, Result], place: int) -> Result:
        if len(batch.wanted) > 1:
            if batch.statement is None:
                batch.statement = asyncio.create_task(self._send(batch.wanted), context=Context())
            outcome = await asyncio.shield(batch.statement)
            if not isinstance(outcome, SynodError):
                return outcome[place]
            if not isinstance(outcome, RejectedStatement):
                raise copy.copy(outcome)
        [result] = await self._read_all([batch.wanted[place]])
        return result

    async def _send(self, wanted: list[Wanted]) -> Sequence[Result] | SynodError:
        try:
            return await self._read_all(wanted)
        except SynodError as error:
            return error
