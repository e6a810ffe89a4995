"""Raise the sequence counters of a running cell to those of a backup.

A znode numbers its sequential children by counting every child that it has ever had, so a restored znode would issue its
old numbers again. The protocol has no request that sets a counter. Instead, a child is created and deleted again, once for
each missing number, which works on Apache ZooKeeper too.

That triggers the watches on the znode, and a million numbers take about a minute. The restore is refused before it
writes if more numbers are missing in total than `--max-sequence-gap` allows, or if an ACL or a quota forbids the
children.

No counter ends lower than in the backup or in the running cell. That includes znodes without children, and with
`--below`, the path's ancestors. An empty container, such as the parent of a free lock, starts at 0, because the cell
deletes such znodes anyway. `--force` warns if it deletes znodes that may have issued numbers.
"""

import asyncio
import itertools
import secrets
import shlex
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Final

from synod.admin import RefusedByCell
from synod.base import NoAuth, NoNode, NotApplied, OutcomeUnknown, QuotaExceeded
from synod.tools.common import Report
from synod.wire import Create, Delete, Stat
lazy from synod.client import Cell

GAP_MAX: Final = 10_000_000
"""Default limit for the sum of the missing numbers. That many keep a cell busy for minutes, and write over 1 GB of log."""

GAP_ANNOUNCED: Final = 100_000
"""A larger sum takes long enough that the operator is told why."""

PAIRS_MAX: Final = 250
"""Most numbers in one transaction, so that a replica applies it in a few milliseconds."""

PATH_BYTES_MAX: Final = 256 * 1024
"""Most bytes of paths in one transaction; a frame can hold four times as much."""

REQUESTS_MAX: Final = 256
TRANSACTIONS_MAX: Final = 2
"""Transactions in flight: one is applied while the next one travels. More would only delay the cell's other clients."""

ROUNDS_MAX: Final = 10
"""A round is repeated after a failover, or if the cell deletes a container or a znode with a time to live during it."""


def next_number(stat: Stat) -> int:
    """Return the number of a znode's next sequential child. `cversion` also counts deletions, and wraps at 32 bits."""
    return (stat.cversion + stat.children_count) % (1 << 32) // 2


