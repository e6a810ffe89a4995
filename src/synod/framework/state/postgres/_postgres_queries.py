"""How PostgreSQL vouches for the queries of transactions.

    the transaction            its queries
    -------------------------  -----------------------------------------------------------------------------------------
    writes                     are repeated by its commit, which first locks the guards of their tables
    writes no record           are repeated in one snapshot with its keys, without a lock on a guard
    has a slow query, or the   are *guarded*: this process reads the guards and repeats the queries, and the commit fails
    database lacks functions   if a guard has moved since

A commit skips the repetition if no guard has moved since before its queries, and none of their records can expire.

The writers of a table wait while a commit repeats queries, so the server gives up after `LOCKED_S`, and the slowest queries become
guarded. Only that verdict makes a query slow. The time that this process measures includes its own load and the network, and under
load it would make all queries guarded, when that hurts most. It only spares the next queries of the same form another attempt.
"""

import asyncio
import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from synod.base import NotApplied, UserError
from synod.client import Unavailable
from synod.framework.state import Conflict
from synod.framework.state.commit import (
    Backend,
    QueriesChanged,
    ReadGuards,
    Search,
    Statement,
    Versioned,
    are_unchanged,
    confirm_proofs,
    forget_expiring,
    prepare_proofs,
    voided_proofs,
)
from synod.framework.state.models import EMPTY

from ._postgres_checks import CALL_CHANGED, CREATE_FUNCTIONS, HAS_FUNCTIONS, TABLE_BYTES, arguments_of
from ._postgres_guards import Version
from ._postgres_save import ABSENT, ROW_CHANGED, TOO_SLOW
from ._postgres_store import IS_HERE, PostgresStore
from ._postgres_tables import IS_LIVE, id_of

_log = logging.getLogger("synod.state")

LOCKED_S: Final = 0.2
UNLOCKED_S: Final = 1.5
"""The server's time for repeating the queries of one statement, with and without locked guards."""

_SLOW_FORM_S: Final = 60.0
"""How long the form of a slow query is remembered. Its index may have been built by then."""

_INSTALL_AGAIN_S: Final = 60.0

_REPEAT: Final = f"SELECT coalesce({CALL_CHANGED.format('$3', '$4')}, '{{{TOO_SLOW}}}'), {TABLE_BYTES} {IS_HERE}"
_COUNT_KEY: Final = (
    f"SELECT count(*) FROM synod_state WHERE name = $1 AND id = $2 AND {IS_LIVE} AND $3 IN ('', write_id)"
)


class TooSlow(Exception):
    """The server has given up repeating some queries, and has changed nothing. Some of them are guarded now."""


