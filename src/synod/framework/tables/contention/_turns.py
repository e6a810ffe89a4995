"""Lets transactions that keep colliding take turns. This is only advice: every commit is checked all the same.

A *claim* is an ephemeral, sequential child of `/state/NAME/turns`, which all processes watch. Its name has a duration, and the
*items* that it reserves: keys, or whole tables. A claim is granted when no earlier claim overlaps it. After its duration, everyone
ignores it, so a machine that loses power delays the others only that long.

A *ticket* is one transaction's share of a claim. The tickets of a claim run one after another, each from the unsaved result of the
one before, and commit in groups. Those that change nothing of each other's run together. Any other commit that would change a
reserved item first waits for the claims that it finds. Reads never wait because of a claim.

A handover takes two round trips: one for the deletion of a claim to reach the next holder, and one for that holder to read the
keys. The commits of quick handlers form one group, which the deletion follows at once (`Contention.submit`).

A claim has all its items from the start, and the holder of a ticket waits only for earlier claims. So there is no deadlock.
Start with `Turns.take`, then `Turns.advance`.
"""

import asyncio
import bisect
import contextlib
import math
import re
import zlib
from collections.abc import Iterable
from contextvars import Context
from typing import Final

from synod.base import NoNode, SynodError
from synod.client import Cell
from synod.client._internal import State, start_loop, start_task, watch_tree
from synod.framework.state.commit import Versioned, guard_of
from synod.wire import EVENT_CREATED, EVENT_DATA_CHANGED, EVENT_DELETED, WatcherEvent

type Items = frozenset[str]

CLAIM_S: Final = 0.5
"""The duration of a claim for instant handlers."""

ATTEMPT_S_MAX: Final = 5.0
"""The longest attempt for which others wait."""

PATIENCE_S: Final = 10.0
"""After waiting so long, a transaction continues without its turn."""

_MARGIN: Final = 1.5
"""An attempt may take so many times as long as the one before."""

_ITEMS_MAX: Final = 32
"""A claim for more keys reserves their tables."""

_REQUEST_S: Final = 1.0
_NAME: Final = re.compile(r"(\w+)-([0-9]{1,5})-([0-9a-f._]+)-(-?[0-9]+)")


def table_item(guard: int) -> str:
    """Return the item that stands for all keys of a guard. It begins the items of those keys."""
    return f"{guard:03x}"


def key_item(key: str) -> str:
    """Return the item of a key. It hides the key, which may be a secret."""
    return f"{guard_of(key):03x}.{zlib.crc32(key.encode('utf-8', 'surrogatepass')) & 0xFFFFFF:06x}"


def _overlap(one: Items, other: Items) -> bool:
    if not one.isdisjoint(other):
        return True
    return any(item[:3] in other for item in one) or any(item[:3] in one for item in other)


class _Claim:
    """A claim of any process. `tickets` is None unless it belongs to this process."""

    def __init__(self, token: str, seconds: float, items: Items) -> None:
        self.token, self.seconds, self.items = token, seconds, items
        self.number = math.inf  # its place in the line, once it is listed
        self.is_listed = False
        self.granted_at: float | None = None
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.tickets: list[Ticket] | None = None
        self.runs_handlers = True
        self.has_begun = False
        self.states: dict[str, Versioned] = {}  # see `Contention.read`

    def add(self, ticket: Ticket) -> None:
        assert self.tickets is not None
        ticket.claim = self
        bisect.insort(self.tickets, ticket, key=lambda one: one.since)

    def fits(self, ticket: Ticket) -> bool:
        is_alike = self.seconds >= ticket.needs_s and self.runs_handlers == ticket.runs_handler
        is_covered = all(item in self.items or item[:3] in self.items for item in ticket.items)
        return is_covered and is_alike and not self.ended.done()


class Ticket:
    """A transaction's place in a claim. Always `close` it.

    Attributes:
        changes: the items that its handler will probably change.
        needs_s: how much of its claim's duration must be left when it begins.
        runs_handler: False if the transaction has run, and only needs a quiet moment for its commit.
        since: when it got in line. It keeps that place if it has to move to a later claim.
        has_waited: whether others were ahead of it.
    """

    claim: _Claim

    def __init__(self, turns: Turns, items: Items, changes: Items | None, attempt_s: float) -> None:
        self.items, self.changes, self.runs_handler = items, changes or frozenset(), changes is not None
        self.needs_s = CLAIM_S / 2 + _MARGIN * min(attempt_s, ATTEMPT_S_MAX)
        self.has_waited = self.is_repeat = self.has_passed_on = False
        self.begun: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.since, self._turns = self.begun.get_loop().time(), turns

    @property
    def is_running(self) -> bool:
        """Whether its turn has begun, and others still respect it."""
        return self.begun.done() and not self.claim.ended.done()

    @property
    def is_followed(self) -> bool:
        """Whether its claim has handlers that have not begun."""
        return any(not one.begun.done() for one in reversed(self.claim.tickets or ()))

    async def wait(self) -> None:
        """Wait until the turn begins, or leave the line after `PATIENCE_S`."""
        if not self.begun.done() and self in (self.claim.tickets or ()):
            await asyncio.wait([self.begun], timeout=PATIENCE_S)
        if not self.begun.done():
            self.close()

    def pass_on(self) -> None:
        """Let the next ticket of the claim begin, because this transaction's commit is queued."""
        self.has_passed_on = True
        self._turns.advance()

    def close(self) -> None:
        """End the turn, or leave the line."""
        if self.claim.tickets and self in self.claim.tickets:
            self.claim.tickets.remove(self)
            if not self.has_passed_on or not self.claim.tickets:  # otherwise nobody waits for it
                self._turns.advance()


