"""`Transaction`: collects changes and applies them atomically."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import Self

from synod.base import LocalProtocolError, UserError
from synod.wire import (
    ACL,
    CREATE_EPHEMERAL,
    CREATE_SEQUENTIAL,
    OPEN_ACL,
    VERSION_ANY,
    Change,
    Check,
    Create,
    Delete,
    SetData,
    Stat,
)

Results = list[str | Stat | None]


class Transaction:
    """Collects changes; `commit` applies all or none. `async with` commits at its end, unless the body raises."""

    def __init__(self, commit: Callable[[Sequence[Change]], Awaitable[Results]]) -> None:
        self._commit = commit
        self._changes: list[Change] = []
        self._done = False
        self.results: Results = []

    def create(
        self,
        path: str,
        data: bytes = b"",
        *,
        ephemeral: bool = False,
        sequential: bool = False,
        acl: Sequence[ACL] = OPEN_ACL,
    ) -> Transaction:
        """Create a znode; its result is the path."""
        flags = (CREATE_EPHEMERAL if ephemeral else 0) | (CREATE_SEQUENTIAL if sequential else 0)
        return self._add(Create(path, data, tuple(acl), flags))

    def set(self, path: str, data: bytes, *, version: int = VERSION_ANY) -> Transaction:
        """Replace a znode's data; its result is the stat."""
        return self._add(SetData(path, data, version))

    def delete(self, path: str, *, version: int = VERSION_ANY) -> Transaction:
        """Delete a znode."""
        return self._add(Delete(path, version))

    def check(self, path: str, *, version: int = VERSION_ANY) -> Transaction:
        """Apply the transaction only if the znode exists and has this version."""
        return self._add(Check(path, version))

    def _add(self, change: Change) -> Transaction:
        if self._done:
            raise LocalProtocolError("this transaction was already committed. Start a new one with cell.transaction().")
        self._changes.append(change)
        return self

    async def commit(self) -> Results:
        """Apply all changes, or none.

        Raises:
            NotApplied: a change was refused, so none was applied. The error has the type that belongs to that change.
            OutcomeUnknown: either all or none of the changes were applied.
        """
        if self._done:
            raise LocalProtocolError("this transaction was already committed. Start a new one with cell.transaction().")
        self._done = True
        try:
            self.results = await self._commit(self._changes)
        except UserError:  # nothing was sent: the caller may commit from the right event loop
            self._done = False
            raise
        return self.results

    async def __aenter__(self) -> Self:
        """Begin to collect changes."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Commit, unless the body raised or has committed."""
        if error is None and not self._done:
            await self.commit()
