"""Finds out whether the commits of a database finish, and whether they would survive its failover.

A commit waits for the synchronous standby without a time limit, and its server process stays even if the client disconnects.
So after a statement was abandoned, no write is sent until the server shows that no commit hangs. That bounds the connections.

A server that has not reached the transaction id of an acknowledged commit has lost that commit. This can miss a loss, if other
clients use up the ids before the next check. None of the checks needs `pg_monitor`.
"""

import asyncio
import contextlib
import logging
import math
from typing import Final

from synod.base import SynodError
from synod.client import Unavailable

from ._postgres_pool import STATEMENT_S, Database

_log = logging.getLogger("synod.state")

CHECK_S: Final = 2.0
"""Time between two checks."""

LOSS_SHOWN_S: Final = 3600.0
"""How long lost writes stay a finding."""

_VIEWS: Final = ["pg_stat_activity", "pg_stat_replication", "pg_replication_slots", "pg_stat_progress_basebackup"]
_HAS_VIEWS: Final = (
    "SELECT bool_and(coalesce(has_table_privilege(to_regclass(name), 'SELECT'), false)) FROM unnest($1::text[]) AS name"
)
_SETTINGS: Final = """
    current_setting('synchronous_commit'), current_setting('synchronous_standby_names') <> '',
    txid_snapshot_xmax(txid_current_snapshot())
"""
# A logical subscriber is connected to a database. A backup has a progress row, and streams its WAL under the same name.
_STANDBYS: Final = """
    SELECT FROM pg_stat_replication AS sender JOIN pg_stat_activity AS process USING (pid)
    WHERE datid IS NULL AND sender.application_name NOT IN ('pg_basebackup', 'pg_receivewal', 'barman_receive_wal')
        AND pid NOT IN (SELECT pid FROM pg_stat_progress_basebackup)
        AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND temporary AND EXISTS (
            SELECT FROM pg_stat_progress_basebackup))
"""
_HANGING: Final = f"""
    SELECT FROM pg_stat_activity WHERE (wait_event = 'SyncRep' OR pid = ANY ($1::int[]) AND backend_xid IS NOT NULL)
        AND coalesce(query_start < now() - interval '{STATEMENT_S} s', true)
"""
_CHECK: Final = f"SELECT {_SETTINGS}, EXISTS ({_STANDBYS}), $2 AND EXISTS ({_HANGING})"
_CHECK_WITHOUT_VIEWS: Final = f"SELECT {_SETTINGS}, false, $2 AND $1::int[] IS NULL"

_STALL: Final = (
    "does not finish commits, so writes are refused until it does. Most likely its synchronous standby is down or "
    "stalled. Restore that standby, or name another in synchronous_standby_names. Otherwise check the primary's disk."
)
_LOSS: Final = (
    "has gone back in time, and has lost acknowledged writes. It has failed over to a standby that was behind, or was "
    "replaced by a copy. Check the latest writes, and use synchronous replication."
)


class Durability:
    """The checks of one database.

    Attributes:
        stall: why writes are refused, or empty.
        losses: how many times the database has gone back.
    """

    def __init__(self, database: Database) -> None:
        self.stall = ""
        self.losses = 0
        self._database = database
        self._risk = self._loss = ""
        self._lost_at = -math.inf
        self._acknowledged = 0
        self._interruptions: int | None = None  # of the database, before the latest check
        self._sql = ""

    @property
    def warning(self) -> str:
        """Why acknowledged writes were lost or could be, or empty."""
        return self._loss or self._risk

    def note_commit(self, transaction_id: int) -> None:
        """Remember a commit that the database has acknowledged."""
        self._acknowledged = max(self._acknowledged, transaction_id)

    async def admit_write(self) -> None:
        """Raise `Unavailable` while commits hang."""
        if self._is_in_doubt():
            await self.check()
        if self.stall:
            raise Unavailable(self.stall)

    async def watch(self) -> None:
        """Keep checking. A standby can be attached, and a setting changed, at any time."""
        while True:
            await asyncio.sleep(CHECK_S)
            with contextlib.suppress(SynodError):  # requests and the health check report an outage
                await self.check()

    def _is_in_doubt(self) -> bool:
        return bool(self.stall or self._database.abandoned) or self._interruptions != self._database.interruptions

    async def check(self) -> None:
        """Ask the server, and log what has changed."""
        database = self._database
        self._sql = self._sql or await self._choose_sql()
        interruptions, abandoned, acknowledged = database.interruptions, [*database.abandoned], self._acknowledged
        [[commit, waits, next_id, has_standby, hangs]] = await database.read(self._sql, abandoned, self._is_in_doubt())
        self._interruptions, now = interruptions, asyncio.get_running_loop().time()
        if not hangs and abandoned == [*database.abandoned]:
            database.abandoned.clear()
        if self.stall and not hangs:
            _log.info("PostgreSQL at %s finishes commits again", database.address)
        self.stall = self._announce(_STALL if hangs else "", self.stall)
        self._risk = self._announce(_risk_of(commit, waits=waits, has_standby=has_standby), self._risk)
        if next_id <= acknowledged <= self._acknowledged:
            self._acknowledged, self._lost_at, self._loss = 0, now, self._announce(_LOSS, "")
            self.losses += 1
        elif now - self._lost_at > LOSS_SHOWN_S:
            self._loss = ""

    async def _choose_sql(self) -> str:
        if (await self._database.read(_HAS_VIEWS, _VIEWS))[0][0]:
            return _CHECK
        views = ", ".join(_VIEWS)
        self._announce(f"is not checked for unsafe standbys and hanging commits. That needs SELECT on {views}.", "")
        return _CHECK_WITHOUT_VIEWS

    def _announce(self, problem: str, before: str) -> str:
        text = problem and f"PostgreSQL at {self._database.address} {problem}"
        if text and text != before:
            _log.warning("%s", text)
        return text


def _risk_of(commit: str, *, waits: bool, has_standby: bool) -> str:
    """`commit` is `synchronous_commit`, which only the URL can weaken, and `waits` whether the server names any synchronous standby."""
    if commit == "off" or (commit in ("local", "remote_write") and waits):
        event = {"off": "a crash", "local": "a failover"}.get(commit, "a failover after a power failure")
        return (
            f"has synchronous_commit={commit}, so {event} can lose acknowledged writes. Remove that "
            "parameter from the URL."
        )
    if has_standby and not waits:
        return (
            "has only asynchronous standbys, so a failover can lose acknowledged writes. Set "
            "synchronous_standby_names, or synchronous_mode in Patroni."
        )
    return ""
