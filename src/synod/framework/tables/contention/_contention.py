"""Decides when a transaction takes a turn (`_turns`), and when it gives up.

the transaction                                       it then
----------------------------------------------------  --------------------------------------------------------
has lost once                                         runs again at once
has lost twice, or is slow and has lost its write     runs in a turn for what it has lost
has lost three times                                  runs in a turn for all that it has read
reads a key whose writers often lost just now         waits for a turn, unless a slow handler is in line
is still right, but its commit keeps being preceded   commits in a turn for those tables, without running again
has locks in Django's database                        waits briefly at most: a turn may be waiting for those
has lost too often, or is too slow for a turn         fails, and names the key
"""

import asyncio
import contextlib
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from synod.client import Unavailable
from synod.framework._contended_keys import ContendedKeys
from synod.framework.state import unsaved
from synod.framework.state.commit import Collision, Commit, Committer, Search, TableContended, Versioned
from synod.framework.state.models import EMPTY
from synod.framework.tables.orm import CURRENT_SQL

from ._turns import ATTEMPT_S_MAX, Items, Ticket, Turns, key_item, table_item

LOSSES_MAX: Final = 12
CONTENTION_S_MAX: Final = 20.0
"""A transaction gives up after so many losses, or this long after its first."""

_UNSHARED_LOSSES_MAX: Final = 30
"""Without the cell, the processes race for a popular key in PostgreSQL, and about every second attempt loses."""

_POPULAR_S: Final = 1.0
_POPULAR_LOSSES: Final = 3
_REMEMBERED_S: Final = 60.0
"""For so long after its popularity, one loss makes a key and its group popular again. Learning that anew costs many losses."""

_SLOW_S: Final = 0.25
"""From this duration, a wasted attempt costs far more than a turn, and readers do not queue behind the handler."""

_SETTLING: Final = 0.1
"""A slow handler begins its turn this share of its duration late, so that the commits in flight have arrived."""

_DELAYED_S: Final = 2.0
"""A transaction that has lost this much time is delayed by its key (see `ContendedKeys`), unless it has only stood in a line of
quick handlers, which moves."""

_GROUP_MAX: Final = 8
"""So many popular keys that are used together share their turns."""


@dataclass(slots=True)
class _Key:
    """`group` has the keys with which this one shares its turns, and `items` has their items."""

    losses: int
    until: float
    group: frozenset[str]
    items: Items
    attempt_s: float

    @property
    def forget_at(self) -> float:
        return self.until + (_REMEMBERED_S if self.losses >= _POPULAR_LOSSES else 0.0)


class Popularity:
    """The keys and tables on which the transactions of one process have recently collided."""

    def __init__(self, turns: Turns, contended: ContendedKeys) -> None:
        self.contended = contended
        self.turns, self.now = turns, asyncio.get_running_loop().time
        self._contended_until: dict[Hashable, float] = {}  # by `Proof.kind`
        self._keys: dict[str, _Key] = {}
        self._forget_at = 0.0

    def of(self, key: str) -> _Key | None:
        """Return the entry of a key that is popular now."""
        found = self._keys.get(key)
        return found if found and found.losses >= _POPULAR_LOSSES and found.until > self.now() else None

    def note_loss(self, key: str, reads: Collection[str], attempt_s: float) -> None:
        """Count a loss, and let the key share its turns with the popular keys that the loser has read."""
        if (now := self.now()) >= self._forget_at:
            self._keys = {name: one for name, one in self._keys.items() if one.forget_at > now}
            self._forget_at = now + _POPULAR_S
        entry = self._keys.setdefault(key, _Key(0, 0.0, frozenset([key]), frozenset([key_item(key)]), 0.0))
        entry.losses, entry.until, entry.attempt_s = entry.losses + 1, now + _POPULAR_S, attempt_s
        if self.turns.is_reserved(key):  # others already take turns, which this process would keep spoiling
            entry.losses = max(entry.losses, _POPULAR_LOSSES)
        if not self.of(key):
            return
        group = entry.group.union(*(one.group for one in map(self.of, reads) if one))
        if len(group) > _GROUP_MAX:
            group = entry.group
        items = frozenset(map(key_item, group))
        for one in filter(None, map(self._keys.get, group)):
            if one.group <= group:
                one.group, one.items, one.until = group, items, entry.until

    def note_contended(self, searches: Sequence[Search]) -> None:
        """Note that other writes keep voiding the proofs of these queries."""
        now = self.now()
        self._contended_until = {kind: until for kind, until in self._contended_until.items() if until > now}
        self._contended_until.update((search.proof.kind, now + _POPULAR_S) for search in searches)

    def is_contended(self, search: Search) -> bool:
        """Return whether that has just happened to a query like this one. Those for other values need no turn."""
        return self._contended_until.get(search.proof.kind, 0.0) > self.now()

    def groups_of(self, keys: Collection[str]) -> Items:
        """Return the items with which those of some keys that are popular share their turns."""
        return frozenset().union(*(entry.items for entry in map(self.of, keys) if entry))

    def renew(self, keys: Collection[str]) -> None:
        """Keep keys popular, because a transaction has had to wait in order to write them."""
        for entry in filter(None, map(self.of, keys)):
            entry.until = self.now() + _POPULAR_S