class PostgresQueries:
    """The `QueryChecks` of a state in PostgreSQL.

    Attributes:
        versions: reads guards.
        known: the latest known version of some guards. A query that begins later holds at that version.
        has_functions: whether the database has those of `_postgres_checks`. None until `install` has looked.
        table_bytes: the size of `synod_state`, as of the latest statement that had queries to repeat.
    """

    def __init__(self, backend: Backend, store: PostgresStore, read: ReadGuards) -> None:
        self._backend, self._store, self.versions = backend, store, read
        self.known: dict[int, Version] = {}
        self.has_functions: bool | None = None
        self.table_bytes = 0
        self._next_install_at = math.inf
        self._slow_until: dict[str, float] = {}  # by the text of a statement

    async def install(self) -> None:
        """Create the functions unless they exist. After a failure, warn once, and try again from time to time."""
        now = asyncio.get_running_loop().time()
        if self.has_functions or (self.has_functions is False and now < self._next_install_at):
            return
        self._next_install_at = now + _INSTALL_AGAIN_S
        database = self._store.rows.database
        [[exist]] = await self._store.fetch("a table", f"SELECT {HAS_FUNCTIONS} {IS_HERE}")
        try:
            if not exist:
                await database.read(CREATE_FUNCTIONS)
            self.has_functions = True
        except Unavailable:
            raise
        except NotApplied as error:
            if self.has_functions is None:
                _log.warning(
                    "transactions with queries of %s are slow on busy tables, because the SQL functions synod_v3_* "
                    "could not be created. Grant this role CREATE on the schema, or start one instance as the owner of "
                    "the table synod_state. (%s)",
                    self._store.rows.name,
                    error,
                )
            self.has_functions = False

    def note_failure(self, error: NotApplied) -> None:
        """Look for the functions again after an error that may mean that they are gone, as in a restored database."""
        if self.has_functions and isinstance(error, UserError):
            self.has_functions = None

    # -- QueryChecks ----------------------------------------------------------------------------------

    async def run(self, search: Search) -> None:
        """Run a query."""
        proof, now = search.proof, asyncio.get_running_loop().time
        if not proof.may_expire and search.guard in self.known:
            proof.versions = {search.guard: self.known[search.guard]}
        began = now()
        await search.run()
        if (statement := proof.statement) is not None:
            statement.took_s = now() - began
            statement.is_slow = statement.took_s > LOCKED_S and began < self._slow_until.get(statement.sql, began)

    async def prepare(self, searches: Sequence[Search]) -> None:
        """Repeat the guarded queries whose guards have moved."""
        await self.install()
        _, guarded = self.split(searches)
        forget_expiring(guarded)
        await prepare_proofs(guarded, self.versions)

    async def are_current(self, reads: Mapping[str, Versioned], searches: Sequence[Search]) -> bool:
        """Find a moment at which the keys and the repeated queries hold. Then read the guards of the other queries."""
        if searches:
            await self.install()
        repeated, guarded = self.split(searches)
        if repeated:
            try:
                await self._repeat(reads, repeated)
            except TooSlow:
                await self.prepare(searches)
                return await self.are_current(reads, searches)
            except QueriesChanged:
                raise
            except Conflict:
                return False
            return not await self.disturbed(guarded)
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
        await confirm_proofs(searches, self.versions)

    async def disturbed(self, searches: Sequence[Search]) -> list[Search]:
        """Return the guarded queries whose guards have moved."""
        _, guarded = self.split(searches)
        return await voided_proofs(guarded, self.versions)

    # -- repetition -----------------------------------------------------------------------------------

    def split(self, searches: Iterable[Search]) -> tuple[dict[Search, Statement], list[Search]]:
        """Return the queries that the server repeats, with their statements, and the guarded queries."""
        repeated, guarded = {}, []
        for search in searches:
            statement = search.proof.statement
            if self.has_functions and statement is not None and not statement.is_slow:
                repeated[search] = statement
            else:
                guarded.append(search)
        return repeated, guarded

    def under_lock(self, repeated: Mapping[Search, Statement]) -> tuple[str, str]:
        """Return the arguments with which `synod_v3_changed` checks queries while their guards are locked."""
        return arguments_of(enumerate(repeated.values()), LOCKED_S, self.table_bytes)

    def in_snapshot(self, reads: Mapping[str, Versioned], repeated: Mapping[Search, Statement]) -> tuple[str, str]:
        """Return the arguments with which `synod_v3_changed` checks that keys and queries hold at one moment."""
        statements = [*enumerate(repeated.values())]
        for key, versioned in reads.items():
            write_id, count = (b"", 0) if versioned.version == ABSENT else (versioned.version, 1)
            statements.append(
                (ROW_CHANGED, Statement(_COUNT_KEY, (self._store.rows.name, id_of(key), write_id), count))
            )
        return arguments_of(statements, UNLOCKED_S, self.table_bytes)

    async def _repeat(self, reads: Mapping[str, Versioned], repeated: Mapping[Search, Statement]) -> None:
        arguments = self.in_snapshot(reads, repeated)
        try:
            [[refusal, self.table_bytes]] = await self._store.fetch("a table", _REPEAT, *arguments)
        except NotApplied as error:
            self.note_failure(error)
            raise
        self.raise_refusal(refusal, repeated)

    def raise_refusal(self, refusal: Sequence[int], repeated: Mapping[Search, Statement]) -> None:
        """Raise `Conflict`, `QueriesChanged` or `TooSlow`, unless the server has found no reason to refuse."""
        if ROW_CHANGED in refusal:
            raise Conflict("a key, a response or a call has changed")
        if TOO_SLOW in refusal:
            self._guard_slowest([*repeated.values()])
            raise TooSlow
        if refusal:
            searches = [*repeated]
            raise QueriesChanged({searches[number]: None for number in refusal})

    def _guard_slowest(self, statements: Sequence[Statement]) -> None:
        now = asyncio.get_running_loop().time()
        slowest = max(statements, key=lambda statement: statement.took_s)
        for statement in statements:
            statement.is_slow = statement.sql == slowest.sql
        self._slow_until = {sql: until for sql, until in self._slow_until.items() if until > now}
        self._slow_until[slowest.sql] = now + _SLOW_FORM_S
