"""The feed of the copy that answers queries. It loads each view by itself, and can stop a view between two commits.

It keeps nothing for a key that is loaded and current. A view has only the keys that are still to be read:

    keys      come from                                          a round reads
    --------  -------------------------------------------------  -----------------------------------------------------
    backlog   a listing, at `follow` and in each new session     a portion, so that queries of other views pass
    due       `_feed_marks`                                      all if a barrier waits for the view, or else a portion

Whole commits. A `multiRead` is one moment, and the events of exactly the commits before it precede its response. So after a
read, every key has its value of that moment, except for those that have had an event and were not in the request. These
are *stale*, and the next pass reads them. The view is whole as soon as one of two things happens:

    1. A pass leaves no key stale. Each request repeats the keys of the earlier passes, so hot keys do not prevent this.
    2. No stale key is written again before the next pass reads it. That pass has then read the values of the *previous*
       moment, and takes nothing else. So steady inserts do not prevent this.

Neither happens while each commit changes a key that the commit before has created, faster than one round trip. The old
values are then gone before they can be read, and the round gives up.

A transaction's queries do not wait for a whole view, because its commit validates them.
"""

import asyncio
import contextlib
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, Protocol

from synod.client import Cell
from synod.framework.state.bulk import PAGE_ROWS
from synod.framework.state.cell import CellStore
from synod.framework.state.location import StateOptions
from synod.framework.state.models import EMPTY

from ._change_signals import RETRY_S
from ._feed_location import FeedLocation
from ._feed_marks import Marks, Page, pages_of
from ._feed_rounds import Rounds
from ._key_tree import KeyTree

_PORTION_PAGES: Final = 10
_SHARED_PORTION_PAGES: Final = 2
"""So many pages are requested together. The smaller number applies while a barrier waits for another view."""

_PASSES_MAX: Final = 8
_PASSES_S: Final = 0.25
"""A round that has not found a view whole by then gives up, because all other queries wait for its end."""


class KeySet(Protocol):
    """The keys of a view: those that fit `pattern`. All of them start with `prefix`."""

    prefix: str
    pattern: re.Pattern[str]


class _Unread:
    """What the copy of one view lacks.

    Attributes:
        backlog: None until the keys are listed.
        total: the number of keys in that listing.
        hot: the keys that each pass repeats, until the view is whole.
        is_whole: whether the latest round has left the view at a moment between two commits.
        zxid: the copy has every write to the view up to this one.
        has_lifetimes: whether it has ever had a key with a lifetime.
    """

    def __init__(self) -> None:
        self.backlog: dict[str, None] | None = None
        self.due: dict[str, None] = {}
        self.total = 0
        self.hot: list[str] = []
        self.is_whole = self.has_lifetimes = False
        self.zxid = -1

    @property
    def is_loading(self) -> bool:
        return self.backlog is None or bool(self.backlog)


class _Barrier(NamedTuple):
    view: KeySet | None
    needs_whole: bool


