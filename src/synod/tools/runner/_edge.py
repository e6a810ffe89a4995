"""What `synod run --edge` does differently from `--join`.

The site's file alone names the cell and the login. The replica gets free loopback ports at each start, so it never
conflicts with another program; `client.toml` in the data directory has its address. If the site ends, so do its instances.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final

from synod.base import ConfigError, parse_address
from synod.runtime.own_address import LOOPBACK
lazy from synod.machine import EdgeMachine, ReplicaSupervisor
lazy from synod.server import apply_override, free_ports

from ._joined import Joined, check_settings
from ._logging import log
from ._supervisor import Supervisor

type Manager = Callable[[Supervisor], Coroutine[Any, Any, int]]
"""See `Supervisor.run`."""

CHECK_S: Final = 0.5
"""Time between two checks whether the site has ended."""

_SECRETS: Final = ("SYNOD_SECRET", "SYNOD_SECRET_FILE")
_CELL_AND_LOGIN: Final = tuple(
    f"SYNOD_{name}" for name in ("JOIN", "CELL", "PREFER", "CONFIG", "CA", "CERT", "KEY", "USER", "TOKEN_FILE")
)


def join_as_site(file: str, *, data_dir: str | None, settings: Sequence[str]) -> Joined:
    """Return the machine for `--edge`. Variables that name another cell or login leave the environment here.

    Raises:
        UserError: the file or a setting is invalid.
    """
    if not file:
        raise ConfigError("--edge is empty. Nothing was started. Pass the file from `synod member add-edge`.")
    check_settings(settings, "--edge")
    machine = EdgeMachine(Path(file), listen=_listen_addresses(settings), data_dir=data_dir, settings=settings)
    for name in _SECRETS:
        if os.environ.pop(name, None):
            log.warning(
                "ignoring %s. Remove the secret from this machine: it gives an operator's rights, and `synod member "
                "remove` does not revoke it.",
                name,
            )
    if ignored := [name for name in _CELL_AND_LOGIN if os.environ.pop(name, None)]:
        log.warning("ignoring %s, because the site's file names the cell and the login", ", ".join(ignored))

    def log_in_instances() -> str:
        os.environ["SYNOD_CONFIG"] = str(machine.write_login())
        return machine.hosts

    return Joined(machine, log_in_instances)


async def until_site_ends(machine: ReplicaSupervisor, manage: Manager, supervisor: Supervisor) -> int:
    """Run `manage`, but raise the error with which the site ends. Routes without state would otherwise keep serving."""
    managing = asyncio.create_task(manage(supervisor))
    try:
        while not managing.done():
            machine.wait_ready(0)
            await asyncio.wait([managing], timeout=CHECK_S)
        return managing.result()
    finally:
        managing.cancel()


def _listen_addresses(settings: Sequence[str]) -> dict[str, str]:
    """Return free loopback addresses for the replica, except where a valid setting names one."""
    kinds = ("client", "peer", "http")
    document = {"listen": {kind: f"{LOOPBACK}:{port}" for kind, port in zip(kinds, free_ports(3), strict=True)}}
    for setting in settings:
        apply_override(document, setting)
    listen = document["listen"]
    if listen.keys() != set(kinds) or any(parse_address(address).host != LOOPBACK for address in listen.values()):
        raise ConfigError(
            f"the replica of an edge site listens only on {LOOPBACK}. Nothing was started. Use --set "
            f"listen.client={LOOPBACK}:PORT, and likewise for listen.http. To serve other machines, pass --host."
        )
    return listen
