"""Commits the writes of one process, in groups.

There is one rule: *a transaction applies only if everything that it has read is the same at its place in the order.* States are
compared by value, so it does not matter where one came from: a stale replica, a view, or a commit that is still waiting.

    1. `_merge_commits` goes through the waiting transactions in order, from the stored states. One that has read another state loses,
       and so does one whose query an earlier member of the group would change.
    2. The store prepares the proofs of the remaining queries (`_proofs`). A query that it repeats loses if its result differs.
    3. The store applies the net result in one atomic write, if those states are still the same, and those results still hold.
    4. If it refuses, the states are read again, and step 1 repeats. Only the losers run their handlers again.

So all transactions of a group take effect at that write, before their responses. A transaction that changes nothing takes effect
at a moment at which all its reads held. A write that holds keys adds their fences as conditions (`_entry`).

Step 3 must never accept a query whose result has changed. A store has three ways to know that:

    table guard    Every write advances a counter of its table, atomically. A query that has run after the counter was read holds
                   for as long as the counter stands still. Any write to the table voids that proof, and the query is repeated.
    narrow guards  In the cell, a write instead advances a counter for each indexed value that the record has before or after it,
                   and one for all such writes to its table. It can change the result of `book="emma"` only if the record has
                   that value before or after. So that query depends on the counter of the value, and on the table guard. A writer
                   uses the table guard whenever it is not sure that all readers compute the same counters (`cell._cell_guards`).
    repetition     PostgreSQL locks the table guard, so that no write to the table is in flight, and repeats the query in a new
                   snapshot. The lock lasts until the commit.

An expiry advances no guard, so a query of records with lifetimes is always repeated for its commit.

One group is in flight at a time, and the next one collects meanwhile. Start with `Committer.submit`.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextvars import Context
from typing import Final

from synod.base import LockLost, NotApplied, OutcomeUnknown, SynodError, state_znode_name
from synod.client import Unavailable
from synod.formats.state import StoredCall
from synod.framework.state import Conflict, TooLarge, unsaved
from synod.runtime.background import log_failure

from ._plan import Backend, Fence, Plan, Versioned, guard_of, is_same_state
from ._proofs import QueriesChanged, Search
from ._store import Holder, Slot
from ._submission import CURRENT_SUBMISSION, Inquiry, Unconfirmed

COMMIT_BYTES_MAX: Final = 900_000
"""Of a commit, and of a group. A request to the cell may have 1 MiB."""

_PATH_BYTES: Final = 80
"""What an operation takes beyond the name of its key. A key may need two operations."""

_VALUE_BYTES: Final = 100
_RECORD_BYTES: Final = 200
"""What a state, and a call or a response, take beyond their own bytes. The largest transaction of keyed writes must fit."""

_COMPARISON_BYTES: Final = 500
_COMPARED_BYTES_MAX: Final = 5_000_000
"""Each query is compared with both states of each earlier write of its group, without a pause. This admits over 100 sign-ups."""

_REFUSALS_MAX: Final = 4

_HOLD_S: Final = 0.005
"""How long a group waits for commits that are about to follow."""


class Collision(Conflict):
    """Another transaction has changed what this transaction has read.

    Attributes:
        key: a key that has changed, or the template of a table whose query has another result. Empty if that is not known.
        is_query: which of the two it is.
    """

    def __init__(self, key: str = "", *, is_query: bool = False) -> None:
        what = f"the result of a query of {key}" if is_query else key or "what this transaction has read"
        self.cause = f"other transactions changed {what:.300}"
        super().__init__(f"{self.cause}. Nothing was saved. Try again later.")
        self.key, self.is_query = key, is_query


class TableContended(Collision):
    """What a transaction has read is still true, but other writes to its tables keep preceding its commit."""

    def __init__(self, tables: dict[int, str]) -> None:
        super().__init__(" and ".join(sorted(tables.values())))
        self.guards = frozenset(tables)


class FenceLost(Collision):
    """A key that the transaction holds was taken over, or its loan was revoked."""


class Commit:
    """What one transaction asks for.

    Attributes:
        reads: include every key of `writes`.
        holder: of the transaction's own key, if it has one. Its fence is a condition, and so are `fences`.
        released: the paths of fences that the commit deletes, which releases their locks. Only the cell can do that.
        is_followed: whether another commit is about to be submitted, for which its group should wait.
        on_sent: see `Plan.on_sent`. A group with queries omits it, because the store refuses those more often.
        true_outcome: see `Submission.outcome`. None if nobody follows this commit.
    """

    __slots__ = (
        "calls",
        "delivered",
        "ended",
        "fences",
        "holder",
        "is_followed",
        "on_sent",
        "reads",
        "released",
        "responses",
        "searches",
        "size",
        "true_outcome",
        "writes",
    )

    ended: asyncio.Future[None]
    size: int

    def __init__(
        self,
        reads: dict[str, Versioned],
        writes: dict[str, Versioned],
        searches: Sequence[Search] = (),
        responses: Sequence[tuple[Slot, bytes]] = (),
        calls: Sequence[StoredCall] = (),
        delivered: Sequence[str] = (),
        holder: Holder | None = None,
        *,
        fences: tuple[Fence, ...] = (),
        released: Sequence[str] = (),
    ) -> None:
        self.reads, self.writes, self.searches = reads, writes, searches
        self.responses, self.calls, self.delivered = responses, calls, delivered
        self.holder = holder
        self.fences, self.released = fences, released
        self.is_followed = False
        self.on_sent: Callable[[], None] | None = None
        self.true_outcome: asyncio.Future[bool | Inquiry | None] | None = None

    @property
    def has_effects(self) -> bool:
        """Whether it does more than check what was read."""
        return bool(self.writes or self.responses or self.calls or self.delivered)

    def all_fences(self) -> tuple[Fence, ...]:
        """Return its fences as they are now, because a run that outlives its shard gets another. Raise `LockLost` if it has none."""
        return self.fences if self.holder is None else (*self.fences, (self.holder.fence(), -1))


_Outcomes = dict[Commit, SynodError | None]


class Committer:
    """The queue of one process.

    Attributes:
        pending: the latest write to each key that is waiting or in flight. Transactions start from it.
    """

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.pending: dict[str, Versioned] = {}
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[Commit] = deque()
        self._sender: asyncio.Task[None] | None = None
        self._is_due = asyncio.Event()  # whether the waiting commits must be sent without a hold

    async def read(self, key: str) -> Versioned:
        """Return the state that a commit would most likely find."""
        if (versioned := self.pending.get(key)) is None:
            [versioned] = await self.backend.read([key])
        return self.pending.get(key, versioned)

    async def are_current(self, reads: dict[str, Versioned], searches: Sequence[Search]) -> bool:
        """Return True only if these states and results all held at one moment. This writes nothing."""
        if any(versioned.version is None for versioned in reads.values()):
            return False
        try:
            return await self.backend.queries.are_current(reads, searches)
        except QueriesChanged:
            return False

    async def find_change(self, reads: dict[str, Versioned], searches: Sequence[Search]) -> Collision | None:
        """Return a reason why a commit would lose now. This needs no quiet moment, so None does not prove the opposite."""
        await self.drain()  # some states may be those of waiting commits
        current = await self.backend.read([*reads], is_current=True) if reads else []
        for (key, versioned), now in zip(reads.items(), current, strict=True):
            if not is_same_state(versioned.state, now.state):
                return Collision(key)
        try:
            await self.backend.queries.confirm(searches)
        except QueriesChanged as changed:
            search, error = next(iter(changed.searches.items()))
            if error is not None:
                raise error from None
            return Collision(search.what, is_query=True)
        return None

    def submit(self, commit: Commit) -> asyncio.Future[None]:
        """Queue a commit, and return its outcome: one of the errors of `Backend.write`, with `Collision` for a conflict."""
        size = 0
        for key, versioned in commit.reads.items():
            if (newer := self.pending.get(key, versioned)) is not versioned and not is_same_state(
                newer.state, versioned.state
            ):
                raise Collision(key)
            size += 2 * (_PATH_BYTES + len(state_znode_name(key)))
        for versioned in commit.writes.values():
            size += _VALUE_BYTES + len(versioned.state)
        for _, value in (*commit.responses, *commit.calls):
            size += _RECORD_BYTES + len(value)
        if size > COMMIT_BYTES_MAX and commit.has_effects:  # a larger check is a group of its own, which only reads
            cause = (
                f"a commit may have {COMMIT_BYTES_MAX:,} bytes, and this one has {size:,} for "
                f"{len(commit.reads):,} records and {len(commit.calls):,} tasks"
            )
            raise unsaved(TooLarge, cause, "Split the work into several transactions, or use Table.migrate.")
        commit.size, commit.ended = min(size, COMMIT_BYTES_MAX), self._loop.create_future()
        if (submission := CURRENT_SUBMISSION.get()) is not None and commit.has_effects:
            submission.outcome = commit.true_outcome = self._loop.create_future()
        self.pending.update(commit.writes)
        self._waiting.append(commit)
        if not commit.is_followed:
            self._is_due.set()
        self._sender = self._sender or self._loop.create_task(self._send_all(), context=Context())
        return commit.ended

    async def drain(self) -> None:
        """Wait for the commits that have been submitted so far."""
        if self._sender is not None:
            await asyncio.wait([outcome := self.submit(Commit({}, {}))])
            outcome.exception()  # that of its group

    async def _send_all(self) -> None:
        try:
            while self._waiting:
                if not self._is_due.is_set():
                    timer = self._loop.call_later(_HOLD_S, self._is_due.set)
                    await self._is_due.wait()
                    timer.cancel()
                group = self._next_group()
                if not self._waiting:
                    self._is_due.clear()
                await self._send(group)
        finally:
            self._sender = None

    def _next_group(self) -> list[Commit]:
        group: list[Commit] = []
        size = written = compared = 0
        while self._waiting:
            commit = self._waiting[0]
            size += commit.size
            compared += len(commit.searches) * written
            if size > COMMIT_BYTES_MAX or compared > _COMPARED_BYTES_MAX:
                break
            group.append(self._waiting.popleft())
            if self._waiting:
                for key, versioned in commit.writes.items():
                    written += _COMPARISON_BYTES + len(commit.reads[key].state) + len(versioned.state)
        return group

    async def _send(self, group: list[Commit]) -> None:
        outcomes: _Outcomes = {}
        inquiry = None
        try:
            await self._apply(group, outcomes)
        except Exception as error:  # noqa: BLE001 -- nobody may wait forever
            failure: SynodError
            if isinstance(error, Unconfirmed):
                failure, inquiry = OutcomeUnknown(*error.args), error.inquiry
            elif isinstance(error, SynodError):
                failure = error
            else:  # its text may quote the record of another caller
                log_failure("a commit", error)
                failure = OutcomeUnknown(f"the commit has failed with {type(error).__name__}. The log has the details.")
            rest = [commit for commit in group if commit not in outcomes]
            if len(group) > 1 and isinstance(failure, NotApplied) and not isinstance(failure, Unavailable):
                for commit in rest:  # none may fail because of another
                    await self._send([commit])
            else:
                unchecked = unsaved(Unavailable, "what this request has read could not be confirmed", retry=True)
                for commit in rest:  # a commit that only checks has no outcome to be unsure of
                    outcomes[commit] = failure if commit.has_effects or isinstance(failure, NotApplied) else unchecked
        for commit, outcome in outcomes.items():
            for key, versioned in commit.writes.items():
                if self.pending.get(key) is versioned:
                    del self.pending[key]
            if not commit.ended.done():
                commit.ended.set_result(None) if outcome is None else commit.ended.set_exception(outcome)
            if commit.true_outcome is not None and not commit.true_outcome.done():
                commit.true_outcome.set_result(inquiry if isinstance(outcome, OutcomeUnknown) else outcome is None)

    async def _apply(self, group: list[Commit], outcomes: _Outcomes) -> None:
        """Give every commit of a group its outcome, or raise an error for those that have none yet."""
        stored: dict[str, Versioned] = {}
        disturbed: set[Search] = set()
        refusals = 0
        while refusals < _REFUSALS_MAX:
            plan, winners, losers = _merge_commits(group, stored, outcomes)
            if await self._read_versions(plan, stored):
                continue
            try:
                if plan.searches:
                    await self.backend.queries.prepare(plan.searches)
                if plan.writes or plan.responses or plan.calls or plan.delivered:
                    await self.backend.write(plan)
                elif plan.base or plan.searches:
                    await self._check(plan)
            except Unconfirmed:
                outcomes.update(losers)  # they were not sent
                raise
            except QueriesChanged as changed:  # this always removes a commit, so it needs no limit
                for commit in winners:
                    for search in filter(changed.searches.__contains__, commit.searches):
                        outcomes.setdefault(commit, changed.searches[search] or Collision(search.what, is_query=True))
            except Conflict:
                refusals += 1
                decided = len(outcomes)
                await self._remove_unfenced(winners, outcomes)  # first, because new tables change the versions of keys
                moved = await self._read_again(plan, stored)
                voided = await self.backend.queries.disturbed(plan.searches)
                await self._remove_repeats(winners, outcomes)
                if refusals > 1:
                    # A proof can be voided by chance, but rarely twice. No query may cause the last refusal, which fails all.
                    is_last = bool(voided) and refusals == _REFUSALS_MAX - 1
                    contended = set(plan.searches) if is_last else disturbed.intersection(voided)
                    _remove_contended(winners, moved, contended, stored, outcomes)
                disturbed.update(voided)
                if len(outcomes) == decided and not moved and not voided:
                    await self.backend.repair()
            else:
                outcomes.update(dict.fromkeys(winners) | losers)
                return
        raise Collision

    async def _check(self, plan: Plan) -> None:
        """Check a plan that changes nothing by reading its conditions again. If none has moved, all held in between."""
        are_current, lost = await asyncio.gather(
            self.backend.queries.are_current(plan.base, plan.searches), self.backend.lost_fences(plan.fences)
        )
        if lost or not are_current:
            raise Conflict("a condition has moved")

    async def _read_versions(self, plan: Plan, stored: dict[str, Versioned]) -> bool:
        """Read the keys whose versions the store cannot check. Return whether there were any."""
        now = self._loop.time()
        keys = [
            key
            for key, versioned in plan.base.items()
            if key not in stored and (not versioned.version or versioned.fresh_until < now)
        ]
        if keys:  # a loan may be newer than this replica's state, and a holder's handler may be unable to run again
            stored.update(zip(keys, await self.backend.read(keys, is_current=bool(plan.fences)), strict=True))
        return bool(keys)

    async def _read_again(self, plan: Plan, stored: dict[str, Versioned]) -> set[str]:
        """Read the keys of a refused plan, and return those that have moved."""
        keys = [*plan.base]
        stored.update(zip(keys, await self.backend.read(keys, is_current=True) if keys else (), strict=True))
        return {key for key, versioned in plan.base.items() if stored[key].version != versioned.version}

    async def _remove_repeats(self, winners: list[Commit], outcomes: _Outcomes) -> None:
        """Fail the commits whose request or call another attempt has completed."""
        with_records = [commit for commit in winners if commit.responses or commit.delivered]
        checks = [self.backend.has_changed([slot for slot, _ in one.responses], one.delivered) for one in with_records]
        for commit, has_changed in zip(with_records, await asyncio.gather(*checks), strict=True):
            if has_changed:
                outcomes.setdefault(commit, Collision())

    async def _remove_unfenced(self, winners: list[Commit], outcomes: _Outcomes) -> None:
        fences: dict[Commit, tuple[Fence, ...]] = {}
        with contextlib.suppress(LockLost, Conflict):  # the next round finds these itself
            for commit in winners:
                fences[commit] = commit.all_fences()
            lost = await self.backend.lost_fences({fence for some in fences.values() for fence in some})
            for commit in winners:
                if lost.intersection(commit.all_fences()):
                    outcomes[commit] = FenceLost()


def _remove_contended(
    winners: list[Commit],
    keys: Collection[str],
    searches: Collection[Search],
    stored: dict[str, Versioned],
    outcomes: _Outcomes,
) -> None:
    """Fail the commits that have read these keys or run these queries, because they would keep the others from passing."""
    for commit in winners:
        moved = [key for key in commit.reads if key in keys]
        changed = [key for key in moved if not is_same_state(stored[key].state, commit.reads[key].state)]
        tables = {guard_of(key): key for key in moved}
        tables |= {search.guard: search.what for search in commit.searches if search in searches}
        if tables:
            outcomes.setdefault(commit, Collision(changed[0]) if changed else TableContended(tables))


def _merge_commits(
    group: list[Commit], stored: dict[str, Versioned], decided: _Outcomes
) -> tuple[Plan, list[Commit], _Outcomes]:
    """Return the net result of a group, its winners and its losers. `stored` has newer states than those that were read."""
    on_sent: list[Callable[[], None]] = []
    released: list[str] = []
    plan, winners, losers = Plan({}, {}, [], [], [], [], set(), on_sent, released), [], _Outcomes()
    for commit in group:
        if commit in decided:
            continue
        try:
            fences = commit.all_fences()
        except LockLost:
            losers[commit] = FenceLost()
            continue
        if collision := Collision() if commit.ended.done() else _collision_of(commit, plan, stored):  # done: canceled
            losers[commit] = collision
            continue
        for key, versioned in commit.reads.items():
            if key not in plan.base:
                plan.base[key] = stored.get(key, versioned)
        plan.writes.update(commit.writes)
        plan.searches.extend(commit.searches)
        plan.responses.extend(commit.responses)
        plan.calls.extend(commit.calls)
        plan.delivered.extend(commit.delivered)
        plan.fences.update(fences)
        released += commit.released
        if commit.on_sent is not None:
            on_sent.append(commit.on_sent)
        winners.append(commit)
    if plan.searches:
        on_sent.clear()
    return plan, winners, losers


def _collision_of(commit: Commit, plan: Plan, stored: dict[str, Versioned]) -> Collision | None:
    base, writes = plan.base, plan.writes
    for key, versioned in commit.reads.items():
        current = writes.get(key) or base.get(key) or stored.get(key, versioned)
        if current is not versioned and not is_same_state(current.state, versioned.state):
            return Collision(key)
    for search in commit.searches:
        if any(search.is_hit(key, base[key].state, versioned.state) for key, versioned in writes.items()):
            return Collision(search.what, is_query=True)
    return None
