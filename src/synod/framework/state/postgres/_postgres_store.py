"""State in PostgreSQL: its reads and its upkeep. `_postgres_commits` saves it. Reads go to the primary, so they see every commit."""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Sequence
from typing import Any, Final

from synod.base import NotApplied, SynodError, UserError
from synod.client import Cell, Unavailable
from synod.client._internal import start_loop
from synod.formats.state import Layout
from synod.framework._pace import map_keys
from synod.framework.runs import is_creation_key
from synod.framework.state import UNCHANGED, unsaved
from synod.framework.state.bulk import KEYS
from synod.framework.state.models import EMPTY

from ._postgres_batches import ReadBatches
from ._postgres_calls import PostgresCalls
from ._postgres_durability import Durability
from ._postgres_plans import rows_among
from ._postgres_protection import protect_tables
from ._postgres_tables import IS_LIVE, PostgresRows, id_of
from ._view_postgres_indexes import drop_unused

_log = logging.getLogger("synod.state")

CLEANUP_S: Final = 30.0
"""Time between two deletions of expired rows."""

_CLEANUPS_PER_INDEX_CHECK: Final = 120

_SHARED_KEYS_MAX: Final = 16
"""A read of more keys has its own statement, so that it delays no other read."""


type _Found = tuple[bytes, bytes] | None
"""The state and the write id of a key, unless it is absent."""

IS_HERE: Final = "FROM synod_state_names WHERE name = $1 AND id = $2 AND is_open"

_READ: Final = f"""
    SELECT state.id, convert_to(state.value::text, 'UTF8'), write_id FROM (SELECT {IS_HERE}) AS here
    LEFT JOIN (SELECT * FROM synod_state WHERE name = $1 AND id = $3 AND {IS_LIVE}) AS state ON true
"""

_READ_MANY: Final = f"""
    SELECT state.id, convert_to(state.value::text, 'UTF8'), write_id FROM (SELECT {IS_HERE}) AS here
    LEFT JOIN {rows_among("synod_state", "id", "$3::bytea[]")} AS state ON {IS_LIVE}
"""


class PostgresStore:
    """The states of one service or system, in PostgreSQL. Set `state_id`, then call `open`.

    Args:
        cell: the client with which the background work ends.
        rows: its rows.
        name: of the service, or `system:NAMESPACE`.
        ttl_s: how long after its last change a key is deleted; None keeps it.

    Attributes:
        state_id: the id that the database has for this state. Every statement checks it.
    """

    def __init__(self, cell: Cell, rows: PostgresRows, name: str, ttl_s: float | None = None) -> None:
        self.cell = cell
        self.rows = rows
        self.calls = PostgresCalls(rows.database, rows.name)
        self.ttl_s = ttl_s
        self.state_id = ""
        self.layout = Layout(name)
        self.durability = Durability(rows.database)
        rows.database.before_write = self.durability.admit_write
        self._tasks: list[asyncio.Task[None]] = []
        self._batches = ReadBatches(self._read_all)
        self._readers = 0

    async def open(self) -> None:
        """Start the background work."""
        await self.durability.check()
        with contextlib.suppress(UserError):  # the first send tries again, and reports the cause
            await self.calls.prepare()
        if not self.durability.stall:
            await protect_tables(self.rows.database)
        self._tasks = [
            start_loop(self.cell, f"the cleanup of {self.layout.name}", self._clean_up),
            start_loop(self.cell, f"the check of the database of {self.layout.name}", self.durability.watch),
        ]

    async def close(self) -> None:
        """Stop the background work, and close the connections."""
        for task in self._tasks:
            task.cancel()
        self.rows.database.close()

    async def _clean_up(self) -> None:
        for number in itertools.count():
            await asyncio.sleep(CLEANUP_S)
            if self.durability.stall:
                continue
            try:
                await self.rows.delete_expired()
            except SynodError as error:
                _log.warning("the expired records of %s could not be deleted yet: %s", self.layout.name, error)
            if number % _CLEANUPS_PER_INDEX_CHECK == 0:  # here, because a release may have removed its last view
                await drop_unused(self.rows.database, self.rows.name)
                await protect_tables(self.rows.database)  # those that were created after the start

    async def read(self, key: str) -> bytes:
        """Return the current state of a key. Waiting for a batch would slow down a single reader, so only further ones do."""
        self._readers += 1
        try:
            if self._readers == 1:
                [[_, state, _]] = await self.fetch(key, _READ, id_of(key))
                return state or EMPTY
            [found] = await self.read_rows(key, [key])
            return found[0] if found else EMPTY
        finally:
            self._readers -= 1

    async def read_many(self, keys: list[str]) -> list[tuple[str, bytes]]:
        """Return those of some distinct keys that have a state, each with that state."""
        rows = await self.read_rows("some records", keys)
        return [(key, found[0]) for key, found in zip(keys, rows, strict=True) if found]

    async def read_rows(self, what: str, keys: Sequence[str]) -> list[_Found]:
        """Read keys from one snapshot. `what` is for errors."""
        if len(keys) <= _SHARED_KEYS_MAX:
            return await _explained(what, self._batches.read([*map(id_of, keys)]))
        ids = await map_keys(id_of, keys)
        [found] = await _explained(what, self._read_all([ids]))
        return found

    async def _read_all(self, reads: list[list[bytes]]) -> list[list[_Found]]:
        ids = [*{row_id for read in reads for row_id in read}]
        rows = await (self._fetch(_READ, ids[0]) if len(ids) == 1 else self._fetch(_READ_MANY, ids))
        found = {row_id: (state, write_id) for row_id, state, write_id in rows}
        return [[*map(found.get, read)] for read in reads]

    async def keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the keys that start with a prefix, without reading their states."""
        async for page in self.rows.keys(prefix):
            yield page
        await self.read("all records")  # as in `pages`

    async def pages(self, prefix: str = "") -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield the keys that start with a prefix, with their states."""
        async for page in self.rows.pages(KEYS, prefix):
            yield [(row.key, row.value) for row in page]
        await self.read("all records")  # fails if the list is incomplete because the state has moved

    async def fetch(self, key: str, sql: str, *values: object) -> list[Any]:
        """Run a query that has `IS_HERE`, and that returns a row unless the state has moved. `key` is for errors."""
        return await _explained(key, self._fetch(sql, *values))

    async def _fetch(self, sql: str, *values: object) -> list[Any]:
        found = await self.rows.database.read(sql, self.rows.name, self.state_id, *values)
        if not found:
            raise self.moved()
        return found

    def moved(self) -> UserError:
        """Return the error for a read that has found the state closed or gone."""
        return unsaved(
            UserError,
            f"the data of {self.layout.name} was moved or deleted while this instance was running",
            f"Run `synod state {self.layout.name}` to see where it is, and restart the instance.",
            outcome=UNCHANGED,
        )


async def _explained[T](what: str, read: Awaitable[T]) -> T:
    """Name the caller's own data in an error. The other keys of a shared statement may be secret."""
    try:
        return await read
    except UserError:
        raise
    except NotApplied as error:
        what = "this request or task" if is_creation_key(what) else what
        cause = f"the data of {what} could not be read"
        raise unsaved(Unavailable, cause, f"Try again later. ({error})", outcome=UNCHANGED) from None
