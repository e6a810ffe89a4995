"""Reads through the system's own client, which reaches any replica: the list of keys, and reads that outlast an outage."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from synod.base import OutcomeUnknown, SessionExpired
from synod.client import Unavailable, arguments
from synod.framework.state.commit import Store
from synod.framework.state.location import StateReader

from ._system_connection import SystemConnection
from ._system_state import state_key

T = TypeVar("T")

_PATIENCE_S: Final = 10.0  # an election, and then a new session
_RETRY_S: Final = 0.05


async def read_patiently(
    system: SystemConnection, read: Callable[[Store | StateReader], Awaitable[T]], seconds: float | None
) -> T:
    """Repeat a read until the cell responds, and raise `Unavailable` after some seconds.

    Without `seconds`, no attempt begins after `_PATIENCE_S`, but a long listing may finish.
    """
    clock = asyncio.get_running_loop().time
    limit_s = _PATIENCE_S if seconds is None else seconds
    until = clock() + limit_s
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while clock() < until:
                store = system.values()
                with contextlib.suppress(Unavailable, SessionExpired, OutcomeUnknown):
                    return await read(store)
                await asyncio.sleep(_RETRY_S)
    raise Unavailable(f"the cell did not respond within {limit_s:.3g} s. Nothing was changed. Try again later.")


async def list_keys(system: SystemConnection, prefix: str) -> list[str | bytes]:
    """Return the keys that have values, in the order of their bytes."""
    system.check_names("keys")
    start = state_key(arguments.text(prefix, "a prefix"))

    async def read(store: Store | StateReader) -> list[str]:
        if system.has_lifetimes:  # only the value tells whether a key has expired
            return [key async for page in store.pages(start) for key, _ in page]
        return [key async for page in store.keys(start) for key in page]

    keys = await read_patiently(system, read, None)
    return [_text_if_possible(key) for key in sorted(key.encode(errors="surrogateescape") for key in keys)]


def _text_if_possible(key: bytes) -> str | bytes:
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key
