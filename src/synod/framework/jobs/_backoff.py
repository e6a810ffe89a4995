"""The backoff after an error from the cell. Jobs retry indefinitely, so that they survive any outage."""

import asyncio
import logging
from typing import Final

from synod.base import SessionExpired, SynodError
from synod.client._internal import waiting
lazy from synod.client import Cell

_log = logging.getLogger("synod.jobs")

REFUSED_S: Final = 10.0
"""Pause before the next attempt after the cell has refused a request for a reason that stays, such as an ACL."""


async def pause_after(cell: Cell, error: SynodError, what: str) -> None:
    """Return when a request that failed with `error` may be sent again.

    Args:
        cell: the client.
        error: of the request.
        what: names the request's subject in the log.
    """
    if isinstance(error, (SessionExpired, *waiting.TRANSIENT_ERRORS)):
        try:
            await waiting.backoff(cell, error)
        except SynodError as final:
            error = final
        else:
            return
    _log.error("%s: the cell rejected a request; retrying in %.0f s: %s", what, REFUSED_S, error)
    await asyncio.sleep(REFUSED_S)
