"""A local, automatically updated cache of the znodes below a path, for membership, configuration and discovery.

Watches mark the znodes that have changed, and a single task rereads only those. Read `_follow`, then `_read_names` (for
znodes that were deleted and recreated) and `is_fresh`.
Differs: ZooKeeper's recursive watches would need only one watch, but they miss changes during a reconnect. One-shot
watches do not, because they are restored with the last zxid that the client has seen.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from types import TracebackType
from typing import Final, Self

from synod.base import NoAuth, NoNode, QuotaExceeded, SessionExpired, SynodError, UserError
from synod.client import Stat, Unavailable, WatcherEvent
from synod.client._internal import State, arguments, start_own_loop, waiting
from synod.runtime.must_await import must_await
from synod.wire import validate_path
lazy from synod.client import Cell

_READS_AT_ONCE: Final = 200
"""Maximum number of reads in flight: enough to hide the round trip, few enough not to block other requests."""

_PASSES_MAX: Final = 8
"""Maximum number of passes over the marked znodes before a view is shown. A pass that leaves no mark gives the state of one
moment, but below a busy path there may never be such a pass."""

HIDDEN_AGAIN_S: Final = 5.0
"""Seconds between two attempts to read a znode that an ACL hides: no watch fires when it may be read again."""

_ZNODES_MAX: Final = 65_536
"""Maximum number of znodes that a replica lets one connection watch."""

type OnChange = Callable[[Mapping[str, bytes]], object]


class _Followed:
    """One znode of the view, with the two watchers that mark it as changed.

    Invariant: if `data` is not None, a watch on the data is set; if `listed`, one on the list of children.
    """

    __slots__ = ("cache", "data", "listed", "name", "names", "stat")

    def __init__(self, cache: Cache, name: str) -> None:
        self.cache = cache
        self.name = name
        self.data: bytes | None = None
        self.stat: Stat | None = None
        self.names: frozenset[str] = frozenset()
        self.listed = False

    def data_changed(self, _event: WatcherEvent) -> None:
        self.cache.mark(self.name, data=True)

    def names_changed(self, _event: WatcherEvent) -> None:
        self.cache.mark(self.name, data=False)


class Cache:
    """An in-memory view of the znodes below a path and their data, which is updated automatically.

    The view catches up soon after every change, reconnect or new session, but may skip intermediate states. While the
    cell is unreachable, the view stays unchanged and `is_fresh` is False.

    If the watched znodes change in every round trip, a view may show only some of the changes of a transaction.

    Example:
        ```python
        async with synod.Cache(cell, "/config") as config:
            rate = int(config.view["rate"])
        ```

    Args:
        cell: A connected client.
        path: The znode whose children are watched. It need not exist yet.
        depth: The number of levels to watch: 1 by default, or None for all. The view's keys are paths relative to
            `path`.
        on_change: Called on the event loop with the first view and with each new view. A coroutine function runs as a
            task. An exception goes to the loop's exception handler, and does not stop the updates.
    """

    def __init__(self, cell: Cell, path: str, *, depth: int | None = 1, on_change: OnChange | None = None) -> None:
        validate_path(path)
        self._cell = arguments.asyncio_client(cell, "Cache", "BlockingCell.watch", only_reads=True)
        self._path = path
        self._depth = None if depth is None else arguments.whole_number(depth, "depth")
        self._on_change = on_change
        self._stats: dict[str, Stat] = {}  # as of the view
        self._view: Mapping[str, bytes] = frozendict()
        self._begin()
        self._marked = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._waiters: dict[asyncio.Future[None], None] = {}

    def _begin(self) -> None:
        """Reset all that was read; the view stays until there is a new one."""
        self._known: dict[str, _Followed] = {"": _Followed(self, "")}
        # What must be read again, and whether that is due in the present pass.
        self._data_marks: dict[str, bool] = {}
        self._names_marks: dict[str, bool] = {}
        self._hidden: list[tuple[dict[str, bool], str]] = []
        self._connected_anew = False
        self._first = asyncio.Event()
        self._fresh = False

    @property
    def view(self) -> Mapping[str, bytes]:
        """The data by relative path, as last read. The mapping never changes; a change creates a new one."""
        return self._view

    @property
    def is_fresh(self) -> bool:
        """Whether the client is connected, and the view includes every change that it was notified of.

        After a reconnect this is False until a replica has sent the events that the client has missed.
        """
        return self._fresh and self._cell.state == "connected"

    def stat(self, name: str) -> Stat | None:
        """Look up the metadata of a znode in the view.

        Args:
            name: A key of `view`, or an empty string for the znode at `path`.

        Returns:
            The znode's `Stat` as of the current view, or None if there is no such znode.
        """
        return self._stats.get(name)

    @must_await
    async def wait_until(
        self, condition: Callable[[Mapping[str, bytes]], bool | Awaitable[bool]]
    ) -> Mapping[str, bytes]:
        """Wait for a view that satisfies a condition.

        Args:
            condition: A sync or async function that receives a view and returns True or False.

        Returns:
            The first view for which the condition is true. This can be the current view.

        Raises:
            Unavailable: The cache was stopped, or the client was closed.
            NoAuth: An ACL hides the znode from this client. Updates resume when the znode becomes readable.
        """
        while True:
            view = self._view
            if self._first.is_set():
                holds = condition(view)
                if await holds if isinstance(holds, Awaitable) else holds:
                    return view
                if view is not self._view:
                    continue  # the view has changed while the condition ran
            if self._task is not None and self._task.done():
                raise self._over()
            changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters[changed] = None
            try:
                await changed
            finally:
                self._waiters.pop(changed, None)

    def _over(self) -> Unavailable:
        return Unavailable(f"The cache of {self._path} is no longer updated, and keeps its last view. Start it again.")

    def _wake(self, error: SynodError | None = None) -> None:
        """Wake the callers of `wait_until`, to check the new view or to get this error."""
        waiters, self._waiters = self._waiters, {}
        for waiter in waiters:
            if not waiter.done():
                if error is None:
                    waiter.set_result(None)
                else:
                    waiter.set_exception(error)

    async def start(self) -> None:
        """Start the updates, and wait for the first view. `async with` does this for you.

        Raises:
            NotApplied: The cell rejected the request, or the client was closed. The cache is not running.
        """
        if self._task is None or self._task.done():
            self._begin()
            self.mark("", data=False)
            self._cell.add_listener(self._heard)
            self._task = start_own_loop(
                self._cell, "the update of a cache", self._run, is_taken=lambda _: not self._first.is_set()
            )
            self._task.add_done_callback(self._ended)
        first = asyncio.ensure_future(self._first.wait())
        try:
            await asyncio.wait({first, self._task}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await self.stop()  # a caller that was cancelled here does not call `stop`
            raise
        finally:
            first.cancel()
        if self._task is not None and self._task.done() and not self._first.is_set():
            task, self._task = self._task, None
            if not task.cancelled():
                task.result()
            raise self._over()

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Clean up after the task has ended, for whatever reason."""
        self._fresh = False
        self._cell.remove_listener(self._heard)
        for followed in self._known.values():
            self._unwatch(followed)
        if not task.cancelled():
            task.exception()  # `start` has raised it
        self._wake(self._over())

    async def stop(self) -> None:
        """Stop the updates. The last view stays available."""
        task = self._task
        if task is None:
            return
        task.cancel()
        await asyncio.wait({task})

    async def __aenter__(self) -> Self:
        """Start the updates."""
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop the updates."""
        await self.stop()

    # -- updates --------------------------------------------------------------------------------------

    def mark(self, name: str, *, data: bool) -> None:
        """Mark a znode whose data, or whose list of children, must be read again; called by the watchers."""
        if name in self._known:
            (self._data_marks if data else self._names_marks).setdefault(name, False)
            self._fresh = False
            self._marked.set()

    def _heard(self, state: State) -> None:
        """Process a new state of the session. After a reconnect, watches are set again and fire for missed changes."""
        if state == "connected":
            self._connected_anew = True
            self._fresh = False
            self._marked.set()
        elif state == "closed":
            self.mark("", data=False)

    async def _run(self) -> None:
        """After an unexpected error, read everything again: a mark may have been consumed without its read."""
        try:
            await self._follow()
        except BaseException:
            for name, followed in self._known.items():
                if name:
                    self.mark(name, data=True)
                if followed.listed or not name:
                    self.mark(name, data=False)
            raise

    async def _follow(self) -> None:
        """Read all marked znodes, publish the view, and wait for the next mark."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HIDDEN_AGAIN_S if self._hidden else None):
                    await self._marked.wait()
            self._marked.clear()
            hidden, self._hidden = self._hidden, []
            for marks, name in hidden:
                if name in self._known:
                    marks[name] = False
            try:
                while self._connected_anew or self._names_marks or self._data_marks:
                    for _ in range(_PASSES_MAX):
                        await self._read_pass()
                    self._show()
                    await self._catch_up()
                self._fresh = self._first.is_set()
            except UserError:  # the client was closed: raise it only if `start` still waits for the first view
                if not self._first.is_set():
                    raise
                return
            except SynodError as error:
                if self._cell.state == "closed":
                    return
                too_large = isinstance(error, QuotaExceeded) and (not error.passes or len(self._known) > _ZNODES_MAX)
                if not self._first.is_set() and (
                    too_large or not isinstance(error, (*waiting.TRANSIENT_ERRORS, SessionExpired))
                ):
                    raise
                if too_large or isinstance(error, NoAuth):
                    self._hidden.append((self._names_marks, ""))
                    self._wake(error)
                else:
                    self._marked.set()
                    with contextlib.suppress(Unavailable):
                        await waiting.backoff(self._cell, error)

    async def _catch_up(self) -> None:
        """After a reconnect, wait until the replica has sent the events that the watches have missed.

        The replica answers in order: first the request that sets the watches again, with their events, then this read.
        """
        if self._connected_anew:
            self._connected_anew = False
            try:
                await self._cell.exists(self._path)
            except SynodError:
                self._connected_anew = True
                raise

    async def _read_pass(self) -> None:
        """Read what is marked now, and the new znodes that this finds."""
        for marks in (self._names_marks, self._data_marks):
            marks.update(dict.fromkeys(marks, True))
        while any(self._names_marks.values()) or any(self._data_marks.values()):
            await self._read_due()

    async def _read_due(self) -> None:
        for read, marks in ((self._read_names, self._names_marks), (self._read_data, self._data_marks)):
            names = [name for name, is_due in marks.items() if is_due][:_READS_AT_ONCE]
            for name in names:
                del marks[name]
            failures = await asyncio.gather(*map(read, names), return_exceptions=True)
            failure = next((f for f in failures if isinstance(f, BaseException)), None)
            for name, failed in zip(names, failures, strict=True):
                if failed is not None and name in self._known:
                    marks[name] = False
            if failure is not None:
                raise failure

    async def _read_names(self, name: str) -> None:
        followed = self._known.get(name)
        if followed is None:
            return
        path = self._absolute(name)
        try:
            names, stat = await self._cell.children_stat(path, watch=followed.names_changed)
        except (NoNode, NoAuth) as hidden:
            if not name and isinstance(hidden, NoAuth):
                raise
            self._forget_below(followed, followed.names)
            followed.names = frozenset()
            followed.listed = False
            if not name:
                followed.stat = None
            if isinstance(hidden, NoAuth):
                self._hidden.append((self._names_marks, name))
            if not name and await self._cell.exists(path, watch=followed.names_changed) is not None:
                self._names_marks[name] = True  # it was created between the two requests
            return
        present = frozenset(names)
        self._forget_below(followed, followed.names - present)
        followed.names = present
        followed.listed = True
        if not name:
            followed.stat = stat
        for child in names:
            relative = f"{name}/{child}" if name else child
            known = self._known.get(relative)
            if known is None:
                known = self._known[relative] = _Followed(self, relative)
            # A new znode has no watch, nor has one that did not exist when it was last read.
            if known.data is None:
                self._data_marks[relative] = True
            if not known.listed and (self._depth is None or relative.count("/") + 1 < self._depth):
                self._names_marks[relative] = True

    async def _read_data(self, name: str) -> None:
        followed = self._known.get(name)
        if followed is None:
            return
        try:
            followed.data, followed.stat = await self._cell.get(self._absolute(name), watch=followed.data_changed)
        except NoNode:  # the watch on the parent's children reports it as well
            followed.data = followed.stat = None
        except NoAuth:
            followed.data = followed.stat = None
            self._hidden.append((self._data_marks, name))

    def _forget_below(self, followed: _Followed, names: frozenset[str]) -> None:
        for child in names:
            relative = f"{followed.name}/{child}" if followed.name else child
            gone = self._known.pop(relative, None)
            if gone is not None:
                self._unwatch(gone)
                self._data_marks.pop(relative, None)
                self._names_marks.pop(relative, None)
                self._forget_below(gone, gone.names)

    def _unwatch(self, followed: _Followed) -> None:
        path = self._absolute(followed.name)
        self._cell.unwatch(path, followed.data_changed)
        self._cell.unwatch(path, followed.names_changed)

    def _absolute(self, name: str) -> str:
        return waiting.child_of(self._path, name) if name else self._path

    def _show(self) -> None:
        view = {name: f.data for name, f in sorted(self._known.items()) if name and f.data is not None}
        self._stats = {name: f.stat for name, f in self._known.items() if f.stat is not None}
        if view == self._view and self._first.is_set():
            return
        self._view = frozendict(view)
        self._first.set()
        self._wake()
        if self._on_change is not None:
            try:
                self._cell.finish(self._on_change(self._view), f"on_change of the view of {self._path}")
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the updates must continue
                asyncio.get_running_loop().call_exception_handler(
                    {"message": f"on_change of the view of {self._path} failed", "exception": error}
                )
