"""What the commits in the cell know of their own process. `state.location` provides it."""

from typing import Final, NamedTuple, Protocol

from synod.framework.state.commit import Fence, Narrowing

WITH_TABLES: Final = "tables-"
"""Begins the name of a client with tables. With tables in the cell, its signature follows."""


class Member(NamedTuple):
    """A process as a user of the state, in one session.

    Attributes:
        path: its receipt, an ephemeral znode that nothing else writes.
        without_tables: the location at a version that says that the state has no tables, or None if it may have some.
    """

    path: str
    without_tables: Fence | None


class Membership(Protocol):
    """Keeps a `Member` current. `member` is None until the session has joined."""

    @property
    def member(self) -> Member | None: ...

    @property
    def narrowing(self) -> Narrowing | None:
        """The indexes that this process has signed when it first joined."""

    async def join(self) -> Member:
        """Return the member of the current session, or raise `NotApplied`."""
        ...

    async def refresh(self) -> None:
        """Read the location again, and join again if the member's znode was deleted."""
        ...
