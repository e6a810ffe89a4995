"""Keeps a summary of the stored calls in PostgreSQL in the cell, for the dashboard, `synod doctor` and the metrics.

The report is persistent, because calls matter most when no instance is left to run them. There is no election: an
instance writes the report if nobody else has done so since its last check, and once more when it stops.
"""

import asyncio
import contextlib
import logging
from typing import Final

from synod.base import NodeExists, NoNode, SynodError
from synod.client import Cell
from synod.client._internal import clock_here, start_loop
from synod.formats.state import (
    BEFORE_ERROR,
    CALL_OVERDUE_MS,
    CALL_REPORT,
    CALLS_LISTED_MAX,
    FAILED_SUFFIX,
    FUNCTION_AT,
    FUNCTION_BYTES_MAX,
    GROUPS_MAX,
    HAS_CALLS,
    MESSAGES_MAX,
    SET_ASIDE_MS,
    CallSummary,
    CountedCalls,
    Layout,
    StoredCall,
    call_groups,
    describe_call,
)
from synod.framework.state.commit import read_functions

from ._postgres_calls import PostgresCalls
from ._postgres_tables import PostgresRows

_log = logging.getLogger("synod.state")

REPORT_S: Final = 10.0
"""Time between two reports, each of which reads all of the service's calls."""

_LAST_REPORT_S: Final = 2.0
"""Maximum time by which the last report delays a shutdown."""

_IS_FAILING: Final = f"substr(value, length(value) - {len(FAILED_SUFFIX) - 1}) = '{FAILED_SUFFIX.decode()}'"
"""`StoredCall.has_failed` in SQL."""

_IS_SET_ASIDE: Final = f"call >= '{StoredCall.name_of(SET_ASIDE_MS)}'"

_GROUPS: Final = f"""
    SELECT max(call), count(*), count(*) FILTER (WHERE call < $2), count(*) FILTER (WHERE is_failing),
        count(*) FILTER (WHERE {_IS_SET_ASIDE})
    FROM (
        SELECT call, {_IS_FAILING} AS is_failing, ntile(100) OVER (ORDER BY call) AS part
        FROM synod_state_calls WHERE name = $1
    ) AS calls GROUP BY part ORDER BY part
"""  # noqa: S608 -- only constants

_FIRST: Final = f"""
    (SELECT call, value FROM synod_state_calls WHERE name = $1 AND {_IS_FAILING}
        ORDER BY {_IS_SET_ASIDE} DESC, substr(call, 15) LIMIT $2)
    UNION ALL
    (SELECT call, value FROM synod_state_calls WHERE name = $1 AND NOT {_IS_FAILING} ORDER BY call LIMIT $2)
"""  # noqa: S608 -- only constants

_ERROR_BYTES_MAX: Final = 2_000
"""More than the longest error takes in JSON."""

_BY_ERROR: Final = f"""
    WITH calls AS (
        SELECT call,
            split_part(split_part(encode(substr(value, {FUNCTION_AT + 1}, {FUNCTION_BYTES_MAX}), 'escape'), '/', 1), '"', 1) AS task,
            CASE WHEN {_IS_FAILING} THEN reverse(split_part(
                reverse(encode(substr(value, length(value) - {_ERROR_BYTES_MAX}), 'escape')), reverse('{BEFORE_ERROR.decode()}'), 1
            )) ELSE '' END AS error
        FROM synod_state_calls WHERE name = $1
    ), by_message AS (
        SELECT task, error, min(call) AS call, count(*) AS calls,
            count(*) OVER (PARTITION BY task, split_part(error, ':', 1)) > {MESSAGES_MAX} AS is_mixed
        FROM calls GROUP BY task, error
    ), counted AS (
        SELECT min(call) AS call, sum(calls)::bigint AS calls, is_mixed FROM by_message
        GROUP BY task, is_mixed, CASE WHEN is_mixed THEN split_part(error, ':', 1) ELSE error END
        ORDER BY min(error) = '', 2 DESC LIMIT {MESSAGES_MAX * GROUPS_MAX}
    )
    SELECT value, calls, is_mixed FROM counted JOIN synod_state_calls USING (call) WHERE name = $1
"""  # noqa: S608 -- only constants
"""`CallCounter` in SQL. It returns more than `GROUPS_MAX` rows, because errors that differ only in a secret are merged later."""


class CallReport:
    """The report of one service."""

    def __init__(self, cell: Cell, layout: Layout, rows: PostgresRows) -> None:
        self._cell = cell
        self._layout = layout
        self._rows = rows
        self._table = PostgresCalls(rows.database, rows.name)
        self._path = f"{layout.root}/{CALL_REPORT}"
        self._zxid = 0  # of the report that this process last saw or wrote
        self._has_failed = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Keep the report current."""
        self._task = start_loop(self._cell, f"the count of the tasks of {self._layout.name}", self._repeat)

    async def close(self) -> None:
        """Write a last report, if the cell and the database respond."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            if self._cell.state == "connected":
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.refresh(), _LAST_REPORT_S)

    async def _repeat(self) -> None:
        while True:
            await asyncio.sleep(REPORT_S)
            await self.refresh(takes_turns=True)

    async def refresh(self, *, takes_turns: bool = False) -> None:
        """Update the report of a service that has sent calls. The first of a series of failures is logged."""
        try:
            stat = await self._cell.exists(self._path)
            if takes_turns and stat is not None and stat.mzxid != self._zxid:
                self._zxid = stat.mzxid
            elif stat is not None or await self._cell.exists(f"{self._layout.root}/clients/{HAS_CALLS}"):
                await self._write(await self._summary())
        except SynodError as error:
            if not self._has_failed:
                _log.warning(
                    "the tasks of %s could not be counted: %s. The dashboard and the metrics keep the last "
                    "counts. Check the database and the cell.",
                    self._layout.name,
                    error,
                )
            self._has_failed = True
        else:
            self._has_failed = False

    async def _summary(self) -> CallSummary | None:
        """Return None if no calls are pending."""
        read, name = self._rows.database.read, self._rows.name
        overdue_before = StoredCall.name_of(clock_here().wall_ms() - CALL_OVERDUE_MS)
        if not await self._table.exists() or not (groups := await read(_GROUPS, name, overdue_before)):
            return None
        _, pending, overdue, failing, set_aside = zip(*groups, strict=True)
        functions, _ = await read_functions(self._cell, self._layout.name)
        first = await read(_FIRST, name, CALLS_LISTED_MAX)
        return CallSummary(
            pending=sum(pending),
            overdue=sum(overdue),
            failing=sum(failing),
            set_aside=sum(set_aside),
            due=[(StoredCall(last).due_ms, count) for last, count, *_ in groups if StoredCall.is_name(last)],
            calls=[call for stored, value in first if (call := describe_call(stored, value, functions))],
            groups=call_groups([CountedCalls(*row) for row in await read(_BY_ERROR, name)], functions),
        )

    async def _write(self, summary: CallSummary | None) -> None:
        exists = await self._cell.exists(self._path) is not None
        with contextlib.suppress(NoNode, NodeExists):  # another instance has just done the same
            if summary is None:
                if exists:
                    await self._cell.delete(self._path)
                return
            if not exists:
                acl, _ = await self._cell.get_acl(self._layout.root)  # keys and errors may be confidential
                await self._cell.create(self._path, acl=acl)
            self._zxid = (await self._cell.set(self._path, summary.encode())).mzxid
