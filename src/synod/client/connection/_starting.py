"""Repeat a start that a lost connection has interrupted.

Every change of the leader breaks the connections. A start writes to the cell in many places, and must survive a crash at any
of them. So it is simpler to repeat all of it than to retry each write.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Final

from synod.base import ConnectionLoss, OutcomeUnknown
from synod.client._errors import Unavailable

START_ATTEMPTS: Final = 5

_log = logging.getLogger("synod.client")


async def start_with_retries[T](
    start: Callable[[], Awaitable[T]], what: str, *, retry_on: type[OutcomeUnknown] = ConnectionLoss
) -> T:
    """Return the result of `start`, which must close whatever it has opened when it fails.

    The attempts need no pauses, because each request waits for a connection. For a single idempotent step, pass
    `retry_on=OutcomeUnknown`, which includes timeouts. Repeating a whole start after a timeout would multiply its time limit.
    """
    for _ in range(START_ATTEMPTS - 1):
        try:
            return await start()
        except retry_on:
            pass
        except Unavailable as error:  # as which a store reports the loss of a write that has none of the user's data
            if not isinstance(error.__context__, ConnectionLoss):
                raise
        _log.warning("the connection to the cell was lost or too slow while %s was starting; trying again", what)
    return await start()
