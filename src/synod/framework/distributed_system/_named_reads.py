"""Reads from named nodes: values, and the list of keys."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from synod.base import OutcomeUnknown, SessionExpired
from synod.client import Unavailable, arguments
from synod.framework.balance import NoEndpoint
from synod.framework.key_locks import Key, key_bytes
from synod.framework.state.commit import Store
from synod.framework.state.location import StateReader
from synod.framework.state.models import decode

from ._system_connection import SystemConnection
from .nodes import NodeUnreachable
from .replicas import state_key, value_in
from .requests import RequestDeadline, RequestOutcome, loaded

T = TypeVar("T")

_PATIENCE_S: Final = 10.0  # an election, and then a new session
_RETRY_S: Final = 0.05


async def read_value(system: SystemConnection, key: Key | None, deadline: RequestDeadline) -> RequestOutcome:
    """Read a key at the node that the balancer picks. If that fails, the backend may wait for any replica."""
    backend = system.backend
    system.check_loop()
    backend.reader()  # raises unless the system is open
    if key is None:
        return RequestOutcome(handled=True, node=system.nodes.count(None))
    await _wait_for_own_writes(system, key, deadline)
    try:
        return await backend.read(key, deadline)
    except (NodeUnreachable, NoEndpoint, Unavailable):
        if backend.retries_read(deadline):
            with contextlib.suppress(Unavailable):
                state = await _read_patiently(system, lambda store: store.read(state_key(key)), deadline.left)
                node = system.nodes.count(key_bytes(key), is_applied=True)
                return RequestOutcome(handled=True, value=value_in(decode(state)), node=node)
        raise


async def _wait_for_own_writes(system: SystemConnection, key: Key, deadline: RequestDeadline) -> None:
    for lock in system.locks_on(key):
        lock.note_read()
        if lock.has_abandoned_write:  # it must not arrive between its holder's next read and write
            await loaded(
                system.store().load(state_key(key), lock, None), state_key(key), deadline
            )  # which waits for it


async def _read_patiently(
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
        if system.options.ttl_s is not None:  # only the value tells whether a key has expired
            return [key async for page in store.pages(start) for key, _ in page]
        return [key async for page in store.keys(start) for key in page]

    keys = await _read_patiently(system, read, None)
    return [_text_if_possible(key) for key in sorted(key.encode(errors="surrogateescape") for key in keys)]


def _text_if_possible(key: bytes) -> str | bytes:
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key
