"""Rotates the cell's CA repeatedly while other faults are injected.

It follows the steps of `synod certs new-ca`, which need neither a restart of a replica nor a new login of a client.

In each step, every replica and the clients get new files. Some replicas, chosen at random, get SIGHUP; the others must
notice the files by themselves. The next step begins when all running replicas use the new files. At the end, each replica
must present its newest certificate. The report counts the steps as `renewals`.
"""

import asyncio
import random
import time
from typing import Final

from ._certificates import Certificates
from ._history import History
from ._network import CLIENTS
from ._replicas import Replicas

PAUSE_S: Final = (0.5, 3.0)
"""Pause between two steps."""

LOOK_S: Final = 0.5
TOLD: Final = 0.5
"""Share of new certificates that a replica is told of by SIGHUP; it must notice the others by itself."""


class Renewals:
    """Replaces the certificates and the CA of a running cell, and records each step in the history.

    Args:
        seed: decides which replicas are told to reload their certificates, and when.
    """

    def __init__(self, replicas: Replicas, certificates: Certificates, history: History, seed: int) -> None:
        self._replicas = replicas
        self._certificates = certificates
        self._history = history
        self._rng = random.Random(f"{seed}/certificates")
        self._over = asyncio.Event()

    async def run(self) -> None:
        """Take one step after another until `end` is called."""
        certificates = self._certificates
        while not await self._is_over_in(self._rng.uniform(*PAUSE_S)):
            await asyncio.to_thread(certificates.advance)
            ids = [*certificates.ids, CLIENTS]
            self._rng.shuffle(ids)
            for i in ids:
                await asyncio.to_thread(certificates.renew, i)
                if i != CLIENTS and self._rng.random() < TOLD:
                    await self._replicas.reload(i)
            began = time.monotonic()
            while await self.behind():
                if await self._is_over_in(LOOK_S):
                    return
            self._history.event("renewed", seconds=round(time.monotonic() - began, 1))

    async def _is_over_in(self, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                await self._over.wait()
        except TimeoutError:
            return False
        return True

    def end(self) -> None:
        """Begin no further step."""
        self._over.set()

    async def behind(self) -> list[int]:
        """Return running replicas that do not present their newest certificate. The others read it when they start."""
        running = [i for i in self._certificates.ids if self._replicas.running(i)]
        shown = await asyncio.gather(*(self._replicas.certificate(i) for i in running))
        return [i for i, found in zip(running, shown, strict=True) if found != self._certificates.newest[i]]
