"""Searches the records for values that the indexes of 0.11.0 misplace, while queries still use those indexes.

Such an index cannot tell 2**63 from None, so no query can rule these values out without reading its whole table. Most tables
have none. For a field that has one, queries go without the previous indexes (`ViewSpec.queried`), and are exact or time out.

A process knows at once of the records that its transactions save. It knows of others after its next pass over the records.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from synod.base import SynodError
from synod.framework.state.bulk import PAGE_ROWS
from synod.framework.state.postgres import IS_LIVE, PostgresRows
from synod.framework.state.queries import ViewSpec

from ._view_postgres_sql import misjudged_values_of

_PAUSE_S_MIN: Final = 1.0
_PAUSE_FACTOR: Final = 10
"""A pause is this many times as long as the pass before it, which bounds the load on the database."""


class MisjudgedValues:
    """Fills `ViewSpec.misjudged` for the views that are upgrading."""

    def __init__(self, specs: Sequence[ViewSpec], rows: PostgresRows) -> None:
        self._rows = rows
        self._conditions = {
            (spec, field): condition
            for spec in specs
            for field, condition in misjudged_values_of(spec, rows.name, "page").items()
        }
        self._last_id = b""

    async def search_page(self, specs: Sequence[ViewSpec]) -> bool:
        """Search the next records of some views, and return whether the pass has more."""
        wanted = [(spec, field) for spec, field in self._conditions if spec in specs and field not in spec.misjudged]
        if not wanted:
            return False
        sql = f"""
            WITH page AS MATERIALIZED (
                SELECT name, id, key, value FROM synod_state WHERE name = $1 AND id > $2 AND {IS_LIVE} ORDER BY id LIMIT {PAGE_ROWS}
            )
            SELECT (SELECT id FROM page ORDER BY id OFFSET {PAGE_ROWS - 1}), ARRAY[{", ".join(map(self._conditions.__getitem__, wanted))}]
        """  # noqa: S608 -- from the declaration
        [[last_id, findings]] = await self._rows.database.read(sql, self._rows.name, self._last_id)
        for (spec, field), is_found in zip(wanted, findings, strict=True):
            if is_found:
                spec.misjudged.add(field)
        self._last_id = last_id or b""
        return last_id is not None

    async def run(self, specs: Sequence[ViewSpec]) -> None:
        """Pass over the records again and again, until none of these views is upgrading."""
        now = asyncio.get_running_loop().time
        while upgrading := [spec for spec in specs if spec.is_upgrading]:
            began = now()
            with contextlib.suppress(SynodError):  # the next pass continues where this one has failed
                while await self.search_page([spec for spec in upgrading if spec.is_upgrading]):
                    pass
            await asyncio.sleep(max(_PAUSE_S_MIN, _PAUSE_FACTOR * (now() - began)))