class Turns:
    """The claims as one process knows them.

    Attributes:
        was_set: tells that a script has set the znode above the claims. Whoever waits for this event clears it.
    """

    def __init__(self, cell: Cell, path: str) -> None:
        self._cell, self._path, self._loop = cell, path, asyncio.get_running_loop()
        self._claims: dict[str, _Claim] = {}  # by token
        self._timer: asyncio.TimerHandle | None = None
        self.was_set, self._listed_version = asyncio.Event(), 0
        self._has_gap = asyncio.Event()
        self._early_events: list[WatcherEvent] | None = None  # a list until the claims are listed
        cell.add_listener(self._on_state)
        self._watching = start_loop(cell, "the watch for turns on popular records", self._watch)

    @property
    def are_shared(self) -> bool:
        """Whether other processes can learn of new claims."""
        return self._cell.state == "connected"

    def close(self) -> None:
        """Stop following the claims."""
        self._watching.cancel()
        self._cell.remove_listener(self._on_state)
        if self._timer is not None:
            self._timer.cancel()

    def take(self, items: Items, attempt_s: float, *, changes: Items | None, after: Ticket | None = None) -> Ticket:
        """Get in line. `changes` is None if no handler runs in the turn.

        `after` is a ticket whose turn was spoiled, as by a commit that was in flight when its claim was granted. Its transaction
        may stay in that claim once.
        """
        if len(items) > _ITEMS_MAX:
            items = frozenset(sorted({item[:3] for item in items})[:_ITEMS_MAX])
        ticket = Ticket(self, items, changes, attempt_s)
        if after is not None and not after.is_repeat and after.claim.tickets and after.claim.fits(ticket):
            ticket.is_repeat = True
            after.claim.add(ticket)
        else:
            self._line_up(ticket)
        if after is not None:
            after.close()
        self.advance()
        return ticket

    def _line_up(self, ticket: Ticket) -> None:
        own = (claim for claim in self._claims.values() if claim.tickets and claim.granted_at is None)
        if (claim := next((claim for claim in own if claim.fits(ticket)), None)) is None:
            token = self._cell.draw_name()[:12]
            claim = self._claims[token] = _Claim(token, CLAIM_S / 2 + ticket.needs_s, ticket.items)
            claim.tickets, claim.runs_handlers = [], ticket.runs_handler
            start_task(self._cell, "the claim of a turn on a popular record", self._publish(claim))
        claim.add(ticket)

    def is_reserved(self, key: str) -> bool:
        """Return whether a claim names a key."""
        item = key_item(key)
        return any(item in claim.items and not claim.ended.done() for claim in self._claims.values())

    def is_held_long(self, items: Items, attempt_s: float) -> bool:
        """Return whether a claim on some items is for a handler that takes longer than `attempt_s`."""
        live = (claim for claim in self._claims.values() if not claim.ended.done())
        return any(claim.seconds > CLAIM_S + _MARGIN * attempt_s and _overlap(claim.items, items) for claim in live)

    async def give_way(self, keys: Iterable[str], ticket: Ticket | None) -> None:
        """Wait for the claims that a commit to these keys would spoil. One committer orders the commits of this process."""
        if not self._claims:
            return
        items = frozenset(map(key_item, keys))
        own = ticket.claim.number if ticket is not None and ticket.begun.done() else math.inf
        ahead = [
            claim.ended
            for claim in self._claims.values()
            if claim.number < own and claim.runs_handlers and not claim.ended.done() and _overlap(claim.items, items)
        ]
        if ahead:
            await asyncio.wait(ahead, timeout=PATIENCE_S + ATTEMPT_S_MAX)

    # -- the line -------------------------------------------------------------------------------------

    def advance(self) -> None:
        """Grant the claims that may begin, end those that are done or overdue, and start their tickets."""
        now, live, due = self._loop.time(), list[_Claim](), math.inf
        for claim in sorted(self._claims.values(), key=lambda claim: claim.number):
            if claim.ended.done():
                continue
            if claim.is_listed and not any(_overlap(claim.items, other.items) for other in live):
                claim.granted_at = now if claim.granted_at is None else claim.granted_at
            elif claim.is_listed:
                for ticket in claim.tickets or ():
                    ticket.has_waited = True
            end = math.inf if claim.granted_at is None else claim.granted_at + claim.seconds
            if claim.tickets and claim.granted_at is not None:
                self._start_tickets(claim, claim.tickets, left_s=end - now)
            if end <= now or claim.tickets == []:
                claim.ended.set_result(None)
            else:
                live.append(claim)
                due = min(due, end)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if due == math.inf else self._loop.call_at(due + 0.001, self.advance, context=Context())

    def _start_tickets(self, claim: _Claim, tickets: list[Ticket], *, left_s: float) -> None:
        running: list[Ticket] = []
        for ticket in [*tickets]:
            if not ticket.begun.done():
                if claim.has_begun and left_s < ticket.needs_s:
                    tickets.remove(ticket)
                    self._line_up(ticket)
                    continue
                if any(_overlap(ticket.items, one.changes) or _overlap(ticket.changes, one.items) for one in running):
                    ticket.has_waited = True
                    continue
                claim.has_begun = True
                ticket.begun.set_result(None)
            if not ticket.has_passed_on:
                running.append(ticket)

    # -- the cell -------------------------------------------------------------------------------------

    async def _publish(self, claim: _Claim) -> None:
        """Keep the znode of a claim. Without the cell, the claim orders only the transactions of this process."""
        name, path = f"{self._path}/{claim.token}-{round(1000 * claim.seconds)}-{'_'.join(sorted(claim.items))}-", None
        try:
            if self.are_shared:
                with contextlib.suppress(SynodError):
                    path = await self._create(name)
            if path is not None and not claim.is_listed:
                await asyncio.wait([claim.ended], timeout=_REQUEST_S)
            if not claim.is_listed:
                claim.is_listed = True
                self.advance()
            await asyncio.wait([claim.ended])
            if path is not None:
                with contextlib.suppress(SynodError):  # others ignore it after its duration
                    await self._cell.delete(path, timeout=_REQUEST_S)
        finally:
            del self._claims[claim.token]

    async def _create(self, name: str) -> str:
        try:
            return await self._cell.create(name, ephemeral=True, sequential=True, timeout=_REQUEST_S)
        except NoNode:
            return await self._cell.create(name, ephemeral=True, sequential=True, makepath=True, timeout=_REQUEST_S)

    async def _watch(self) -> None:
        """Follow the claims by the events of a recursive watch, which have their names. So a handover needs no listing.

        This must remain the only watch on its path: before Apache ZooKeeper 3.9, another one would replace it.
        """
        while not self._cell.is_closed:
            self._has_gap.clear()
            self._early_events = []
            try:
                await watch_tree(self._cell, self._path, self._on_event)
                await self._list()
            except SynodError:
                await asyncio.sleep(_REQUEST_S)
            else:
                await self._has_gap.wait()

    def _on_state(self, _state: State) -> None:
        self._has_gap.set()  # a recursive watch ends with its connection

    async def _list(self) -> None:
        """Start from the claims that exist. The events so far are applied afterward, because some are newer than the listing."""
        try:
            names, stat = await self._cell.children_stat(self._path)
            version = stat.version
        except NoNode:
            names, version = [], 0
        if version != self._listed_version:
            self._listed_version = version
            self.was_set.set()
        listed = {found[1]: found for found in map(_NAME.fullmatch, names) if found}
        for token in self._claims.keys() - listed.keys():
            self._note_deleted(token)
        for found in listed.values():
            self._note_created(found)
        events, self._early_events = self._early_events or [], None
        for event in events:
            self._note(event)
        self.advance()

    def _on_event(self, event: WatcherEvent) -> None:
        if self._early_events is not None:
            self._early_events.append(event)
        elif not self._watching.done():
            self._note(event)
            self.advance()

    def _note(self, event: WatcherEvent) -> None:
        if event.path == self._path:
            if event.type == EVENT_DATA_CHANGED:
                self.was_set.set()
        elif found := _NAME.fullmatch(event.path, len(self._path) + 1):
            if event.type == EVENT_CREATED:
                self._note_created(found)
            elif event.type == EVENT_DELETED:
                self._note_deleted(found[1])

    def _note_created(self, name: re.Match[str]) -> None:
        token, duration_ms, items, number = name.groups()
        if token not in self._claims:
            self._claims[token] = _Claim(token, int(duration_ms) / 1000, frozenset(items.split("_")))
        self._claims[token].number, self._claims[token].is_listed = int(number), True

    def _note_deleted(self, token: str) -> None:
        """Forget the claim of another process. `_publish` forgets those of this one."""
        if (claim := self._claims.get(token)) is not None and claim.tickets is None:
            del self._claims[token]
            if not claim.ended.done():
                claim.ended.set_result(None)
