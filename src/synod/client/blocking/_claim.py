"""Claims for synchronous code, as returned by `BlockingCell.claim`. `locks/_claim` explains their guarantees."""

from types import TracebackType
from typing import ClassVar, Literal

from synod.client.locks._claim import Claim

from ._with_block import BlockingContext
lazy from ._client import BlockingClient


class BlockingClaim(BlockingContext):
    """The exclusive right to execute one scheduled run of a job, for sync code. Created by `BlockingCell.claim`.

    Run the job inside `with`, which records the outcome. A thread cannot be canceled, so call `check` before each step
    that must not be done twice. If the claim was lost while the block was running, `with` raises `LockLost` on exit.

    Example:
        ```python
        run = cell.claim("/jobs/shop/report", due=midnight)
        if run is not None:
            with run:
                send_report()
        ```

    Attributes:
        path: The znode of the job's record.
        due: The scheduled time, in UTC. It is earlier than the requested time if an interrupted run is being retried.
        fencing_token: An integer that is higher for every later run. Pass it to your database with each write.
        start: The attempt number for this scheduled time: 1, or more after interrupted runs.
    """

    IS_HELD_BEFORE: ClassVar[bool] = True

    def __init__(self, cell: BlockingClient, claim: Claim) -> None:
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
        """Raise an error unless this client may still run the job.

        Raises:
            LockLost: The claim was lost. Another client may be running the job.
            LocalProtocolError: The run has ended.
        """
        if not self._claim.is_valid:
            self._cell.run(self._check())

    async def _check(self) -> None:
        self._claim.check()

    async def _begin(self) -> None:
        self._claim.begin()

    def end(self, outcome: Literal["done", "failed", "interrupted"] = "done", *, error: str = "") -> None:
        """Record the outcome of the run, and let other clients run the job. Exiting the block does this for you.

        If the caller is interrupted, the outcome is still recorded in the background.

        Args:
            outcome: `"done"` (the default), `"failed"` or `"interrupted"`.
            error: The error message of a failed run. The first 300 characters are stored.

        Raises:
            OperationTimeout: The cell could not be reached in time. The client keeps retrying until the session ends.
                If it does not succeed, the run is treated as interrupted.
            LocalProtocolError: The run has already ended.
            BadArguments: `outcome` is not one of the three values.
        """
        self._cell.run(self._claim.end(outcome, error=error))

    def release(self) -> None:
        """Release a claim whose work you have not started, so that any client can claim the same scheduled run again.

        Does nothing if the run has ended.

        Raises:
            OperationTimeout: The cell could not be reached in time. The client keeps retrying until the session ends.
        """
        self._cell.run(self._claim.release())

    def _enter(self) -> None:
        self._cell.run(self._begin())

    async def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        await self._claim.leave(kind, error)

    async def _abort(self) -> None:
        await self._claim.interrupt()
