"""Copies any number of znodes as they were at one moment, with only the right to read them.

A recursive watch reports each znode that changes while the copy is made, and those znodes are read again. A server sends an
event before any response that could show its change. So if a round of reads ends without an event, the copy equals the
tree at the end of that round. A transaction is one change of the tree, so the copy has all of it or nothing.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from synod.client import Cell, Unavailable
from synod.client._internal import watch_tree
from synod.framework.state.bulk import PAGE_ROWS
from synod.wire import WatcherEvent

PATIENCE_S: Final = 10.0
"""How long the search for a pause between two changes may take, after the first round. A person waits for the result."""


class KeepsChanging(Unavailable):
    """Each round of reads has overlapped a change."""


async def copy_tree[T](
    cell: Cell,
    root: str,
    listing: AsyncIterator[list[str]],
    *,
    is_wanted: Callable[[str], bool],
    read: Callable[[str], Awaitable[T | None]],
) -> dict[str, T]:
    """Return the value of each wanted znode below a root. The watch remains until the client is closed.

    Args:
        cell: a started client.
        root: of the znodes.
        listing: yields the paths of the wanted znodes. It must not have begun.
        is_wanted: tells whether a path is one that `listing` would yield.
        read: returns the value at a path, or None to leave the path out.

    Raises:
        KeepsChanging: there was no pause between the changes.
        Unavailable: the connection was lost, and the watch with it.
    """
    copy: dict[str, T | None] = {}
    changed: set[str] = set()
    connection_changes: list[object] = []

    def on_event(event: WatcherEvent) -> None:
        if is_wanted(event.path):
            changed.add(event.path)

    async def read_page(paths: list[str]) -> None:
        changed.difference_update(paths)  # the read shows each change that has been reported so far
        copy.update(zip(paths, await asyncio.gather(*map(read, paths)), strict=True))

    cell.add_listener(connection_changes.append)
    try:
        await watch_tree(cell, root, on_event)
        async for page in listing:
            await read_page(page)
        now = asyncio.get_running_loop().time
        deadline = now() + PATIENCE_S
        while changed:
            if now() > deadline:
                raise KeepsChanging(f"the data has kept changing for {PATIENCE_S:g} s")
            for paths in itertools.batched([*changed], PAGE_ROWS, strict=False):
                await read_page([*paths])
    finally:
        cell.remove_listener(connection_changes.append)
    if connection_changes:
        raise Unavailable("the connection to the cell was interrupted while the data was read. Try again.")
    return {path: value for path, value in copy.items() if value is not None}
