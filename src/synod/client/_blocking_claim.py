"""Claims for synchronous code, as returned by `BlockingCell.claim`. `_claim` explains their guarantees."""

from __future__ import annotations

from types import TracebackType
from typing import TYPE_CHECKING, ClassVar, Literal

from ._claim import Claim
from ._with_block import BlockingContext

if TYPE_CHECKING:
    from ._blocking import BlockingCell


class BlockingClaim(BlockingContext):
    """The blocking form of `Claim`. Run the job inside `with claim:`.

    A thread cannot be canceled, so call `check` before each step that must not be done twice. If the claim was lost
    while the block was running, `with` raises `LockLost` on exit.
    """

    IS_HELD_BEFORE: ClassVar[bool] = True

    def __init__(self, cell: BlockingCell, claim: Claim) -> None:
        super().__init__(cell)
        self.path = claim.path
        self.due = claim.due
        self.fencing_token = claim.fencing_token
        self.start = claim.start
        self._claim = claim

    @property
    def is_valid(self) -> bool:
        """Whether no other client can run this job at this moment."""
        return self._claim.is_valid

    def check(self) -> None:
        """See `Claim.check`."""
        if not self._claim.is_valid:
            self._cell.run(self._check())

    async def _check(self) -> None:
        self._claim.check()

    async def _begin(self) -> None:
        self._claim.begin()

    def end(self, outcome: Literal["done", "failed", "interrupted"] = "done", *, error: str = "") -> None:
        """See `Claim.end`."""
        self._cell.run(self._claim.end(outcome, error=error))

    def release(self) -> None:
        """See `Claim.release`."""
        self._cell.run(self._claim.release())

    def _enter(self) -> None:
        self._cell.run(self._begin())

    async def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        await self._claim.leave(kind, error)

    async def _abort(self) -> None:
        await self._claim.interrupt()
