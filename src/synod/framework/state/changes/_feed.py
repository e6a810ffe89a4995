"""`Service.changes`: the differences between a consumer's copy and the state.

There is no log. The feed knows a hash of each state that the consumer has, and reports a key whose hash differs. So writes
cost nothing extra, an absent consumer fills no disk, and no position becomes invalid through a restore or a move.

The feed works in rounds. A round reads the keys that may have changed before it began:

    store               which keys
    ------------------  ---------------------------------------------------------------------------------------
    cell or ZooKeeper   all in each new session, and then those that `_feed_marks` names
    PostgreSQL          all, for at most a tenth of the time

A move or a restore deletes every key, which must not empty the consumer's copy. So a deletion is reported only if the state
is still here after the read, and no such command has started since the check before the read.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

import xxhash

from synod.base import NoNode, SessionExpired, UserError
from synod.client import Cell, Unavailable, waiting
from synod.framework.state import EMPTY, PAGE_ROWS, StateChange, decode
from synod.framework.state.cell import CellStore
from synod.framework.state.location import Locator, StateOptions, reader_of

from ._change_signals import PAUSE_S, POLL_S, RETRY_S
from ._feed_marks import Marks
from ._watchers import CHECK_S

_log = logging.getLogger("synod.state")

OUTAGES: Final = (*waiting.TRANSIENT_ERRORS, SessionExpired, NoNode)
"""Errors that only delay a feed. The directories of a new state are created after its location."""

_REST_FACTOR: Final = 9
"""PostgreSQL rests this many times as long as the latest scan took."""

_Page = list[tuple[str, bytes]]


class _ReadAgain(Exception):
    """A command that has finished by now may have been replacing the state while this round read it."""


class Feed:
    """The changes of some keys. Iterate over `batches` once.

    Args:
        cell: a started client that nothing else uses, because writes would queue behind a scan.
        connect: creates another client of that cell.
        options: of the state.
        name: of the service.
        prefix: of the keys, or several.
        known: the etag of each key in the consumer's copy.

    Attributes:
        known: the same after all batches that were yielded.
        backlog: for each unfinished `extend`, the keys that are still to be read, or None before they are listed.
    """

    def __init__(
        self,
        cell: Cell,
        connect: Callable[[], Cell],
        options: StateOptions,
        name: str,
        prefix: str | tuple[str, ...],
        known: Mapping[str, str],
    ) -> None:
        self.known = {key: etag for key, etag in known.items() if key.startswith(prefix)}
        self.backlog: dict[re.Pattern[str], list[str] | None] = {}
        self._cell = cell
        self._prefix = prefix
        self._locator = Locator(cell, name)
        self._located = reader_of(options, cell, name).located
        self._clock = asyncio.get_running_loop().time
        self._waiters: list[asyncio.Future[None]] = []
        self._wakeup = asyncio.Event()
        self._generation: int | None = None
        self._check_at = 0.0
        self._has_ended = False
        store = self._located.store
        self._marks = (
            Marks(store, connect, prefix, self.known, self._wakeup.set) if isinstance(store, CellStore) else None
        )

    async def batches(
        self, is_over: Callable[[], bool] = lambda: False, rest_s: float = PAUSE_S
    ) -> AsyncGenerator[list[StateChange]]:
        """Yield changes, and one empty batch after the first complete round.

        Args:
            is_over: ends the iteration, if it returns True between two rounds.
            rest_s: how long changes are collected for a batch, unless the batch is full or `barrier` waits.

        Raises:
            UserError: the state is elsewhere or gone, or a command is changing it.
        """
        has_caught_up = is_delayed = False
        try:
            while not is_over():
                self._waiters = [waiter for waiter in self._waiters if not waiter.done()]
                waiters, began = self._waiters.copy(), self._clock()
                try:
                    async with contextlib.aclosing(self._round(is_barrier=bool(waiters))) as pages:
                        async for page in pages:
                            if changes := await self._differences(page):
                                paused = self._clock()
                                yield changes
                                began += self._clock() - paused  # the consumer's time does not count
                except _ReadAgain:
                    continue
                except OUTAGES as error:
                    if not is_delayed:
                        _log.warning("the changes of %s are delayed; retrying: %s", self._locator.name, error)
                    is_delayed = True
                    await asyncio.sleep(RETRY_S)
                    continue
                if is_delayed:
                    _log.info("the changes of %s have resumed", self._locator.name)
                is_delayed, took_s = False, self._clock() - began
                for waiter in waiters:
                    if not waiter.done():
                        waiter.set_result(None)
                if not has_caught_up:
                    has_caught_up = True
                    yield []
                await self._rest(rest_s if self._marks else max(POLL_S, _REST_FACTOR * took_s))
        finally:
            self._has_ended = True
            for waiter in self._waiters:
                if not waiter.done():
                    waiter.set_exception(self._ended())
            await self._located.store.close()

    async def barrier(self) -> None:
        """Wait until the consumer has handled every write that was acknowledged before this call.

        This waits for as long as an outage lasts. A consumer that accepts an older copy simply does not call it.

        Raises:
            Unavailable: `batches` has ended.
        """
        if self._has_ended:
            raise self._ended()
        self._waiters.append(waiter := asyncio.get_running_loop().create_future())
        self._wakeup.set()
        await waiter

    def extend(self, prefix: str, pattern: re.Pattern[str]) -> None:
        """Follow another prefix in the cell, and report each key that fits the pattern, even if it is known.

        Each round reads one page of these keys, so barriers pass meanwhile.
        """
        assert self._marks is not None
        assert isinstance(self._prefix, tuple)
        self._prefix = self._marks.prefix = (*self._prefix, prefix)
        self.backlog[pattern] = None

    async def extended(self, pattern: re.Pattern[str]) -> None:
        """Wait until the consumer has handled the keys of an `extend`, if there was one. It raises like `barrier`."""
        while pattern in self.backlog:
            await self.barrier()

    def _ended(self) -> Unavailable:
        return Unavailable(f"this process has stopped following the state of {self._locator.name}. Try again later.")

    async def _rest(self, rest_s: float) -> None:
        marks = self._marks
        await self._wait(lambda: marks is not None and marks.count >= PAGE_ROWS, rest_s)
        if marks is not None:
            await self._wait(lambda: marks.has_news, RETRY_S)  # no event announces an expiry or a move

    async def _wait(self, is_ready: Callable[[], bool], timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not is_ready() and not self.backlog and all(waiter.done() for waiter in self._waiters):
                    self._wakeup.clear()
                    await self._wakeup.wait()

    async def _round(self, *, is_barrier: bool) -> AsyncGenerator[_Page]:
        if self._marks is None:
            async for page in self._scan(self._located.store.pages(self._one_prefix)):
                yield page
            return
        async with self._marks.taken(is_barrier=is_barrier) as keys:
            if keys is None:
                async for page in self._scan(self._read_all(self._marks)):
                    yield page
                return
            for some in _pages_of(keys):
                yield await self._marks.read(some)
        if self._clock() >= self._check_at:  # a move deletes none of these keys if there are none
            await self._located.check()
            self._check_at = self._clock() + CHECK_S
        for pattern in list(self.backlog):
            if (rest := self.backlog[pattern]) is None:
                rest = self.backlog[pattern] = await self._list(pattern)
            some = rest[-PAGE_ROWS:]
            self.known.update((key, "") for key in some if key in self.known)
            yield await self._marks.read(some)
            del rest[-PAGE_ROWS:]  # only now, because a round can fail
            if not rest:
                del self.backlog[pattern]

    async def _list(self, pattern: re.Pattern[str]) -> list[str]:
        if not await self._located.check():
            return []
        return [key async for keys in self._located.store.keys("") for key in keys if pattern.fullmatch(key)]

    @property
    def _one_prefix(self) -> str:
        return self._prefix if isinstance(self._prefix, str) else ""

    async def _read_all(self, marks: Marks) -> AsyncIterator[_Page]:
        async for keys in self._located.store.keys(self._one_prefix):
            for some in _pages_of(key for key in keys if key.startswith(self._prefix)):
                yield await marks.read(some)

    async def _scan(self, pages: AsyncIterator[_Page]) -> AsyncIterator[_Page]:
        missing = set(self.known)
        self._generation = await self._read_generation()
        if await self._located.check():
            async for page in pages:
                missing.difference_update(key for key, _ in page)
                yield [(key, state) for key, state in page if key.startswith(self._prefix)]
        for keys in _pages_of(missing):
            yield [(key, EMPTY) for key in keys]

    async def _read_generation(self) -> int | None:
        """Return a number that changes whenever a command starts to replace the state: see `Locator.exclusive`."""
        stat = await self._cell.exists(self._locator.clients_path)
        return None if stat is None else stat.czxid

    async def _confirm_deletions(self) -> None:
        name, generation = self._locator.name, await self._read_generation()
        if not await self._located.check():
            raise UserError(
                f"the cell has no state of {name}, so the keys of your copy were not reported as deleted. Check the "
                "cell, the chroot and the service's name. If the state was deleted on purpose, start with an empty copy."
            )
        if generation != self._generation:
            self._generation = generation
            raise _ReadAgain

    async def _differences(self, page: _Page) -> list[StateChange]:
        if any(state == EMPTY and key in self.known for key, state in page):
            await self._confirm_deletions()
        changes = []
        for key, state in page:
            if state == EMPTY:
                if self.known.pop(key, None) is not None:
                    changes.append(StateChange(key, {}, ""))
            elif self.known.get(key) != (etag := xxhash.xxh3_128_hexdigest(state)):
                changes.append(StateChange(key, decode(state), etag))
                self.known[key] = etag
        return changes


def _pages_of(keys: Iterable[str]) -> Iterator[list[str]]:
    remaining = iter(keys)
    while page := list(islice(remaining, PAGE_ROWS)):
        yield page
