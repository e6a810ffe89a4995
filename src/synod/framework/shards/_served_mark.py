"""A znode that tells a service whose instances have all died from one that was stopped on purpose.

Each instance under a server keeps the znode in place, and deletes it when it is told to stop. The remaining instances create it
again. So the znode outlasts the last instance only if that instance has crashed, hung or lost the cell.
"""

import asyncio
import contextlib
from typing import Final

from synod.base import NodeExists, SynodError
from synod.client import Cell
from synod.client._internal import waiting
from synod.formats.services import SERVED_MARK

RETRY_S: Final = 1.0


async def keep_served_mark(cell: Cell, service_path: str) -> None:
    """Create the mark whenever it is missing."""
    path = f"{service_path}/{SERVED_MARK}"
    while not cell.is_closed:
        with contextlib.suppress(SynodError), waiting.event_queue(cell, path) as events:
            while True:
                if await cell.exists(path, watch=events.put) is None:
                    with contextlib.suppress(NodeExists):
                        await cell.create(path)
                await events.wait()
        await asyncio.sleep(RETRY_S)


async def remove_served_mark(cell: Cell, service_path: str) -> None:
    """Delete the mark, after `keep_served_mark` was canceled. This does not wait long for the cell."""
    with contextlib.suppress(SynodError):
        await cell.delete(f"{service_path}/{SERVED_MARK}", timeout=waiting.REPLY_GRACE_S)
