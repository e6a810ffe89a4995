"""Keep two environments, such as staging and production, from sharing one name in a cell.

`SYNOD_ENV` selects settings, but it is not part of any path. Two environments with the same application name would
therefore share job records and keys: staging's migration would count as production's. To prevent that, the first
environment that uses a name is recorded as its owner, and other environments are refused. An unset `SYNOD_ENV` is an
environment like any other, because production often leaves it unset.

A job's record has its owner in a field. A directory, such as that of a service, has it in the znode `.environment`.
Data from releases that recorded no owner belongs to the first environment that uses it.
"""

import asyncio
import contextlib
import os
from collections.abc import Mapping
from typing import Final

from synod.base import ConfigError, NodeExists, NoNode, SessionExpired
from synod.client._errors import Unavailable
from synod.client.connection._revocation import require_accepted

from ._waiting import TRANSIENT_ERRORS, backoff, child_of
lazy from ._client import Client

OWNER: Final = ".environment"
"""Name of the znode that holds the environment of its parent directory."""


class WrongEnvironment(ConfigError):
    """A job or a service belongs to another value of `SYNOD_ENV`. Nothing was started.

    Give each environment its own chroot, as in `SYNOD_CELL=127.0.0.1:2181/staging`.

    An unset `SYNOD_ENV` counts as an environment too, and `Jobs(environment=...)` overrides the variable. `Jobs`, the
    shell commands and Celery beat fail with this error at startup. `Cell.claim` raises it, and APScheduler logs it for
    each run.
    """


def current_environment(variables: Mapping[str, str] = os.environ) -> str:
    """Return the environment whose jobs and services this process uses; an empty string if none is set.

    `SYNOD_ENV_GROUP` overrides `SYNOD_ENV` for processes that share them on purpose, such as a canary and production.
    """
    return variables.get("SYNOD_ENV_GROUP", variables.get("SYNOD_ENV", ""))


def wrong_environment(what: str, *, owner: str, own: str, takeover: str) -> WrongEnvironment:
    """Return the error for a name that belongs to another environment.

    Args:
        what: the job or service, for the message.
        owner: the environment that is recorded in the cell.
        own: the environment of this process.
        takeover: how an operator transfers the name to this environment.
    """
    return WrongEnvironment(
        f"{what} belongs to processes {_described(owner)}, but this process runs {_described(own)}. Nothing was "
        "started, because each environment would take the other's work. Move one of them to its own chroot, as in "
        "SYNOD_CELL=host:2181/staging. A new chroot starts empty, so leave production where it is. If the other "
        f"environment has moved or was renamed, {takeover}. To share the work on purpose, as a canary does, set "
        f"SYNOD_ENV_GROUP={owner!r}"
    )


def _described(environment: str) -> str:
    return f"with SYNOD_ENV={environment}" if environment else "without SYNOD_ENV"


async def check_environment(cell: Client, directory: str, what: str) -> None:
    """Record this process's environment as the owner of a directory, unless another environment owns it.

    Args:
        cell: a started client.
        directory: holds the znodes that must not be shared. It is created if it is missing.
        what: describes the directory in the error message, such as "the service shop".

    Raises:
        WrongEnvironment: the directory belongs to another environment.
        Unavailable: the cell did not respond within the client's timeout.
    """
    path, own = child_of(directory, OWNER), current_environment()
    await require_accepted(cell, what)
    try:
        async with asyncio.timeout(cell.timeout):
            owner = await _owner(cell, path, own)
    except TimeoutError:
        raise Unavailable(f"{what}: the cell did not respond in time. Nothing was started; retry later.") from None
    if owner != own:
        raise wrong_environment(what, owner=owner, own=own, takeover=f"run `synod rm {path}`")


async def _owner(cell: Client, path: str, default: str) -> str:
    while True:
        try:
            try:
                return (await cell.get(path))[0].decode(errors="surrogateescape")
            except NoNode:
                with contextlib.suppress(NodeExists):
                    await cell.create(path, default.encode(errors="surrogateescape"), makepath=True)
        except (*TRANSIENT_ERRORS, SessionExpired) as error:
            await backoff(cell, error)
