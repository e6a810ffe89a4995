"""Keeps an attempt's SQL held while nobody knows whether its records were saved.

The caller gets `OutcomeUnknown` and retries. If the rows were committed then, a retry that runs again would double them. If they
were rolled back, a retry that gets the stored response would lack them. So they follow the records once the store can answer.
"""

import asyncio
import logging
from concurrent.futures import Future
from contextvars import Context
from typing import Final

from ._held_sql import HeldSql

_log = logging.getLogger("synod.state")

_WAIT_S: Final = 5.0
"""For how long a stored response waits. Its store is responding again, so only a slow hook takes that long."""

_endings: Final[set[Future[None]]] = set()


def end_when_known(sql: HeldSql) -> None:
    """End the SQL of an attempt in the background, as its latest commit turns out. Without a commit, the attempt is lost."""
    if (outcome := sql.submission.outcome) is None:
        sql.start_end(is_lost=True)
        return
    sql.leave_outer_blocks()
    ending = Context().run(asyncio.run_coroutine_threadsafe, _end(sql), outcome.get_loop())
    _endings.add(ending)
    ending.add_done_callback(_endings.discard)


async def _end(sql: HeldSql) -> None:
    was_applied = None
    try:
        was_applied = await sql.submission.was_applied()
    finally:  # also if the service stops
        if was_applied is None:
            _log.error(
                "cannot find out whether the records of a request or transaction function were saved. Its rows in "
                "Django's database are committed, so compare them with the records."
            )
        try:
            await sql.end_in_thread(is_lost=was_applied is False)
        except Exception:  # noqa: BLE001 -- the caller has its response already
            _log.exception("Django's database has failed to commit, or a hook of on_commit has raised an exception")


async def wait_for_doubtful_sql() -> None:
    """Wait for the rows of the attempts in doubt. A stored response may be that of such an attempt, and confirms its rows."""
    if _endings:
        await asyncio.wait([asyncio.shield(asyncio.wrap_future(one)) for one in _endings.copy()], timeout=_WAIT_S)
