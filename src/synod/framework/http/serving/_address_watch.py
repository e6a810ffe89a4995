"""Notices that the machine has lost the address of an instance's internal port, as after a new DHCP lease.

    the address                                                       what happens
    ----------------------------------------------------------------  -----------------------------------------
    has never been local, as with `ip_nonlocal_bind`                  nothing
    returns within `GONE_CHECKS`                                      nothing
    is gone, and a new instance would get no other one, or no cell    an error in the log
    is gone, and a new instance would get another one                 also a rolling restart, under `synod run`

A rolling restart keeps the old instances if the new ones do not start. Start with `AddressWatch.check`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from synod.base import is_loopback
from synod.formats.services import Instance
from synod.framework.directory import Directory
from synod.runtime.own_address import LOOPBACK, is_own_address

from ._supervisor import supervisor

_log = logging.getLogger("synod.service")

CHECK_S: Final = 2.0

GONE_CHECKS: Final = 5
"""After so many checks in a row, an address is gone. A restart of the network takes less time."""

RESTART_CHECKS: Final = 30
"""Minimum number of checks until a failed restart is repeated. The pause then doubles each time."""


class AddressWatch:
    """Watches the address of one instance.

    Args:
        directory: of its service.
        own: its entry.
        find_host: returns the IP address that a new instance would get.
    """

    def __init__(self, directory: Directory, own: Instance, find_host: Callable[[], Awaitable[str]]) -> None:
        self._directory = directory
        self._own = own
        self._host = _host_of(own)
        self._find_host = find_host
        self._was_local = is_own_address(self._host)
        self._misses = 0
        self._restart_at_misses = 0

    async def run(self) -> None:
        """Check until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            await self.check()

    async def check(self) -> None:
        """Look for the address, and act if it is gone. Call this every `CHECK_S`."""
        service = self._directory.service
        if is_own_address(self._host):
            if self._misses >= GONE_CHECKS:
                _log.info("%s: this machine has the address %s again", service, self._host)
            self._was_local, self._misses, self._restart_at_misses = True, 0, 0
            return
        if not self._was_local or not is_own_address(LOOPBACK):  # without a free file descriptor, no address is found
            return
        self._misses += 1
        if self._misses == GONE_CHECKS:
            cure = "Restart this process once the machine has its new address."
            if supervisor.restart_instances is not None:
                cure = "`synod run` replaces it once the machine has a new address, and reaches the cell."
            _log.error(
                "%s: this machine no longer has the address %s, so other instances cannot reach this instance. %s If "
                "SYNOD_HOST, host= or --host names the old address, correct that setting, and restart the server.",
                service,
                self._host,
                cure,
            )
        if self._misses % GONE_CHECKS == 0 and self._misses >= self._restart_at_misses:
            await self._restart_if_useful()

    async def _restart_if_useful(self) -> None:
        if supervisor.restart_instances is None or self._directory.cell.state != "connected":
            return
        host = await self._find_host()
        if host == self._host or is_loopback(host) or not await asyncio.to_thread(is_own_address, host):
            return
        self._restart_at_misses = 2 * self._misses + RESTART_CHECKS
        if self._is_first_on_machine():
            service = self._directory.service
            _log.warning("%s: restarting the instances, to move them from %s to %s", service, self._host, host)
            supervisor.restart_instances()

    def _is_first_on_machine(self) -> bool:
        """Only one instance asks, because a request during a restart causes another restart."""
        return not any(
            other.name < self._own.name and _host_of(other) == self._host and other.shares_port_with(self._own)
            for other in self._directory.instances.values()
        )


def _host_of(instance: Instance) -> str:
    return instance.address.rpartition(":")[0].strip("[]")
