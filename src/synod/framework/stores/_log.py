"""Log messages about mistakes that `synod.fenced` can detect but cannot correct. Each message names the remedy."""

from __future__ import annotations

import logging
import time
from typing import Final

from ._block import Block

logger = logging.getLogger("synod.stores")

_QUIET_S: Final = 60.0
"""Minimum time between two messages about the same mistake at the same place, in seconds."""

_logged_at: Final[dict[tuple[str, str], float]] = {}
"""When each mistake was last logged. The keys are places in the code and names of services, so this stays small."""


def _is_due(mistake: str, place: str, *, once: bool = False) -> bool:
    now, last = time.monotonic(), _logged_at.get((mistake, place))
    if last is not None and (once or now - last < _QUIET_S):
        return False
    _logged_at[mistake, place] = now
    return True


def warn_of_discarded_writes(site: str, *, is_repeat: bool) -> None:
    """Report a handler that ran its block again for a retry and ignored the stored answer."""
    if not _is_due("discarded", site):
        return
    if is_repeat:
        logger.warning(
            "%s: a repeated request ran this synod.fenced block again. Its writes were rolled back, but the handler never "
            "read write.answer, so the response may contain data that was not stored. Set write.answer in the block and "
            "return write.answer after it, or skip the work if write.is_repeat.",
            site,
        )
    else:
        logger.warning(
            "%s: an earlier attempt of this request committed a step with the same number or name, so the writes of this "
            "synod.fenced block were rolled back. Values computed from them, such as new ids, were not stored. Skip the "
            "work if write.was_applied, and pass results to later blocks in write.answer. In a loop whose items can differ "
            "between attempts, this drops the write of another item: name each block with step= and the item's id.",
            site,
        )


def warn_of_unnamed_loop(site: str) -> None:
    """Report a step without a name that one request passes twice. Only a retry would show the damage, so warn before one."""
    if _is_due("loop", site, once=True):
        logger.warning(
            "%s: one request has passed this synod.fenced block with final=False more than once. A retry skips as many passes "
            "as were committed, even if it works on other items. Name each pass, as in step=f'invoice-{invoice.id}'.",
            site,
        )


def warn_of_early_response(site: str) -> None:
    """Report a block that was still open when its request reported success."""
    if _is_due("early", site):
        logger.warning(
            "%s: the response was sent before this synod.fenced block had committed, so a caller can be told of success "
            "for a write that then fails. Put the block into the handler. If it is in a FastAPI dependency with yield, you "
            'can also declare that with Depends(..., scope="function").',
            site,
        )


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


def warn_of_other_database(model: type) -> None:
    """Report an object that a session writes through another engine than the one with the checked transaction."""
    name = f"{model.__module__}.{model.__qualname__}"
    if _is_due("bind", name):
        logger.warning(
            "A synod.fenced block writes %s through another engine than the session's default bind. That write is not "
            "fenced, and not atomic with the block. Use a separate session and block for each database.",
            name,
        )
