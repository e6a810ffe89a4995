"""Creates and deletes several levels of znodes, with a request for each znode."""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from synod.base import ConfigError, NoAuth, NodeExists, NoNode, NotApplied, NotEmpty, SynodError
from synod.client._errors import Unavailable
from synod.wire import Create, Delete, Exists

from ._waiting import child_of
lazy from ._client import Client

_log = logging.getLogger("synod.client")

DELETES_IN_FLIGHT_MAX: Final = 500
"""Maximum number of deletes in flight: enough to hide the round trip, few enough not to block other requests."""

type Remaining = Callable[[], float | None]
"""Returns the timeout of a call's next request: the seconds until the call's deadline, or None for the client's timeout."""


async def ensure_chroot(cell: Client, chroot: str, remaining: Remaining) -> None:
    """Create the chroot znode and its parents, where they are missing.

    Raises:
        ConfigError: the znode is missing, and this client cannot create it.
        Unavailable: the cell did not respond in time.
    """

    def send(request: Exists | Create) -> Awaitable[None]:
        # Creating twice does no harm, so it is retried after a lost connection, like a read.
        return cell.submit(request, request.path, None, timeout=remaining(), repeatable=True, in_chroot=False)

    missing: list[str] = []
    path = chroot
    with contextlib.suppress(NoAuth):  # the znode exists, and this client may not read it
        while path:
            with contextlib.suppress(NoNode):
                await send(Exists(path))
                break
            missing.append(path)
            path = path.rpartition("/")[0]
    try:
        for path in reversed(missing):
            with contextlib.suppress(NodeExists):
                await send(Create(path))
    except Unavailable:
        raise
    except NotApplied as refusal:
        raise ConfigError(
            f"the chroot {chroot} does not exist, and this client cannot create it. Check its spelling, or "
            f"ask an operator to create it. Cause: {refusal}"
        ) from refusal
    if missing:
        _log.info("created the chroot %s. Unless this is a new environment, check its spelling.", chroot)


async def is_present(cell: Client, path: str, timeout: float | None) -> bool:  # noqa: ASYNC109 -- of the request
    """Return whether a znode is known to exist, even if this client may not read it."""
    try:
        return await cell.exists(path, timeout=timeout) is not None
    except NoAuth as hidden:
        return not hidden.beyond_rights  # only a refusal by an ACL shows that the znode exists
    except SynodError:
        return False


async def delete_descendants(cell: Client, path: str, remaining: Remaining) -> None:
    """Delete a subtree of any depth. A znode that gets new children meanwhile is left for the caller's next round."""
    stack = [(child, False) for child in await _delete_leaves(cell, path, remaining)]
    while stack:
        parent, is_emptied = stack.pop()
        if is_emptied:
            with contextlib.suppress(NotEmpty, NoNode):
                await _delete(cell, parent, remaining())
        else:
            stack += [(parent, True), *((child, False) for child in await _delete_leaves(cell, parent, remaining))]


async def _delete_leaves(cell: Client, path: str, remaining: Remaining) -> list[str]:
    """Delete the children of a znode, many concurrently. Returns those that remain because they have children."""
    parents: list[str] = []
    try:
        names = iter(await cell.children(path, timeout=remaining()))
    except NoNode:
        return parents
    while below := [child_of(path, name) for name in itertools.islice(names, DELETES_IN_FLIGHT_MAX)]:
        tries = [_delete(cell, child, remaining()) for child in below]
        for child, outcome in zip(below, await asyncio.gather(*tries, return_exceptions=True), strict=True):
            if isinstance(outcome, NotEmpty):
                parents.append(child)
            elif isinstance(outcome, BaseException) and not isinstance(outcome, NoNode):
                raise outcome
    return parents


async def _delete(cell: Client, path: str, timeout: float | None) -> None:  # noqa: ASYNC109 -- of the request
    await cell.submit(Delete(path), path, None, timeout=timeout)
