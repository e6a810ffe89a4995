"""The guards of a state in the cell: which of them a commit checks, and which it advances. See `commit._committer`.

    guards/XXX       the guard of some tables, with its stamps below it
    guards/nXX/YY    a narrow guard. A block of them is created when one of them is first used

A writer may advance narrow guards only while every process that can run queries computes the same ones. Each such process has
its signature in its name below `clients`, and advances the version of `clients` before its first query.
So the writer lists them, and its commits check that version.

A process whose znode an operator has deleted is no longer listed, and only a commit that writes would notice that. Its queries
check the guard of their table, so a narrow commit also advances that guard, unless it has moved since the last process joined or left.

A query reads its guards first. If the copy already has their latest change, the query runs without a barrier, and its commit
checks these versions without reading them again.

That applies to a transaction's query: reading its guards shares a request with other reads, and lets the copy be
updated in large batches. A read request has no commit and gains nothing from that, so it keeps its barrier.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from synod.base import NodeExists, NoNode, SynodError
from synod.framework._pace import RECORD_BYTES, Pace
from synod.framework.state import Conflict
from synod.framework.state.commit import (
    GUARDS,
    VALUE_GUARDS,
    Backend,
    Fence,
    Plan,
    Search,
    Since,
    Versioned,
    are_unchanged,
    confirm_proofs,
    expected_versions,
    guard_of,
    guards_of,
    prepare_proofs,
    voided_proofs,
)
from synod.wire import Create, Stat

from ._batches import READS_AT_ONCE, REQUEST_S, Found
from ._cell_store import CellStore
from ._membership import WITH_TABLES, Member, Membership

_log = logging.getLogger("synod.state")

STAMPS: Final = 32
"""How many stamps of each kind a guard has. Their names are stored, so this must never change."""

NARROW_MAX: Final = 256
"""A group that would advance or check more narrow guards uses those of its tables. So they always fit into its request."""

_BLOCK: Final = 64
"""So many narrow guards have one parent. Their names are stored, so this must never change."""

_LAZY_BLOCKS: Final = 16
"""Once so many blocks of value guards exist, the rest are created together. A small service or a test never needs all."""

_LISTING_S: Final = 1.0
_MIXED_WARNING_S: Final = 600.0
"""While the signatures differ, the clients are listed this often. A rollout ends long before the warning."""


class Advance(NamedTuple):
    """The guards that a commit advances, and the version of `clients` that it must check for them."""

    guards: set[int]
    clients: Fence | None = None


class _Alike(NamedTuple):
    """A listing of the clients in which all had the signature of this process.

    Attributes:
        clients: the znode's `Stat` at that moment.
        moved: the guards of tables that are known to have moved since then.
    """

    member: Member
    clients: Stat
    moved: set[int]


class CellGuards:
    """The `QueryChecks` of a state in the cell. The version of a guard is a `Member` and the version of the guard's znode.

    Args:
        read: reads some znodes at one moment, behind a `sync` if its second argument is true.
    """

    def __init__(
        self,
        store: CellStore,
        membership: Membership,
        backend: Backend,
        read: Callable[[list[str], bool], Awaitable[list[Found]]],
    ) -> None:
        self._cell, self._membership, self._backend, self._read = store.cell, membership, backend, read
        self.root, self.clients_path = f"{store.layout.root}/guards", f"{store.layout.root}/clients"
        self._now = asyncio.get_running_loop().time
        self._directories: set[str] = set()  # the names below `root` that are known to exist
        self._alike: _Alike | None = None
        self._is_mixed = False  # whether the latest listing had another signature
        self._list_at = self._warn_at = 0.0

    def path_of(self, guard: int) -> str:
        """Return the znode of a guard."""
        directory = f"{self.root}/{_directory_of(guard)}"
        return directory if guard < GUARDS else f"{directory}/{guard % _BLOCK:02x}"

    # -- queries --------------------------------------------------------------------------------------

    async def versions(self, guards: Collection[int]) -> dict[int, object]:
        """Return the current versions of guards."""
        return _versions(*await self._read_guards([*guards], is_current=True))

    async def _read_guards(self, guards: list[int], *, is_current: bool) -> tuple[Member, dict[int, Found]]:
        while True:
            member = self._membership.member or await self._membership.join()
            found = await self._read([*map(self.path_of, guards)], is_current)
            if member is self._membership.member:  # the read may have continued in a new session
                return member, dict(zip(guards, found, strict=True))

    async def run(self, search: Search) -> None:
        """Read the guards of a query, and run it. Stale versions only fail the commit."""
        proof = search.proof
        if (narrowing := self._membership.narrowing) is not None:
            proof.table_guards, proof.value_guards = narrowing.of_query(search)
        if self._is_mixed:  # every write voids the proof anyway, so all queries of a table are crowded together
            proof.value_guards = ()
        if not proof.may_expire:
            guards = [*{*proof.table_guards, *proof.value_guards}]  # both, in case that the proof is widened
            member, found = await self._read_guards(guards, is_current=False)
            proof.versions = _versions(member, found)
            proof.since = Since(member, max([value[4] if (value := found[guard]) else 0 for guard in proof.guards]))
        await search.run()
        proof.since = None
        if proof.may_expire:
            proof.versions = {}

    async def prepare(self, searches: Sequence[Search]) -> None:
        """Repeat the queries whose guards have moved, unless all proofs are recent."""
        _limit_guards(searches)
        await prepare_proofs(searches, self.versions)

    async def are_current(self, reads: Mapping[str, Versioned], searches: Sequence[Search]) -> bool:
        """Read the keys again, and then the guards. A copy may show a part of a commit, so no repeat can replace that."""
        unchecked = iter(reads.items())
        while part := dict(itertools.islice(unchecked, READS_AT_ONCE)):  # a second copy of all would slow the collector
            if not await are_unchanged(self._backend, part):
                return False
        return not await self.disturbed(searches)

    async def confirm(self, searches: Sequence[Search]) -> None:
        """Repeat the queries whose guards have moved."""
        _limit_guards(searches)
        await confirm_proofs(searches, self.versions)

    async def disturbed(self, searches: Sequence[Search]) -> list[Search]:
        """Return the queries whose guards have moved."""
        _limit_guards(searches)
        return await voided_proofs(searches, self.versions)

    # -- commits --------------------------------------------------------------------------------------

    def checked_by(self, plan: Plan, member: Member) -> dict[int, int]:
        """Return the guards that a commit checks, with the versions of their znodes."""
        expected: dict[int, tuple[Member, int]] | None = expected_versions(plan.searches)  # type: ignore[assignment]  # from `_read_guards`
        if expected is None or any(reader != member for reader, _ in expected.values()):
            raise Conflict("a guard was read in an earlier session")
        return {guard: version for guard, (_, version) in expected.items()}

    async def advanced_by(self, plan: Plan, member: Member) -> Advance:
        """Return the guards that a commit advances."""
        tables, narrow = {*map(guard_of, plan.writes)}, set[int]()
        if (narrowing := self._membership.narrowing) is None or len(plan.writes) > NARROW_MAX:
            return Advance(tables)
        pace = Pace()
        for key, new in plan.writes.items():
            if (old_size := len(plan.base[key].state)) > RECORD_BYTES:  # the limit of a commit ignores old states
                await pace.spend(old_size)
            narrow.update(narrowing.of_write(key, plan.base[key].state, new.state))
        if narrow == tables or len(narrow) > NARROW_MAX:
            return Advance(tables)
        if (self._alike is None or self._alike.member != member) and self._now() >= self._list_at:
            await self._list_clients(member, narrowing.signature)
        if (alike := self._alike) is None or alike.member != member:
            return Advance(tables)
        if unmoved := [*tables - alike.moved]:  # if every process advanced them, each would void all proofs once more
            for guard, value in (await self._read_guards(unmoved, is_current=False))[1].items():
                if value is not None and value[1] != 0 and value[4] > alike.clients.pzxid:
                    alike.moved.add(guard)
        return Advance(narrow | (tables - alike.moved), (self.clients_path, alike.clients.version))

    def note_saved(self, advance: Advance) -> None:
        """Note that a commit has applied."""
        if advance.clients is not None and self._alike is not None:
            self._alike.moved.update(guard for guard in advance.guards if guard < GUARDS)

    def forget_clients(self) -> None:
        """List the clients again before the next narrow commit."""
        # Each narrow commit checks the version of the clients, so a watch on them would add nothing.
        self._alike, self._list_at = None, 0.0

    async def _list_clients(self, member: Member, signature: str) -> None:
        self._alike, self._list_at = None, self._now() + _LISTING_S
        try:
            names, stat = await self._cell.children_stat(self.clients_path, timeout=REQUEST_S)
        except SynodError:  # the commit meets the same trouble, and reports it
            return
        own = f"{WITH_TABLES}{signature}."
        others = [name for name in names if name.startswith(WITH_TABLES) and not name.startswith(own)]
        if not others:
            self._alike, self._is_mixed = _Alike(member, stat, set()), False
        elif not self._is_mixed:
            self._is_mixed, self._warn_at = True, self._now() + _MIXED_WARNING_S
        elif self._now() >= self._warn_at:
            self._warn_at = self._now() + 6 * _MIXED_WARNING_S
            _log.warning(
                "transactions with queries or unique values are slow on busy tables, because another process has other "
                "indexes or another version of synod. Restart or stop that instance or script. Its znode is %s/%s.",
                *(self.clients_path, others[0]),
            )

    # -- their znodes ---------------------------------------------------------------------------------

    def exist(self, guards: Collection[int]) -> bool:
        """Return whether these guards are known to exist."""
        return self._directories.issuperset(map(_directory_of, guards))

    async def create(self, guards: Collection[int]) -> None:
        """Create those of the guards that are missing."""
        if self.exist(guards):
            return
        try:
            self._directories.update(await self._cell.children(self.root, timeout=REQUEST_S))
        except NoNode:
            await self._cell.ensure_path(self.root, timeout=REQUEST_S)
        wanted, blocks = {*map(_directory_of, guards)}, {*map(_directory_of, VALUE_GUARDS[::_BLOCK])}
        if len(blocks & self._directories) >= _LAZY_BLOCKS:
            wanted |= blocks
        missing = wanted - self._directories
        for error in await asyncio.gather(*map(self._create_directory, sorted(missing)), return_exceptions=True):
            if error is not None:
                raise error

    async def _create_directory(self, name: str) -> None:
        if name.startswith("n"):
            children = [f"{number:02x}" for number in range(_BLOCK)]
        else:
            children = [f"{kind}-{number}" for kind in ("made", "gone") for number in range(STAMPS)]
        paths = [f"{self.root}/{name}", *(f"{self.root}/{name}/{child}" for child in children)]
        with contextlib.suppress(NodeExists):
            await self._cell.multi([*map(Create, paths)], timeout=REQUEST_S)
        self._directories.add(name)

    def forget_znodes(self) -> None:
        """Forget which guards exist, because a command or an operator may have deleted them."""
        self._directories.clear()


def _versions(member: Member, found: Mapping[int, Found]) -> dict[int, object]:
    """A guard that does not exist yet is created with version 0."""
    return {guard: (member, value[1] if value else 0) for guard, value in found.items()}


def _directory_of(guard: int) -> str:
    return f"{guard:03x}" if guard < GUARDS else f"n{guard // _BLOCK:02x}"


def _limit_guards(searches: Sequence[Search]) -> None:
    if len(searches) > 1 and len(guards_of(searches)) > NARROW_MAX:
        for search in searches:
            search.proof.widen()