class CopyFeed[View: KeySet]:
    """The states of the keys of some views in the cell. It starts without views. Iterate over `batches` once.

    Args:
        cell: a started client that nothing else uses, because writes would queue behind a load.
        connect: creates another client of that cell.
        options: of the state.
        name: of the service.
        keys_of: returns the keys that the consumer has in a view. Only a lost connection needs them.

    Attributes:
        steps: the number of listings and pages that loads have received.
    """

    def __init__(
        self,
        cell: Cell,
        connect: Callable[[], Cell],
        options: StateOptions,
        name: str,
        keys_of: Callable[[View], Awaitable[set[str]]],
    ) -> None:
        self.steps = 0
        self._keys_of = keys_of
        self._views: dict[View, _Unread] = {}
        self._clock = asyncio.get_running_loop().time
        self._location = FeedLocation(cell, options, name)
        self._rounds = Rounds[_Barrier](name)
        store = self._location.store
        assert isinstance(store, CellStore)
        tree = KeyTree(cell, connect, store.layout)
        self._marks = Marks(store, tree, self._is_followed, self._all_keys, self._rounds.wake, self._note_lifetime)

    async def batches(self, rest_s: float) -> AsyncGenerator[tuple[View, Page]]:
        """Yield a view, and some of its keys with their states. A state may be the one that the consumer has.

        Args:
            rest_s: how long changes are collected for a batch, unless the batch is full or a barrier waits.

        Raises:
            UserError: the state is elsewhere or gone, or a command is changing it.
        """
        rounds = self._rounds.run(self._round, partial(self._rest, rest_s))
        try:
            async with contextlib.aclosing(rounds):
                async for batch in rounds:
                    yield batch
        finally:
            await self._location.store.close()

    def follow(self, view: View) -> None:
        """Start to load a view, and keep it current from then on."""
        if view not in self._views:
            self._views[view] = _Unread()
            self._rounds.wake()

    async def started(self) -> None:
        """Wait until the feed has reached the state. It raises like `barrier`."""
        await self._rounds.next(_Barrier(None, needs_whole=False))

    async def barrier(self, view: View, *, needs_whole: bool) -> bool:
        """Wait until the consumer has all keys of a view, with every write that was acknowledged before this call.

        This follows the view, and waits for as long as its load or an outage lasts.

        Returns:
            Whether the view is whole, which only `needs_whole` attempts. That holds until the next batch of the view,
            and the caller resumes before that batch is read.

        Raises:
            Unavailable: `batches` has ended.
        """
        self.follow(view)
        while True:
            await self._rounds.next(_Barrier(view, needs_whole))
            if not self.is_loading(view):
                return self._views[view].is_whole

    def is_loading(self, view: View) -> bool:
        """Return whether a view is followed, and not all of its listed keys were read."""
        return view in self._views and self._views[view].is_loading

    def has(self, view: View, zxid: int) -> bool:
        """Return whether the consumer has every write to a view up to a zxid, and no expiry can be missing."""
        unread = self._views.get(view)
        return unread is not None and zxid <= unread.zxid and not unread.has_lifetimes

    def has_lifetimes(self, view: View) -> bool:
        """Return whether a followed view has ever had a key with a lifetime."""
        return self._views[view].has_lifetimes

    def _note_lifetime(self, key: str) -> None:
        for view, unread in self._views.items():
            if not unread.has_lifetimes and view.pattern.fullmatch(key):
                unread.has_lifetimes = True

    def counts(self, views: Iterable[View]) -> tuple[int, int]:
        """Return how many of the listed keys of some views were read, and how many there are."""
        counted = [self._views[view] for view in views if view in self._views]
        total = sum(unread.total for unread in counted)
        return total - sum(len(unread.backlog or ()) for unread in counted), total

    def _is_followed(self, key: str) -> bool:
        return any(view.pattern.fullmatch(key) for view in self._views)

    async def _all_keys(self) -> set[str]:
        keys: set[str] = set()
        for view in [*self._views]:
            keys |= await self._keys_of(view)
        return keys

    async def _rest(self, rest_s: float, _took_s: float) -> None:
        def has_work() -> bool:
            return any(unread.is_loading or len(unread.due) >= PAGE_ROWS for unread in self._views.values())

        await self._rounds.rest_until(lambda: self._marks.count >= PAGE_ROWS or has_work(), rest_s)
        if not any(unread.due for unread in self._views.values()):
            await self._rounds.rest_until(lambda: self._marks.has_news or has_work(), RETRY_S)  # for expiries and moves

    # -- one round ------------------------------------------------------------------------------------

    async def _round(self, barriers: list[_Barrier]) -> AsyncGenerator[tuple[View, Page]]:
        async with self._marks.taken(is_barrier=bool(barriers)) as keys:
            if keys is None:
                await self._location.begin_scan()
                for unread in self._views.values():
                    unread.backlog, unread.total, unread.zxid = None, 0, -1
            else:
                self._note_due(keys)
            async with contextlib.aclosing(self._read_views(barriers)) as batches:
                async for view, page in batches:
                    if any(state == EMPTY for _, state in page):
                        await self._location.confirm_deletions()
                    if page:
                        yield view, page
        for unread in self._views.values():
            if not unread.is_loading and not unread.due:
                unread.zxid = self._marks.zxid
        await self._location.check_if_due()

    def _note_due(self, keys: Iterable[str]) -> None:
        """A key that awaits its first read needs no second one, however many a lost connection has made doubtful."""
        for view, unread in self._views.items():
            if (backlog := unread.backlog) is not None:
                unread.due.update((key, None) for key in filter(view.pattern.fullmatch, keys) if key not in backlog)

    async def _read_views(self, barriers: list[_Barrier]) -> AsyncGenerator[tuple[View, Page]]:
        """Read what the views lack. A key stays in its view's `_Unread` until the consumer has it, because a round can fail."""
        awaited = {barrier.view for barrier in barriers}
        whole = {barrier.view for barrier in barriers if barrier.needs_whole}
        views = self._views.copy()
        portions: dict[View, list[str]] = {}
        for view, unread in views.items():
            unread.is_whole = False
            rows = PAGE_ROWS * (_SHARED_PORTION_PAGES if awaited - {view} else _PORTION_PAGES)
            if unread.is_loading:
                async for page in self._load_portion(view, unread, rows):
                    yield view, page
            if unread.is_loading or view not in awaited:
                portions[view] = [*islice(unread.due, rows)]
            elif view not in whole:
                portions[view] = [*unread.due]
        async for batch in self._read_due(portions):
            yield batch
        for view, unread in views.items():
            if view not in portions:
                async for page in self._read_whole(view, unread):
                    yield view, page

    async def _load_portion(self, view: View, unread: _Unread, rows: int) -> AsyncGenerator[Page]:
        if unread.backlog is None:
            unread.backlog = await self._list(view)
            unread.total = len(unread.backlog)
        keys = [*islice(reversed(unread.backlog), rows)]
        pages = await asyncio.gather(
            *map(self._load_page, pages_of(keys)), return_exceptions=True
        )  # none outlives this
        for page in pages:
            if isinstance(page, BaseException):
                raise page
            yield page
            for _ in page:
                unread.backlog.popitem()
        unread.backlog = unread.backlog or {}  # a dict does not shrink

    async def _list(self, view: View) -> dict[str, None]:
        """Return the keys in the store, and those in the copy, which may have been deleted before this session."""
        listed = dict.fromkeys(await self._keys_of(view))
        if await self._location.has_state():
            async for keys in self._location.store.keys(view.prefix):
                listed.update(dict.fromkeys(filter(view.pattern.fullmatch, keys)))
                self.steps += 1
        return listed

    async def _load_page(self, keys: list[str]) -> Page:
        page = await self._marks.read(keys)
        self.steps += 1
        return page

    async def _read_due(self, portions: dict[View, list[str]]) -> AsyncGenerator[tuple[View, Page]]:
        """Read the keys of several views together, because a request costs far more than its parts."""
        for some in pages_of([(view, key) for view, keys in portions.items() for key in keys]):
            pages: dict[View, Page] = {}
            for (view, _), row in zip(some, await self._marks.read([key for _, key in some]), strict=True):
                pages.setdefault(view, []).append(row)
            for batch in pages.items():
                yield batch
            for view, key in some:
                del self._views[view].due[key]

    async def _read_whole(self, view: View, unread: _Unread) -> AsyncGenerator[Page]:
        """Read the due keys of a view, and those that are written meanwhile, until the view is whole, or give up."""
        self._note_due(self._marks.take_all())
        is_whole, give_up_at = not unread.due, 0.0
        for number in range(_PASSES_MAX):
            if is_whole or (number > 1 and self._clock() > give_up_at):
                break
            stale = unread.due.copy()
            *first_pages, last_page = pages_of(stale)
            for keys in first_pages:
                yield await self._marks.read(keys)
            unread.hot = [*dict.fromkeys((*last_page, *unread.hot))][:PAGE_ROWS]
            page = await self._marks.read(unread.hot)
            self._note_due(marked := self._marks.take_early())
            written = dict.fromkeys(filter(view.pattern.fullmatch, marked))
            if number and written.keys().isdisjoint(stale):
                yield [(key, state) for key, state in page if key in stale]
                unread.due, is_whole = written, True
            else:
                yield [(key, state) for key, state in page if key in stale or key in written]
                simultaneous = set(self._marks.last_request)
                unread.due = {key: None for key in written if key not in simultaneous}
                is_whole = not unread.due
            give_up_at = give_up_at or self._clock() + _PASSES_S
        if is_whole:
            unread.hot = []
        unread.is_whole = is_whole and not self._marks.has_gap  # without a watch, a write leaves no event
