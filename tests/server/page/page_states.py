"""Stored state for the dashboard to show."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import synod
from synod.framework.state import RequestId
from synod.framework.state.cell import CellStore

HOLDER = SimpleNamespace(fence=lambda: "/state")


async def stored(cell: synod.Cell, name: str, states: dict[str, str], *, with_responses: bool = False) -> CellStore:
    """Save states as a service does."""
    store = CellStore(cell, name)
    await store.prepare()

    async def save(key: str, state: str) -> None:
        entry = await store.load(key, HOLDER, RequestId(key, None) if with_responses else None)
        await entry.save(state.encode(), b"response" if with_responses else None)

    await asyncio.gather(*(save(key, state) for key, state in states.items()))
    return store