class SequenceCounters:
    """Checks that the counters of a backup can be restored, and restores them.

    Args:
        cell: the running cell.
        wanted: the lowest acceptable next number, by path.
        gap_max: the limit for the sum of the missing numbers.
        warn: takes messages for the user.
        progress: takes a line that says how far the work is.
    """

    def __init__(self, cell: Cell, wanted: Mapping[str, int], gap_max: int, *, warn: Report, progress: Report) -> None:
        self._cell = cell
        self._wanted = wanted
        self._gap_max = gap_max
        self._warn = warn
        self._progress = progress
        self._child = f"synod-restore-{secrets.token_hex(2)}"

    async def check(self, created: Mapping[str, int], is_hidden: Callable[[str], bool]) -> None:
        """Refuse a restore that could not raise every counter. This changes nothing.

        Args:
            created: the number of children that the restore will create, by path. Each of them raises the counter.
            is_hidden: whether the restore leaves a znode out, because its credentials cannot read it.

        Raises:
            RefusedByCell: too many numbers are missing, or this login cannot raise a counter.
        """
        present = await self._read()
        gaps = {
            path: gap
            for path, number in self._wanted.items()
            if (path in present or not is_hidden(path))
            and (gap := number - present.get(path, 0) - created.get(path, 0)) > 0
        }
        total = sum(gaps.values())
        if total > self._gap_max:
            path = max(gaps, key=gaps.__getitem__)
            raise RefusedByCell(
                f"{self._behind(path, present)}. Each missing number takes two writes, and {total:,} are missing in all "
                f"directories together, which exceeds the limit of {self._gap_max:,}. Nothing was changed. Pass "
                f"--max-sequence-gap {total} to write them anyway, or restore into a new cell, which gets all counters "
                f"from the backup. {_how_to_skip(path)}"
            )
        existing = [path for path in gaps if path in present]  # the restore gives itself access to the others
        for path, obstacle in zip(existing, await _map(self._obstacle, existing), strict=True):
            if obstacle:
                raise RefusedByCell(
                    f"{self._behind(path, present)}. Raising it means creating and deleting children, which {obstacle}. "
                    f"Nothing was changed. Lift that restriction, or use other credentials. {_how_to_skip(path)}"
                )
        if total > GAP_ANNOUNCED:
            self._warn(
                f"the sequence counters must rise by {total:,} in total, which can take minutes. Keep the clients of "
                "these znodes stopped until the command has finished."
            )

    async def restore(self) -> None:
        """Raise the counters of the directories that exist, and read them back.

        Raises:
            RefusedByCell: a counter is still too low.
        """
        for round_ in itertools.count():
            present = await self._read()
            gaps = {
                path: self._wanted[path] - number for path, number in present.items() if number < self._wanted[path]
            }
            if not gaps:
                return
            if round_ == ROUNDS_MAX:
                raise _unfinished(self._behind(min(gaps), present))
            try:
                await self._raise(gaps)
            except NoNode, OutcomeUnknown:
                continue
            except NotApplied as refused:
                raise _unfinished(str(refused).rstrip(".")) from refused

    def _behind(self, path: str, present: Mapping[str, int]) -> str:
        return f"the sequence counter of {path} is {self._wanted[path]:,} in the backup, and {present.get(path, 0):,} in the cell"

    async def _read(self) -> dict[str, int]:
        """Return the counters of the wanted directories that exist."""

        async def stat_of(path: str) -> Stat | None:
            try:
                return await self._cell.exists(path)
            except NoAuth:
                return None  # the restore reports the znode as one that it cannot read

        stats = zip(self._wanted, await _map(stat_of, self._wanted), strict=True)
        return {path: next_number(stat) for path, stat in stats if stat is not None}

    async def _obstacle(self, path: str) -> str:
        """Return what prevents raising a counter, if anything. The transaction that finds out always fails at its last step."""
        create, delete = self._pair(path)
        try:
            await self._cell.multi([create, delete, delete])
        except NoAuth:
            return "your credentials may not do there"
        except QuotaExceeded:
            return "a quota forbids"
        except NoNode:
            pass
        return ""

    def _pair(self, path: str) -> tuple[Create, Delete]:
        child = f"{path.rstrip('/')}/{self._child}"
        return Create(child), Delete(child)

    async def _raise(self, gaps: Mapping[str, int]) -> None:
        transactions, total, done = self._transactions(gaps), sum(gaps.values()), 0

        async def send() -> None:
            nonlocal done
            for transaction in transactions:
                await self._cell.multi(transaction)
                done += len(transaction) // 2
                self._progress(f"raised the sequence counters by {done:,} of {total:,}")

        senders = [asyncio.create_task(send()) for _ in range(TRANSACTIONS_MAX)]
        try:
            await asyncio.gather(*senders)
        finally:
            for sender in senders:
                sender.cancel()
            await asyncio.gather(*senders, return_exceptions=True)
            self._progress("")

    def _transactions(self, gaps: Mapping[str, int]) -> Iterator[list[Create | Delete]]:
        """Yield transactions of whole pairs, so that no client can read the child, even after an interruption."""
        transaction: list[Create | Delete] = []
        size = 0
        for path, gap in gaps.items():
            pair = self._pair(path)
            cost = 2 * len(pair[0].path.encode())
            for _ in range(gap):
                if transaction and (len(transaction) == 2 * PAIRS_MAX or size + cost > PATH_BYTES_MAX):
                    yield transaction
                    transaction, size = [], 0
                transaction += pair
                size += cost
        yield transaction


def _how_to_skip(path: str) -> str:
    return f"If no program depends on the numbers of sequential znodes there, pass --skip-sequence {shlex.quote(path)}."


def _unfinished(reason: str) -> RefusedByCell:
    return RefusedByCell(
        f"the restore is incomplete, and sequential znodes could get numbers that were already used: {reason}. Keep "
        "their clients stopped, and run this command again with --force."
    )


async def _map[T](ask: Callable[[str], Awaitable[T]], paths: Iterable[str]) -> list[T]:
    """Make a request for each path, with a bounded number in flight."""
    results: list[T] = []
    rest = iter(paths)
    while some := list(itertools.islice(rest, REQUESTS_MAX)):
        results += await asyncio.gather(*map(ask, some))
    return results
