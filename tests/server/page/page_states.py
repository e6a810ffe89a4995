"""Stored state for the dashboard to show."""

import asyncio

import synod
from synod.formats.state import ID_DIGITS, StateValue
from synod.framework.state import RequestId
from synod.framework.state.cell import CellStore


async def stored(
    cell: synod.Cell, name: str, states: dict[str, str], *, with_responses: bool = False, ttl_ms: int | None = None
) -> CellStore:
    """Save states as a service does."""
    store = CellStore(cell, name)
    await store.prepare()

    async def save(key: str, state: str) -> None:
        write = b"0" * ID_DIGITS
        await cell.create(
            store.layout.key_path(key), StateValue(write, ttl_ms, state.encode()).encoded(), ttl_ms=ttl_ms
        )
        if with_responses:
            await cell.create(store.layout.response_path(key, RequestId(key, None)), write + b"response")

    await asyncio.gather(*(save(key, state) for key, state in states.items()))
    return store
