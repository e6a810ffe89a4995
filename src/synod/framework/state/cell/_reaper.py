"""Deletes stored responses when their time is over.

Their znodes have a time to live, but the cell deletes at most 1,000 expired znodes per second, which would limit the rate
of requests with an idempotency key. So each process deletes the responses that it has stored itself, in batches. The time
to live is longer, and only cleans up after a process that has stopped.
"""

import asyncio
import contextlib
from collections import defaultdict, deque
from typing import Final

from synod.base import BadVersion, NoNode, SynodError
from synod.client import Cell
from synod.framework.state.commit import Slot
from synod.wire import Delete

GRACE_S: Final = 20.0
"""How much longer than a response its znode may live."""

_BATCH_MAX: Final = 250
"""Maximum number of deletions in one transaction, during which a replica applies nothing else."""


class ResponseReaper:
    """The responses that this process has stored, in the order in which they expire.

    Args:
        cell: a started client.
    """

    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self._loop = asyncio.get_running_loop()
        self._by_lifetime: defaultdict[float, deque[tuple[float, Slot]]] = defaultdict(deque)

    def add(self, slot: Slot) -> None:
        """Note a response that has just been stored. It is deleted unless another attempt has stored it again."""
        self._by_lifetime[slot.kept_s].append((self._loop.time() + slot.kept_s, slot))

    async def reap(self) -> None:
        """Delete the responses that are due."""
        for waiting in tuple(self._by_lifetime.values()):
            while waiting and waiting[0][0] <= (now := self._loop.time()):
                batch: list[Delete] = []
                while waiting and waiting[0][0] <= now and len(batch) < _BATCH_MAX:
                    due, slot = waiting.popleft()
                    if now - due < GRACE_S / 2:  # later, the znode may be that of a newer request with the same key
                        batch.append(Delete(slot.path, slot.version))
                if batch:
                    with contextlib.suppress(SynodError):  # the time to live takes care of them
                        await self._delete(batch)

    async def _delete(self, batch: list[Delete]) -> None:
        try:
            await self._cell.multi(batch, timeout=GRACE_S / 4)
        except NoNode, BadVersion:  # one such znode fails the whole transaction
            await asyncio.gather(*(self._cell.multi([deletion]) for deletion in batch), return_exceptions=True)
