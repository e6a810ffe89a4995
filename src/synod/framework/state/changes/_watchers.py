"""Watched state: one reader for each watched key, which all watchers of an instance share.

    guarantee                                         mechanism
    ------------------------------------------------  ------------------------------------------------------------
    the first value has every acknowledged write      a subscription waits for a read that began after it arrived
    each later value is committed and newer           values come only from `Store.read`, one read at a time
    the latest state always arrives                   a signal during a read causes another read
    a slow watcher costs no memory                    a reader keeps only its latest result

`_change_signals` says when to read again. Start with `Subscription.next_state`, then `_KeyReader.run`.

Watchers use at most 100 concurrent reads of the cell, or 3 of PostgreSQL besides the poll, so that they cannot starve
writes. A write that waits for its own key only gets a warning, because the watcher may be a task that outlives the
write.
"""

import asyncio
import contextlib
import copy
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, Final

from synod.base import QuotaExceeded
from synod.client import Unavailable
from synod.client._internal import another_client, keep_running, start_own_loop
from synod.framework.state.cell import CellStore
from synod.framework.state.commit import Store
from synod.framework.state.location import LocatedStore, StateReader
from synod.framework.state.models import EMPTY

from ._change_signals import PAUSE_S, RETRY_S, CellSignals
from ._shared_client import SharedClient
lazy from ._postgres_signals import PostgresSignals

CHECK_S: Final = 10.0
"""Maximum time between two reads of a key, so that an unreachable store does not look like an unchanged key."""

WATCHED_KEYS_MAX: Final = 10_000
"""Per instance. The locks of its shards need some of the 65,536 watches that a connection may have."""


