"""One attempt of a write in a service with only tables. It commits, is rejected, or restarts after a conflict."""

from collections.abc import Awaitable, Sequence

from synod.base import NotApplied
from synod.formats.state import StoredCall
from synod.framework.runs import Run
from synod.framework.service.transactions import Progress
from synod.framework.state import Conflict
from synod.framework.tables import Phase, RequestTransaction, Restart, Transaction, forced_restarts


class TableAttempt:
    """An `Attempt`, and the `Destination` of its request's saves. `Attempt` describes its methods."""

    transaction: Transaction
    _entry: RequestTransaction
    _has_looked = False

    def __init__(self, progress: Progress) -> None:
        self.progress = progress

    def begin(self, run: Run, entry: RequestTransaction) -> None:
        """Take the transaction that was opened for the write."""
        self._entry, self.transaction = entry, entry.transaction
        self.progress.begin(run, entry.transaction)

    # -- what the handler has done --------------------------------------------------------------------

    @property
    def refusal(self) -> NotApplied | None:
        return self.transaction.refusal

    @property
    def has_changes(self) -> bool:
        return self.transaction.has_changes

    @property
    def must_commit(self) -> bool:
        return self.transaction.is_used

    @property
    def rests_on_reads(self) -> bool:
        has_read = self.transaction.is_used or self._has_looked or bool(self.progress.run.calls)
        return self.transaction.is_joined and has_read

    def note_read(self) -> None:
        self._has_looked = True

    def has_function_raised(self, error: BaseException) -> bool:
        return self.transaction.has_function_raised(error)

    # -- the commit -----------------------------------------------------------------------------------

    async def seal(self) -> None:
        await self.transaction.seal()
        self.progress.check_open()
        if forced_restarts:
            self._restart_for_test()
        self.progress.seal()

    async def before_partial_save(self) -> None:
        """Return at once: `Transaction.commit` refuses a save beside a running function."""

    async def save(self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = ()) -> None:
        """Commit the records, with the response for a retry."""
        if forced_restarts:
            self._restart_for_test()
        if self.progress.restart_reason is not None:
            raise Restart
        await self._restart_on_conflict(self.progress.follow(self._entry.save(state, response, calls)))

    async def roll_back(self) -> None:
        self.progress.seal()
        if self.transaction.is_used and self.progress.is_settled:
            await self._restart_on_conflict(self.progress.follow(self._entry.validate(()), may_save=False))
        self.close()

    def close(self, *, is_committed: bool = False) -> None:
        self.progress.end(is_committed=is_committed)

    # -- restarts -------------------------------------------------------------------------------------

    @property
    def _may_restart(self) -> bool:
        """A handler that has used no table does not expect to run twice."""
        return self.transaction.is_joined and self.progress.may_restart

    async def _restart_on_conflict(self, committing: Awaitable[None]) -> None:
        """A rejection restarts even after its rollback, because another attempt may store its response first."""
        try:
            await committing
        except Conflict:
            if self.progress.phase is not Phase.COMMITTED and self._may_restart:
                self.progress.restart("conflict")
            raise

    def _restart_for_test(self) -> None:
        if self.transaction.is_used and self.progress.lacks_test_restart and self._may_restart:
            self.progress.restart("test")

    async def next_attempt(self) -> TableAttempt:
        return TableAttempt(await self.progress.after_restart())

    def before_forward(self) -> None:
        """Return at once: an attempt holds no record."""
