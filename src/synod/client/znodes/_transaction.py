"""`Transaction`: collects changes and applies them atomically."""

from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import Self

from synod.base import LocalProtocolError, SynodError, UserError
from synod.client.protocol._error_messages import refused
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
    MultiResult,
    SetData,
    Stat,
)

type Results = list[str | Stat | None]


class Transaction:
    """Collects changes, and applies all of them or none. Create it with `Cell.transaction`.

    `async with` commits at the end of the block, unless the block raises. The methods that add a change send nothing,
    and return the transaction so that you can chain them. After the commit, they raise `LocalProtocolError`.

    Attributes:
        results: after the commit, one result for each change: the path for `create`, the new `Stat` for `set`, and None
            otherwise.

    Example:
        ```python
        async with cell.transaction() as transaction:
            transaction.check("/stock", version=0)
            transaction.create("/orders/order-", b"1 piece", sequential=True)
        print(transaction.results[1])
        ```
    """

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
        """Add the creation of a znode. Its parent must exist, or be created earlier in the transaction.

        Args:
            path: the znode's absolute path. For a sequential znode, this is the part before the number.
            data: the znode's value, at most 1,047,552 bytes. The default is empty.
            ephemeral: delete the znode when this client's session ends.
            sequential: append an increasing ten-digit number to the path.
            acl: the znode's access control list (ACL). By default, every client may do everything.

        Returns:
            This transaction.
        """
        flags = (CREATE_EPHEMERAL if ephemeral else 0) | (CREATE_SEQUENTIAL if sequential else 0)
        return self._add(Create(path, data, tuple(acl), flags))

    def set(self, path: str, data: bytes, *, version: int = VERSION_ANY) -> Transaction:
        """Add the replacement of a znode's value.

        Args:
            path: the znode's absolute path.
            data: the new value.
            version: the version that the znode must have. The default, -1, accepts any version.

        Returns:
            This transaction.
        """
        return self._add(SetData(path, data, version))

    def delete(self, path: str, *, version: int = VERSION_ANY) -> Transaction:
        """Add the deletion of a znode that has no children.

        Args:
            path: the znode's absolute path.
            version: the version that the znode must have. The default, -1, accepts any version.

        Returns:
            This transaction.
        """
        return self._add(Delete(path, version))

    def check(self, path: str, *, version: int = VERSION_ANY) -> Transaction:
        """Add a condition: the transaction is applied only if the znode exists and has the given version.

        Args:
            path: the znode's absolute path.
            version: the version that the znode must have. The default, -1, accepts any version.

        Returns:
            This transaction.
        """
        return self._add(Check(path, version))

    def _add(self, change: Change) -> Transaction:
        if self._done:
            raise LocalProtocolError("this transaction was already committed. Start a new one with cell.transaction().")
        self._changes.append(change)
        return self

    async def commit(self) -> Results:
        """Apply all changes, or none.

        Returns:
            One result for each change: the path for a create, the new `Stat` for a set, and None otherwise.

        Raises:
            NotApplied: one change was rejected, so none was applied. The exception is the one that this change would
                raise alone, such as `BadVersion`, and its message gives the position of the change.
            OutcomeUnknown: the response was lost or late. Either all changes were applied, or none.
            LocalProtocolError: the transaction was already committed.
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


def outcome_of(result: MultiResult) -> str | Stat | None:
    """Return what a program gets for one change of a transaction: a path, a `Stat`, or nothing."""
    value = result.value
    if isinstance(value, tuple) and not isinstance(value, Stat):
        value = value[0]  # the path of a create2; its stat is not needed
    return value if isinstance(value, str | Stat) else None


def not_applied(changes: Sequence[Change], index: int, code: int) -> SynodError:
    """Return the error of a transaction whose change at `index` the cell has rejected with an error code."""
    change = changes[index]
    error = refused(change.op, change.path, code, size=len(getattr(change, "data", None) or b""))
    return type(error)(
        f"the transaction was not applied, because operation {index + 1} of {len(changes)} failed: {error}"
    )
