"""How the `Committer` asks a store whether the queries of transactions still hold.

A query leaves a `Proof`, which only its store and its engine understand. `QueryChecks` is the store's side. Both stores can
prove a result by guards, with the functions at the end of this module.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from synod.base import NotApplied
from synod.client import Unavailable
from synod.framework.state import Conflict

_REPEATS_AT_ONCE: Final = 64
"""Hundreds of queries at once would block the event loop, and time out in the queue for connections."""

type Versions = dict[int, object]
type ReadGuards = Callable[[Collection[int]], Awaitable[Versions]]
"""Returns the current versions of guards."""


class Since(NamedTuple):
    """The latest change of some guards in the cell. Its `zxid` belongs to the history that `member` sees."""

    member: object
    zxid: int


@dataclass(slots=True)
class Statement:
    """A query as PostgreSQL has run it, so that a commit can repeat it.

    Attributes:
        sql: selects from `synod_state WHERE`, and may use the row `here`.
        values: its parameters.
        result: a count, the text of a sum, or the columns `key` and `value` of some rows, as text.
        took_s: how long this process has waited for it.
        is_slow: whether it takes too long to be repeated by a commit.
    """

    sql: str
    values: Sequence[object]
    result: int | str | list[tuple[str, str]]
    took_s: float = 0.0
    is_slow: bool = False


class Proof:
    """Why the result of a query holds.

    Attributes:
        table_guards: every write to the table advances one of them.
        value_guards: every write that can change the result advances one of them. Empty if the query has none.
        versions: of some guards, at which the result holds.
        is_recent: whether those are probably still current, so that a commit checks them without reading them first.
        may_expire: whether the table has records with lifetimes. An expiry advances no guard.
        since: a copy that has all writes up to then can run the query at once.
        statement: the first run of the query in PostgreSQL, whose result the transaction has seen.
    """

    __slots__ = (
        "_is_wide",
        "is_recent",
        "may_expire",
        "since",
        "statement",
        "table_guards",
        "value_guards",
        "versions",
    )

    def __init__(self, guard: int, *, may_expire: bool) -> None:
        self.table_guards: tuple[int, ...] = (guard,)
        self.value_guards: tuple[int, ...] = ()
        self.versions: Mapping[int, object] = {}
        self.may_expire, self.is_recent, self._is_wide = may_expire, False, False
        self.since: Since | None = None
        self.statement: Statement | None = None

    @property
    def guards(self) -> tuple[int, ...]:
        """The guards that the commit checks. A write that replaces an expired record cannot know its values."""
        return self.table_guards if self._is_wide or self.may_expire else self.value_guards or self.table_guards

    @property
    def kind(self) -> Hashable:
        """Is equal for queries whose proofs the same writes would void, if none was widened."""
        return self.value_guards or self.table_guards

    def widen(self) -> None:
        """Depend on all writes to the table, and on no write to another table."""
        if self.guards != self.table_guards:
            self.is_recent = False
        self._is_wide = True

    def holds_at(self, versions: Mapping[int, object]) -> bool:
        """Return whether its guards have not moved."""
        return all(self.versions.get(guard) == versions[guard] for guard in self.guards)


class Search(Protocol):
    """A query of a transaction.

    Attributes:
        guard: of its table.
        what: names its table in errors.
        selection: its filters, for `Narrowing.of_query`.
    """

    guard: int
    proof: Proof
    selection: Any
    what: str

    async def run(self) -> None:
        """Get the result."""
        ...

    async def holds(self) -> bool:
        """Repeat the query behind a barrier, and return whether its result is the same."""
        ...

    def is_hit(self, key: str, old: bytes, new: bytes) -> bool:
        """Return whether a write changes its result."""
        ...


class QueriesChanged(Conflict):
    """Some queries were repeated. Each of `searches` has another result, or has failed with the error beside it."""

    def __init__(self, searches: Mapping[Search, NotApplied | None]) -> None:
        super().__init__("the result of a query has changed")
        self.searches = searches


class QueryChecks(Protocol):
    """The part of a `Backend` that vouches for queries."""

    async def run(self, search: Search) -> None:
        """Run a query for the first time, and fill its proof."""
        ...

    async def prepare(self, searches: Sequence[Search]) -> None:
        """Make proofs ready for `Backend.write` or `are_current`, which decide. May raise `QueriesChanged`."""
        ...

    async def are_current(self, reads: Mapping[str, Any], searches: Sequence[Search]) -> bool:
        """Return True only if these `Versioned` states and these results all held at one moment. May raise `QueriesChanged`."""
        ...

    async def confirm(self, searches: Sequence[Search]) -> None:
        """Raise `QueriesChanged` if a result is different now. This needs no quiet moment, so it proves nothing else."""
        ...

    async def disturbed(self, searches: Sequence[Search]) -> list[Search]:
        """Return the queries whose proofs other writes have voided. Their results may still be the same."""
        ...


class Narrowing(Protocol):
    """The indexes of a process, as narrow guards. Processes with the same `signature` compute the same guards."""

    signature: str

    def of_write(self, key: str, old: bytes, new: bytes) -> Collection[int]:
        """Return the guards that a write advances."""
        ...

    def of_query(self, search: Search) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the `table_guards` and the `value_guards` of a query."""
        ...


