"""Publishes in the cell why this machine serves no requests. It has no instance that could do so.

The report is an ephemeral znode. The supervisor has a session only while it has something to report.
"""

import asyncio
import os
import secrets
import socket
from typing import Final

from synod.base import SynodError
from synod.client import connect
from synod.formats.services import REFUSALS_PATH, Refusal
from synod.runtime.background import reported
from synod.runtime.log_writer import log_stalled_s

from ._logging import log

CHECK_S: Final = 2.0
"""Time before the first report, and between two checks of it."""


class RefusalReport:
    """The report of one supervisor, in the cell at `hosts`."""

    def __init__(self, hosts: str, *, service: str = "", address: str = "") -> None:
        self._hosts = hosts
        self._refusal = Refusal(socket.gethostname(), os.getpid(), "", service, address=address)
        self._task: asyncio.Task[None] | None = None
        self._lingers_s = 0.0
        self._withdrawal: asyncio.TimerHandle | None = None

    @property
    def is_active(self) -> bool:
        """Whether there is a failure to report, or one that lingers."""
        return self._task is not None

    def update(self, *, service: str, refused: int) -> None:
        """Set the name of the service and the number of 503s, for the current report and for later ones."""
        self._refusal = self._refusal._replace(service=service, refused=refused)

    def publish(self, reason: str, *, lingers_s: float = 0.0, is_out_of_memory: bool = False) -> None:
        """Report a reason until `withdraw`.

        Args:
            reason: any client can read it, so it must not quote the application.
            lingers_s: for how long the report stays after `withdraw`, because the failure may return.
            is_out_of_memory: whether the kernel has killed the instance for lack of memory.
        """
        if self._withdrawal is not None:
            self._withdrawal.cancel()
        self._withdrawal, self._lingers_s = None, lingers_s
        self._refusal = self._refusal._replace(reason=reason, is_out_of_memory=is_out_of_memory)
        if self._task is None:
            self._task = reported("the report of this machine's failure", asyncio.create_task(self._repeat()))

    def withdraw(self) -> None:
        """Remove the report, if there is one."""
        if not self._lingers_s:
            self._end()
        elif self._withdrawal is None:
            self._withdrawal = asyncio.get_running_loop().call_later(self._lingers_s, self._end)

    def _end(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.cancel()

    async def _repeat(self) -> None:
        is_logged = False
        while True:
            await asyncio.sleep(CHECK_S)
            try:
                await self._keep()
            except SynodError as error:
                if not is_logged:
                    log.warning(
                        "`synod doctor` cannot show this failure until this process can write to %s in the cell: %s",
                        REFUSALS_PATH,
                        error,
                    )
                is_logged = True

    async def _keep(self) -> None:
        path = f"{REFUSALS_PATH}/{secrets.token_hex(8)}"
        async with connect(self._hosts) as cell:
            await cell.create(path, self._encoded(), ephemeral=True, makepath=True)
            while True:
                await asyncio.sleep(CHECK_S)
                stored, _ = await cell.get(path)  # raises after the session has expired
                if stored != self._encoded():
                    await cell.set(path, self._encoded())

    def _encoded(self) -> bytes:
        """An application that writes to a full log hangs, and that log cannot tell why."""
        if log_stalled_s() < CHECK_S:
            return self._refusal.encode()
        reason = f"{self._refusal.reason}. Nothing reads this machine's log, so restart journald or the log shipper"
        return self._refusal._replace(reason=reason).encode()
