"""Log messages that explain why a `synod.fenced` block has failed. Each message names the remedy."""

import logging
import time
from typing import Final

from ._block import Block

logger = logging.getLogger("synod.stores")

_QUIET_S: Final = 60.0
"""Minimum time between two messages about the same mistake at the same place, in seconds."""

_logged_at: Final[dict[tuple[str, str], float]] = {}
"""When each mistake was last logged. The keys are places in the code and names of services, so this stays small."""


def _is_due(mistake: str, place: str) -> bool:
    now, last = time.monotonic(), _logged_at.get((mistake, place))
    if last is not None and now - last < _QUIET_S:
        return False
    _logged_at[mistake, place] = now
    return True


def report_other_cell(claim: Block, highest: int) -> None:
    """Report a higher token than the key's current owner has: this cell cannot have issued it."""
    assert claim.run is not None
    prefix = f"{claim.run.service}/"
    if _is_due("cell", prefix):
        logger.error(
            "This database was written under another cell: it holds token %d for %s, but the key's current owner has "
            "token %d, so writes to the key are refused as stale. The usual cause is a test, or a process without "
            "SYNOD_CELL, that used this database. Stop everything that uses the database with another cell, then run: "
            "DELETE FROM synod_fences WHERE substr(resource, 1, %d) = '%s';",
            highest,
            claim.resource,
            claim.token,
            len(prefix),
            prefix.replace("'", "''"),
        )


def warn_of_lost_connection(site: str, explanation: str) -> None:
    """Explain a driver's error in the log too, because an error handler may not print the exception's notes."""
    if _is_due("lost", site):
        logger.warning("%s: %s", site, explanation)
