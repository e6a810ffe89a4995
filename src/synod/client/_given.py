"""The cell that a user's program names, in one of several ways: for objects that connect by themselves."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from synod.base import BadArguments, SynodError

from ._cell import Cell, connect, connect_or_local, is_cell_named


class GivenCell:
    """A client of the cell that was named. It is closed at the end, unless the program had started it.

    Args:
        given: the cell's addresses, a client, the result of `synod.local()`, "local", or None for the cell that `SYNOD_CELL` or
            the user's `client.toml` names.
        local: ignored; all clients of a process share one in-process cell.

    Raises:
        BadArguments: nothing of this was given.
    """

    def __init__(self, given: object, local: Callable[[], object] | None = None) -> None:  # noqa: ARG002 -- as released
        if given is not None and not isinstance(given, str | Cell):
            hosts: object = getattr(given, "hosts", None)
            if not isinstance(hosts, str):
                raise BadArguments(f"cell is a cell's address or a client for asyncio, not {given!r}; nothing was done")
            given = hosts
        self._given = given
        self._is_own = True
        self.cell: Cell | None = None

    async def start(self) -> Cell:
        """Return a started client."""
        given = self._given
        if isinstance(given, Cell):
            self._is_own = given.session_id == 0 or given.state == "closed"  # its `start` raises then
            self.cell = given
        else:  # `connect` refuses if no cell is named
            self.cell = connect_or_local(given) if is_cell_named(given) else connect()
        if self._is_own:
            await self.cell.start()
        return self.cell

    async def close(self) -> None:
        """Close what was opened here."""
        if self.cell is not None and self._is_own:
            with contextlib.suppress(SynodError):
                await self.cell.close()