# -- proofs by guards ---------------------------------------------------------------------------------


def guards_of(searches: Sequence[Search]) -> set[int]:
    """Return the guards that a commit of these queries checks."""
    return {guard for search in searches for guard in search.proof.guards}


def expected_versions(searches: Sequence[Search]) -> Versions | None:
    """Return the versions that those guards must have, or None if a proof lacks one, or two proofs disagree."""
    expected: Versions = {}
    for search in searches:
        for guard in search.proof.guards:
            version = search.proof.versions.get(guard)
            if version is None or expected.setdefault(guard, version) != version:
                return None
    return expected


async def renew_proofs(searches: Sequence[Search], read: ReadGuards) -> None:
    """Read the guards, and repeat the queries whose guards have moved.

    Raises:
        QueriesChanged: a result differs.
    """
    if not searches:
        return
    wanted = guards_of(searches).union(*(search.proof.table_guards for search in searches))
    versions = await read(wanted)  # before the queries, so that a write in between fails the commit
    due = [search for search in searches if not search.proof.holds_at(versions)]
    changed: dict[Search, NotApplied | None] = {}
    results: list[bool | BaseException] = []
    for start in range(0, len(due), _REPEATS_AT_ONCE):
        part = due[start : start + _REPEATS_AT_ONCE]
        results += await asyncio.gather(*[search.holds() for search in part], return_exceptions=True)
        if all(
            isinstance(result, Unavailable) for result in results[start:]
        ):  # in an outage, each further part would wait as long
            results += [results[-1]] * (len(due) - len(results))
            break
    for search, result in zip(due, results, strict=True):
        if result is False or isinstance(result, NotApplied):
            changed[search] = result or None
        elif result is not True:
            raise result
    for search in searches:
        if search not in changed:
            search.proof.versions, search.proof.is_recent = versions, True
    if changed:
        raise QueriesChanged(changed)


def forget_expiring(searches: Sequence[Search]) -> None:
    """Void the proofs of queries whose records have lifetimes, because an expiry advances no guard."""
    for search in searches:
        if search.proof.may_expire:
            search.proof.versions, search.proof.is_recent = {}, False


async def confirm_proofs(searches: Sequence[Search], read: ReadGuards) -> None:
    """Call `renew_proofs` ahead of the commit, which must still repeat the queries of records with lifetimes."""
    try:
        await renew_proofs(searches, read)
    finally:
        forget_expiring(searches)


async def prepare_proofs(searches: Sequence[Search], read: ReadGuards) -> None:
    """Call `renew_proofs`, unless all proofs are recent and agree."""
    if not all(search.proof.is_recent for search in searches) or expected_versions(searches) is None:
        await renew_proofs(searches, read)


async def voided_proofs(searches: Sequence[Search], read: ReadGuards) -> list[Search]:
    """Read the guards, and return the queries whose guards have moved."""
    versions = await read(guards_of(searches)) if searches else {}
    moved = [search for search in searches if not search.proof.holds_at(versions)]
    for search in moved:
        search.proof.is_recent = False
    return moved
