"""A shared counter, updated by compare-and-set on the znode's version.

Read `Counter._try_to_add`, then `_may_have_happened`. The number is stored as ASCII digits, as in kazoo's Counter.
Ref: Hunt 2010 s2.2 (conditional set by version); kazoo `recipe/counter.py`.
"""

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator
from typing import Final

from synod.base import BadArguments, BadVersion, LockLost, NodeExists, NoNode, OutcomeUnknown, SynodError
from synod.client import Stat
from synod.client._internal import arguments, fenced_write
from synod.runtime.must_await import must_await
from synod.wire import validate_path
lazy from synod.client import Cell

_turns: Final[weakref.WeakValueDictionary[tuple[Cell, str], asyncio.Lock]] = weakref.WeakValueDictionary()
"""A lock for each client and path with running calls. Programs often create a `Counter` for each call."""


class Counter:
    """An integer that many clients can change. Each change is applied exactly once, or raises an error.

    Each change is a read and a conditional write, which is retried if another client changed the value in between.
    The concurrent calls of one client take turns.

    Example:
        ```python
        invoice_number = await synod.Counter(cell, "/counters/invoices").add(1)
        ```

    Args:
        cell: A connected client.
        path: The counter's znode. The first change creates it; until then the value is 0.
    """

    def __init__(self, cell: Cell, path: str) -> None:
        validate_path(path)
        self.path = path
        self._cell = arguments.asyncio_client(cell, "Counter", "BlockingCounter")

    @must_await
    async def value(self) -> int:
        """Read the counter from the connected replica. Call `Cell.sync` first if you need the very latest value.

        Returns:
            The value, or 0 if the znode does not exist.

        Raises:
            BadArguments: The znode does not hold an integer.
        """
        number, _ = await self._read()
        return number

    @fenced_write
    async def add(self, amount: int = 1) -> int:
        """Add to the counter atomically.

        If the response is lost, the client finds out whether the change was applied, unless other clients have changed
        the counter since.

        Args:
            amount: The integer to add, 1 by default. A negative amount subtracts.

        Returns:
            The value immediately after this change.

        Raises:
            BadArguments: `amount` or the znode's data is not an integer. Nothing was changed.
            OutcomeUnknown: The response was lost, and the counter has changed since or the cell is unreachable. The
                amount may have been added, so read the value before you retry.
            Unavailable: No replica could be reached. Nothing was changed.
        """
        amount = arguments.whole_number(amount, f"Counter {self.path}: amount")
        while True:
            async with self._turn() as read_timeout_s:
                if (changed := await self._try_to_add(amount, read_timeout_s)) is not None:
                    return changed

    @contextlib.asynccontextmanager
    async def _turn(self) -> AsyncIterator[float]:
        """Wait for the earlier attempts of this client. Otherwise, each success would make all other attempts fail.

        Only the znode's version makes a change safe. So a caller may go without its turn, and does in an outage, where it
        would have to wait for the timeouts of all earlier callers.

        Yields:
            The seconds that are left for the read. The wait takes at most half of the client's timeout.
        """
        self._cell.check_owner()
        turns = _turns.setdefault((self._cell, self.path), asyncio.Lock())
        clock = asyncio.get_running_loop().time
        began, patience_s = clock(), self._cell.timeout / 2
        async with contextlib.AsyncExitStack() as stack:
            if self._cell.state == "connected":
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(patience_s):
                        await stack.enter_async_context(turns)
            yield self._cell.timeout - min(clock() - began, patience_s)

    async def _try_to_add(self, amount: int, read_timeout_s: float) -> int | None:
        """Return the new value, or None if the change was not applied and can be retried."""
        number, stat = await self._read(read_timeout_s)
        changed = number + amount
        data = b"%d" % changed
        try:
            if stat is None:
                await self._cell.create(self.path, data, makepath=True)
            else:
                await self._cell.set(self.path, data, version=stat.version)
        except BadVersion, NodeExists, NoNode:
            return None  # another client was faster
        except LockLost:  # this change was refused
            raise
        except OutcomeUnknown as unknown:
            if await self._may_have_happened(stat):
                raise OutcomeUnknown(
                    f"Counter {self.path}: the response was lost, and either other clients have changed the "
                    f"counter since or the cell is not responding. {amount} may or may not have been added. Read "
                    "the value before you retry."
                ) from unknown
            return None
        return changed

    async def _read(self, timeout_s: float | None = None) -> tuple[int, Stat | None]:
        try:
            data, stat = await self._cell.get(self.path, timeout=timeout_s)
        except NoNode:
            return 0, None
        try:
            return int(data or b"0"), stat
        except ValueError:
            raise BadArguments(
                f"Counter {self.path}: the znode holds {data[:40]!r}, which is not an integer. Nothing was changed. "
                "Use another path."
            ) from None

    async def _may_have_happened(self, before: Stat | None) -> bool:
        """Whether the number was changed since `before`. After the sync our change was applied, or never will be."""
        try:
            async with asyncio.timeout(self._cell.timeout):
                await self._cell.wait_connected()
                await self._cell.sync(self.path)
                now = await self._cell.exists(self.path)
        except TimeoutError, SynodError:
            return True
        if now is None or before is None:
            return now is not before
        return (now.czxid, now.version) != (before.czxid, before.version)
