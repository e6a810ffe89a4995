"""How PostgreSQL vouches for the queries of transactions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from synod.framework.state import (
    EMPTY,
    Backend,
    QueriesChanged,
    ReadGuards,
    Search,
    Seen,
    are_unchanged,
    prepare_proofs,
    renew_proofs,
    voided_proofs,
)


class PostgresQueries:
    """The `QueryChecks` of a state in PostgreSQL.

    Attributes:
        known: the latest known version of some guards. A query that begins later holds at that version.
    """

    def __init__(self, backend: Backend, read: ReadGuards) -> None:
        self._backend, self.versions = backend, read
        self.known: dict[int, object] = {}

    async def run(self, search: Search) -> None:
        """Run a query."""
        if not search.proof.may_expire and search.guard in self.known:
            search.proof.versions = {search.guard: self.known[search.guard]}
        await search.run()

    async def prepare(self, searches: Sequence[Search]) -> None:
        """Repeat the queries whose guards have moved."""
        await prepare_proofs(searches, self.versions)

    async def are_current(self, reads: Mapping[str, Seen], searches: Sequence[Search]) -> bool:
        """Read the keys again, and then the guards."""
        # One snapshot can be the moment, if the keys are the same before and after it. Then other writes to its table do not
        # matter. But a key that is absent twice may have existed in between.
        has_moment = len(searches) == 1 and all(one.state != EMPTY for one in reads.values())
        if has_moment and not await searches[0].holds():
            raise QueriesChanged({searches[0]: None})
        if not await are_unchanged(self._backend, reads):
            return False
        return has_moment or not await self.disturbed(searches)  # the moment of the keys precedes that of the guards

    async def confirm(self, searches: Sequence[Search]) -> None:
        """Repeat the queries whose guards have moved."""
        await renew_proofs(searches, self.versions)

    async def disturbed(self, searches: Sequence[Search]) -> list[Search]:
        """Return the queries whose guards have moved."""
        return await voided_proofs(searches, self.versions)