class Contention:
    """What one transaction carries from attempt to attempt. Always `close` it."""

    ticket: Ticket | None = None
    losses = 0
    _items: Items = frozenset()
    _writes: Collection[str] = ()
    _give_up_at = _settle_s = 0.0
    _lost_to = ""  # the key of the latest loss, if that key may be delaying the transaction
    _is_delayed = False

    def __init__(self, popularity: Popularity) -> None:
        self._popularity, self._turns = popularity, popularity.turns
        self._began = self._first_began = popularity.now()

    def close(self) -> None:
        """End the turn, if there is one."""
        if self.ticket is not None:
            self.ticket.close()
            self.ticket = None

    @property
    def is_in_turn(self) -> bool:
        """Whether a turn of the transaction has begun, and others still respect it."""
        return self.ticket is not None and self.ticket.is_running

    def holds_table(self, guard: int) -> bool:
        """Return whether the transaction has a turn for a whole table."""
        return self.ticket is not None and table_item(guard) in self.ticket.items

    async def before_attempt(self) -> None:
        """Wait for the turn that the latest loss has asked for."""
        if self.ticket is not None:
            await self.ticket.wait()
            if self._settle_s:
                await asyncio.sleep(self._settle_s)
        self._began = self._popularity.now()
        if self._lost_to and not self._is_delayed and self._began - self._first_began >= _DELAYED_S:
            self._is_delayed = True
            self._popularity.contended.note(self._lost_to, is_delayed=True)

    async def before_read(self, key: str) -> None:
        """Wait for a turn if a key is popular, unless the attempt has one."""
        if (entry := self._popularity.of(key)) is None:
            return
        if self.ticket is not None:
            await self.ticket.wait()  # another task of the transaction may have got in line
        elif not self._turns.is_held_long(entry.items, _SLOW_S) and _patience_s() is None:
            before = self._popularity.now()
            self.ticket = self._turns.take(entry.items, entry.attempt_s, changes=entry.items)
            await self.ticket.wait()
            self._began += self._popularity.now() - before
            self._popularity.contended.note(key, waits=1)

    async def read(self, committer: Committer, key: str) -> Versioned:
        """Read a key. In a turn, the first read of a popular key fetches its whole group, for all tickets of the claim.

        The claim keeps such a state until one of its transactions writes the key, or loses. The commit checks it as usual.
        """
        ticket, entry = self.ticket, self._popularity.of(key)
        if ticket is None or entry is None or not ticket.is_running or self._settle_s or key in committer.pending:
            return await committer.read(key)
        states = ticket.claim.states
        if key not in states:
            if not entry.items <= ticket.claim.items:
                return await committer.read(key)
            keys = [one for one in sorted(entry.group) if one not in states and one not in committer.pending]
            states.update(zip(keys, await committer.backend.read(keys), strict=True))
        return committer.pending.get(key, states[key])

    def submit(
        self, committer: Committer, commit: Commit, attempt_s: float, *, may_restart: bool
    ) -> asyncio.Future[None]:
        """Queue a commit, and let the next transaction of the turn begin from its writes."""
        if (ticket := self.ticket) is None:
            return committer.submit(commit)
        is_quick = ticket.runs_handler and attempt_s < _SLOW_S
        commit.is_followed = is_quick and ticket.is_followed
        # A commit that is refused after its turn has ended will probably lose. So that must be cheap, and happen only once.
        commit.on_sent = ticket.close if is_quick and may_restart and not self.losses else None
        outcome = committer.submit(commit)
        for key in commit.writes:
            ticket.claim.states.pop(key, None)
        ticket.pass_on()
        return outcome

    async def before_commit(self, writes: Collection[str], searches: Sequence[Search]) -> float:
        """Wait for the claims that a commit would spoil. Return how long the attempt has run."""
        now, self._writes = self._popularity.now(), writes
        if (patience_s := _patience_s()) is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(patience_s):
                    await self._turns.give_way(writes, self.ticket)
        else:
            if self.ticket is None and any(map(self._popularity.is_contended, searches)):
                await self._take_tables({search.guard for search in searches})
            await self._turns.give_way(writes, self.ticket)
        if self.ticket is not None and self.ticket.has_waited:
            self._popularity.renew(writes)
        return now - self._began

    async def after_table_contention(
        self, collision: TableContended, searches: Sequence[Search], commit_s: float
    ) -> None:
        """Wait for a quiet moment in some tables, or raise `Unavailable`."""
        # This turn stops all writers of the tables, so an ordinary conflict must not lead here.
        self._count(collision)
        self._note(collision, waits=1)
        self._popularity.note_contended([search for search in searches if search.guard in collision.guards])
        await self._take_tables(collision.guards, commit_s)

    async def _take_tables(self, guards: Collection[int], commit_s: float = 0.0) -> None:
        self.ticket = self._turns.take(frozenset(map(table_item, guards)), commit_s, changes=None, after=self.ticket)
        await self.ticket.wait()

    def after_loss(
        self, collision: Collision, reads: Mapping[str, Versioned], searches: Sequence[Search], attempt_s: float
    ) -> None:
        """Prepare the next attempt, or raise `Unavailable`."""
        if self.ticket is not None:
            self.ticket.claim.states = {}  # a read in flight fills the old one
        self._count(collision)
        is_slow, is_writer = attempt_s >= _SLOW_S, collision.key in self._writes
        self._lost_to = collision.key if is_slow or self.losses > 2 else ""
        needs_turn = self.losses > 1 or self.ticket is not None
        if needs_turn and attempt_s > ATTEMPT_S_MAX:
            advice = (
                f"Others wait for a transaction only if it takes less than {ATTEMPT_S_MAX:g} s. Move slow work to a task, "
                "and read whole tables outside a transaction."
            )
            self._note(collision, refusals=1)
            raise unsaved(Unavailable, f"{collision.cause} while this transaction ran for {attempt_s:.1f} s", advice)
        self._note(collision, restarts=1)
        if collision.is_query:
            self._items |= {table_item(search.guard) for search in searches if search.what == collision.key}
            if not is_slow:  # queries are checked before stored keys, so this loss may hide one to a popular key
                for key in self._writes:
                    if key in reads and reads[key].state != EMPTY:
                        self._popularity.note_loss(key, reads, attempt_s)
        elif collision.key:
            self._items |= {key_item(collision.key)}
            if is_writer and not is_slow:
                self._popularity.note_loss(collision.key, reads, attempt_s)
        if self.losses > 2:
            self._items |= {*map(key_item, reads), *(table_item(search.guard) for search in searches)}
        spoiled, self.ticket = self.ticket, None
        if self._items and (needs_turn or (is_writer and is_slow and attempt_s <= ATTEMPT_S_MAX)):
            items = self._items | self._popularity.groups_of(reads)
            changes = frozenset(map(key_item, self._writes))
            self.ticket = self._turns.take(items, attempt_s, changes=changes, after=spoiled)
            self._settle_s = is_slow * _SETTLING * attempt_s
        elif spoiled is not None:
            spoiled.close()

    def _note(self, collision: Collision, *, waits: int = 0, restarts: int = 0, refusals: int = 0) -> None:
        if collision.key:
            self._popularity.contended.note(collision.key, waits=waits, restarts=restarts, refusals=refusals)

    def _count(self, collision: Collision) -> None:
        self.losses += 1
        self._give_up_at = self._give_up_at or self._popularity.now() + CONTENTION_S_MAX
        losses_max = LOSSES_MAX if self._turns.are_shared else _UNSHARED_LOSSES_MAX
        if self.losses > losses_max or self._popularity.now() > self._give_up_at:
            self._note(collision, refusals=1)
            raise unsaved(Unavailable, f"{collision.cause} during each of {self.losses} attempts", "Try again later.")


def _patience_s() -> float | None:
    """Return how long the calling attempt may wait for the turns of others, or None without a limit."""
    if (sql := CURRENT_SQL.get()) is None or not (vendors := sql.locked_vendors()):
        return None
    return 0.0 if "sqlite" in vendors else _SLOW_S  # SQLite has one lock for all writers
