"""Notices instances of a release before `OLDEST_SUPPORTED`, beside which this release cannot run.

A process that would use a service's keys or data refuses to start, and a command refuses to write. An old instance that joins
later cannot be kept out, since its code has no such check. `Directory` then logs an error, and the running instances continue.
"""

import asyncio
import contextlib
import logging
from typing import Final

from synod.base import SHARDS_PATH, NoAuth, NoNode, UserError, printable
from synod.formats.services import Instance
from synod.runtime.version import OLDEST_SUPPORTED, is_too_old
lazy from synod.client import Cell

_log = logging.getLogger("synod.shards")

ADVICE: Final = f"Upgrade all instances to {OLDEST_SUPPORTED} first, or stop them all before you start this version."

_WAIT_S_MAX: Final = 40.0
"""Limits the wait for a session to expire. `synod run` gives an instance 60 s to start."""

_POLL_S: Final = 0.25


def is_old(instance: Instance) -> bool:
    """Return whether an instance runs a release before `OLDEST_SUPPORTED`. The entries of 0.2.0 have no version."""
    return not instance.synod or is_too_old(instance.synod)


def describe_old(service: str, instance: Instance) -> str:
    """Say which instance is too old, without a final period."""
    version = instance.synod or "0.2.0"
    return printable(f"{instance.name} of {service} runs synod {version}, which is too old to run beside this version")


async def read_instances(cell: Cell, path: str) -> list[Instance]:
    """Return the instances of the service at `path`, for a process that does not follow them."""
    found = []
    with contextlib.suppress(NoNode):
        for name in await cell.children(f"{path}/instances"):
            with contextlib.suppress(NoNode):  # it has just left
                found.append(Instance.decode(name, (await cell.get(f"{path}/instances/{name}"))[0]))
    return [instance for instance in found if instance is not None]


async def refuse_old_instances(cell: Cell, service: str, *, chroot: str = "", waits: bool = False) -> None:
    """Raise `UserError` if a service has an old instance.

    Args:
        cell: a started client.
        service: the name of the service.
        chroot: of the service, for a client that has no chroot itself.
        waits: first wait until a session like this client's would have expired. An entry outlasts its instance after a kill,
            and after the stop of a whole cell, whose last machine has no majority to delete it.
    """
    path, now = f"{chroot}{SHARDS_PATH}/{service}", asyncio.get_running_loop().time
    old = await _find_old(cell, path)
    if old is not None and waits:
        wait_s = min(2 * cell.session_timeout_ms / 1000, _WAIT_S_MAX)
        _log.warning("%s. Waiting up to %g s, in case it has stopped.", describe_old(service, old), wait_s)
        deadline = now() + wait_s
        while old is not None and now() < deadline:
            await asyncio.sleep(_POLL_S)
            old = await _find_old(cell, path)
    if old is not None:
        raise UserError(
            f"{describe_old(service, old)}. Nothing was changed. {ADVICE} An instance that was killed counts until "
            "its session expires."
        )


async def _find_old(cell: Cell, path: str) -> Instance | None:
    try:
        return next(filter(is_old, await read_instances(cell, path)), None)
    except NoAuth:  # an operator needs rights only for the data
        return None