class _KeyReader:
    """The latest state of one key, and the watchers to wake after each read."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.wakeups: set[asyncio.Event] = set()
        self.latest: bytes | Exception = EMPTY
        self.reads_begun = 0
        self.reads_done = 0
        self._is_stale = asyncio.Event()

    @property
    def has_state(self) -> bool:
        return self.latest != EMPTY

    def refresh(self) -> None:
        self._is_stale.set()

    def wake_all(self) -> None:
        for wakeup in self.wakeups:
            wakeup.set()

    async def run(self, read: Callable[[str], Awaitable[bytes]]) -> None:
        """Read the key whenever it may have changed, for as long as it has watchers."""
        while self.wakeups:
            self._is_stale.clear()
            self.reads_begun += 1
            try:
                self.latest = await read(self.key)
            except Exception as error:  # noqa: BLE001 -- each watcher raises it
                self.latest = error
            self.reads_done += 1
            self.wake_all()
            await asyncio.sleep(PAUSE_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S if isinstance(self.latest, bytes) else RETRY_S):
                    await self._is_stale.wait()


class Watchers:
    """The watched keys of one instance or client. Create and use it on the store's event loop.

    Attributes:
        shared_client: for feeds that need no connection of their own.
    """

    def __init__(self, store: Store | StateReader) -> None:
        self.loop = asyncio.get_running_loop()
        self.is_closed = False
        self._store = store
        located = store.located if isinstance(store, StateReader) else store
        assert isinstance(located, LocatedStore)
        self._cell = located.locator.cell
        self.shared_client = SharedClient(partial(another_client, self._cell), located.locator.name)
        self._signals = _signals_of(located)
        self._read_slots = asyncio.Semaphore(self._signals.reads_max)
        self._outages = 0
        self._watched: set[str] = set()
        self._readers: dict[str, _KeyReader] = {}  # a reader outlasts its last watcher by its pause
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._feeds: set[asyncio.Task[None]] = set()

    def close(self) -> None:
        """End all subscriptions, including future ones, so that open streams do not delay a shutdown."""
        self.is_closed = True
        if not self.loop.is_closed():
            for key, reader in self._readers.items():
                reader.wake_all()
                self._tasks[key].cancel()
            for feed in self._feeds:
                if not feed.cancelling():  # a second cancellation would interrupt the close of its connection
                    feed.cancel()

    async def wait_closed(self) -> None:
        """Wait until the feeds have closed their connections, after `close`."""
        if self._feeds and self.loop is asyncio.get_running_loop():
            await asyncio.wait(self._feeds)

    async def wait_for_token(self) -> None:
        """Wait while the client's token is revoked. A new connection would be rejected, which ends a feed."""
        if self._cell.refusal and not self._cell.is_closed:
            await self._cell.wait_connected()

    def run_feed(self, feed: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that `close` cancels."""
        self._feeds.add(task := self.loop.create_task(feed, context=Context()))
        task.add_done_callback(self._feeds.remove)
        return task

    def add(self, key: str, wakeup: asyncio.Event) -> _KeyReader:
        """Add a watcher, and request a new read of its key."""
        if key not in self._watched and len(self._watched) >= WATCHED_KEYS_MAX:
            raise QuotaExceeded(
                f"cannot watch {key}, because this instance already watches {WATCHED_KEYS_MAX:,} different records. Close "
                "the watches that you no longer need, or run more instances."
            )
        self._watched.add(key)
        if key not in self._readers:
            self._readers[key] = _KeyReader(key)
            self._tasks[key] = self.loop.create_task(self._run(self._readers[key]), context=Context())
        reader = self._readers[key]
        reader.wakeups.add(wakeup)
        reader.refresh()
        return reader

    def remove(self, reader: _KeyReader, wakeup: asyncio.Event) -> None:
        """Remove a watcher. The reader ends after its last watcher."""
        reader.wakeups.remove(wakeup)
        if not reader.wakeups:
            self._watched.remove(reader.key)
            reader.refresh()

    async def _run(self, reader: _KeyReader) -> None:
        following = start_own_loop(self._cell, "the watch on a record", partial(self._signals.follow, reader))
        try:
            await keep_running(self._cell, "the read of a watched record", partial(reader.run, self._read))
        finally:
            following.cancel()
            del self._readers[reader.key], self._tasks[reader.key]

    async def _read(self, key: str) -> bytes:
        outages = self._outages
        async with self._read_slots:
            if outages != self._outages:  # otherwise thousands of queued reads would time out one after another
                raise Unavailable(
                    f"the record {key} could not be read, because its store is not responding. Try again later."
                )
            try:
                return await self._store.read(key)
            except Unavailable:
                self._outages += 1
                raise


class Subscription:
    """One watcher of a key. Call `next_state` on the event loop of `watchers`, and everything else in any thread."""

    def __init__(self, watchers: Watchers, key: str) -> None:
        self.watchers = watchers
        self.key = key
        self._is_closed = False
        self._wakeup = asyncio.Event()
        self._reader: _KeyReader | None = None
        self._first_read = 0

    @property
    def has_ended(self) -> bool:
        """Whether the subscription or its instance was closed."""
        return self._is_closed or self.watchers.is_closed or self.watchers.loop.is_closed()

    async def next_state(self, seen: bytes | None) -> bytes | None:
        """Return the latest state once it differs from `seen`, or None at the end. Cancelling this loses nothing.

        Raises:
            SynodError: the key cannot be read or watched. The next call tries again.
        """
        while not self.has_ended:
            if self._reader is None:
                self._reader = self.watchers.add(self.key, self._wakeup)
                self._first_read = self._reader.reads_begun + 1
            latest = self._reader.latest
            if self._reader.reads_done >= self._first_read and latest != seen:
                if isinstance(latest, bytes):
                    return latest
                self._release()
                raise copy.copy(latest) from latest.__cause__  # a shared error would collect all tracebacks
            self._wakeup.clear()
            await self._wakeup.wait()
        return None

    def close(self) -> None:
        """End the subscription."""
        self._is_closed = True
        self.suspend()

    def suspend(self) -> None:
        """Release the key until `next_state` needs it. This is deferred, because the garbage collector may call it."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.watchers.loop.call_soon_threadsafe(self._release)

    def _release(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            self.watchers.remove(reader, self._wakeup)
        self._wakeup.set()


def _signals_of(located: LocatedStore) -> CellSignals | PostgresSignals:
    if isinstance(located.store, CellStore):
        return CellSignals(located.store)
    return PostgresSignals(located.store.cell, located.store.rows)
