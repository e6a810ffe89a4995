"""When a process creates the functions and indexes of `_view_postgres_schema`.

    process                            functions           indexes
    ---------------------------------  ------------------  ----------------------------------------------------
    an instance                        at its start        at its start
    one whose tables declare no index  at its start        after its first query, because it may never have one
    a script that runs transactions    at its first query  once it has both queried and begun a transaction
    any other script                   at its first query  never

An instance creates the functions so that scripts with a read-only role can query. A script builds indexes because it may import
records before any instance knows their table, and each of its queries would then read all earlier records.

Whatever is wrong here, a process starts and saves state: without indexes, queries are slow, and without functions, they fail.
"""

import asyncio
import contextlib
import logging
import math
from typing import Final

from synod.base import SynodError
from synod.framework.state.location import LocatedStore
from synod.framework.state.postgres import RENEWAL_S

from ._view_postgres_schema import QuerySchema

_log = logging.getLogger("synod.state")

_BUILD_WAIT_S: Final = 2.0
"""How long a script waits for its indexes, once. That is ample for a new table, so that even a short script leaves them complete.
If a script ends during a longer build, the server finishes the current index, and the next script builds the next."""

_UNFINISHED: Final = (
    "the build is not finished yet. It waits for all older transactions of the database. If this script keeps one open, as for "
    "a cursor, start an instance of the service before you run the script."
)


def _warn(schema: QuerySchema, reason: str) -> None:
    if schema.is_upgrading:
        effect = "still use the indexes of 0.11.0, and are slow or fail where they meet very large numbers or times with offsets"
    elif schema.is_installed:
        effect = "are slow without their indexes"
    else:
        effect = "do not work yet"
    _log.warning("the queries of %s %s: %s", schema.name, effect, reason)


class InstanceUpkeep:
    """Keeps the functions and indexes of an instance in place.

    Args:
        is_lazy: whether no table declares an index.

    Attributes:
        is_loaded: set after the first attempt, even if it has failed.
    """

    def __init__(self, schema: QuerySchema, *, is_lazy: bool) -> None:
        self._schema, self._is_lazy = schema, is_lazy
        self._has_query = asyncio.Event()
        self.is_loaded = asyncio.Event()

    async def run(self) -> None:
        """Build and renew the indexes until the task is canceled."""
        if self._is_lazy:
            try:
                await self._schema.install()
            except SynodError as error:  # a query tries again, and raises the error
                _log.info("queries of the tables of %s do not work yet: %s", self._schema.name, error)
            self.is_loaded.set()
            if not self._schema.is_upgrading:
                await self._has_query.wait()
        warned = ""
        while True:
            try:
                await self._schema.maintain()
                warned = ""
            except SynodError as error:
                if str(error) != warned:
                    _warn(self._schema, str(error))
                    warned = str(error)
            self.is_loaded.set()
            await asyncio.sleep(RENEWAL_S)

    async def before_query(self) -> None:
        """Raise `SynodError` if queries cannot work."""
        self._has_query.set()
        if not self._schema.is_installed:
            await self._schema.install()


class ScriptUpkeep:
    """Keeps the functions and indexes of a script in place.

    Args:
        located: the store that the script joins for its first transaction.

    Attributes:
        is_loaded: always set, because each query prepares what it needs.
    """

    def __init__(self, schema: QuerySchema, located: LocatedStore) -> None:
        self._schema, self._located = schema, located
        self._inspect_at = -math.inf
        self._wait_until = -math.inf
        self._warned = ""
        self._needs_indexes, self._has_tried = asyncio.Event(), asyncio.Event()
        self.is_loaded = asyncio.Event()
        self.is_loaded.set()

    async def run(self) -> None:
        """Build and renew the indexes, from when the script needs them until the task is canceled."""
        try:
            await self._needs_indexes.wait()
        except asyncio.CancelledError:
            # All queries have preceded the first transaction. The next run of the script would repeat them on more records.
            if self._located.member is not None and not self._schema.has_indexes:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._maintain(), _BUILD_WAIT_S)
            raise
        while True:
            await self._maintain()
            self._has_tried.set()
            await asyncio.sleep(RENEWAL_S)

    async def _maintain(self) -> None:
        try:
            await self._schema.maintain_for_script()
        except SynodError as error:
            self._warn_once(str(error))

    def _warn_once(self, reason: str) -> None:
        if not self._schema.has_indexes and reason != self._warned:
            _warn(self._schema, reason)
            self._warned = reason

    async def before_query(self) -> None:
        """Raise `SynodError` if queries cannot work. Wait briefly for the first build."""
        schema, now = self._schema, asyncio.get_running_loop().time
        if not schema.is_installed or now() >= self._inspect_at:
            self._inspect_at = now() + RENEWAL_S  # other processes build and drop indexes
            await schema.install(is_minimal=True)
        if self._located.member is not None and not self._needs_indexes.is_set():
            self._needs_indexes.set()
            self._wait_until = now() + _BUILD_WAIT_S
        if not schema.has_indexes and now() < self._wait_until:
            try:
                async with asyncio.timeout_at(self._wait_until):
                    await self._has_tried.wait()
            except TimeoutError:
                self._warn_once(_UNFINISHED)
