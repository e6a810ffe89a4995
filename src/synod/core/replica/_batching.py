"""Group commit: while one batch is synced and replicated, the leader collects the requests for the next batch.

`Batcher` is the queue. `BatchDelay` decides whether to delay a slot briefly to collect more requests.

With a fixed number of clients, some wait for a slot while the others get their responses from the previous slot. The
pattern sustains itself: two alternating bursts use two slots where one would do, and a slot costs the replicas as much
for ten requests as for twenty. If the leader waits until the requests of both bursts have arrived, the bursts merge.
That helps closed-loop clients, which send as soon as they get a response. It only delays open-loop clients, which send
at their own rate.

A leader cannot tell the two kinds of clients apart by their requests. On a machine that is idle while the disk syncs,
two bursts are better even for closed-loop clients. So the leader experiments. A trial lasts a seventh of a second and
runs without the delay, with it, and without it again. The better setting stays until the next trial.

Limiting the delay to half of a slot's time gains nothing.
"""

import math
from collections import deque
from typing import Final

from synod.base import MILLISECOND, SECOND, Ballot, Micros, ReplicaId
from synod.core.tree import encode_batch, encode_proposer, group_header

WAIT_MAX: Final = 4 * MILLISECOND
WAIT_SLOTS: Final = 3
"""Maximum delay, as a time and as a multiple of the time that the last slot took: by then the clients that were
answered have sent their next requests."""

PART: Final = 20 * MILLISECOND
"""Minimum length of each of the seven parts of a trial, which have some ten or twenty slots."""

TRIAL: Final = (
    *((False, 0), (False, 1)),
    *((True, 0), (True, 1), (True, 1)),
    *((False, 0), (False, 1)),
)
"""For each part: whether slots are delayed, and whether it counts. In this order a load that grows or falls during the
trial favors neither side. The part after a change does not count, since some requests are late only then."""

TRIAL_AGAIN_MIN: Final = 500 * MILLISECOND
TRIAL_AGAIN_MAX: Final = 16 * SECOND
TRIAL_AGAIN_PAYS: Final = 1 * SECOND
"""Minimum and maximum time between trials while the delay does not pay, and the time while it does. From the minimum it
grows by half each time: one trial tells little, and a new load must be evaluated within a few seconds. In the end one
request in 250 is delayed by a trial; if bursts come and go, one in 10."""

PAYS: Final = 1.03
CHANCE: Final = 1.5
"""The delay is kept if this many times as many requests came through as without it, and also more by this many standard
deviations of a random count (its square root), because it costs the clients that send at their own rate. It ends when
it pays no longer."""

ENOUGH: Final = 100
"""Minimum number of requests for a trial to count."""

BURST: Final = 16
"""Number of slots after which a trial may begin: each slot with requests queued behind it counts one, and each without
takes two away."""

CALM: Final = 250 * MILLISECOND
"""Time without half a burst after which the load is taken for over; the next load is tried as soon as a first one."""


class Batcher:
    """The queue of commands that wait for a slot, in arrival order.

    `items` counts the queued client requests, and `items_taken` counts the client requests in the last batch.

    Dropping duplicates here only saves slots. Correctness relies on the check in the tree.
    """

    __slots__ = ("_bytes_max", "_queued", "_urgent", "_waiting", "added", "bytes", "items", "items_taken", "taken")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._waiting: deque[tuple[bytes, int]] = deque()
        self.items = 0
        self.items_taken = 0
        self._urgent: deque[bytes] = deque()
        self._queued: dict[ReplicaId, tuple[int, int]] = {}
        self.bytes = 0
        self.added = self.taken = 0
        """Groups that have come, and those that went into a batch, since this object was made."""

    def __bool__(self) -> bool:
        return self.bytes > 0

    @property
    def urgent(self) -> bool:
        """Whether commands of the leader's own wait."""
        return bool(self._urgent)

    @property
    def full(self) -> bool:
        """Whether enough for a whole batch waits, so that nothing is gained by waiting for more."""
        return self.bytes >= self._bytes_max

    @property
    def as_many_again(self) -> bool:
        """Whether as many items of clients wait as the last batch held: under a steady load, all that will come soon."""
        return self.items >= self.items_taken

    def clear(self) -> None:
        """Forget everything: this replica leads no longer, and origins send their groups to the next leader."""
        self.taken = self.added
        self._waiting.clear()
        self._urgent.clear()
        self._queued.clear()
        self.items = self.items_taken = 0
        self.bytes = 0

    def add_group(self, group: bytes, applied: dict[ReplicaId, tuple[int, int]]) -> bool:
        """Queue a group unless it is already queued or applied.

        Args:
            group: the group as its origin encoded it.
            applied: the last applied (boot, seq) of each origin.

        Returns:
            False if an earlier group is missing, so that the origin must resend.
        """
        origin, boot, seq, items = group_header(group)
        known = max(self._queued.get(origin, (0, 0)), applied.get(origin, (0, 0)))
        if (boot, seq) <= known:
            return True
        if seq != (known[1] + 1 if boot == known[0] else 1):
            return False
        self._queued[origin] = (boot, seq)
        self._waiting.append((group, items))
        self.added += 1
        self.items += items
        self.bytes += len(group)
        return True

    def add_command(self, command: bytes) -> None:
        """Take a command of the leader's own; it goes before the groups of clients."""
        self._urgent.append(command)
        self.bytes += len(command)

    def take(self, *, feature_level: int, cell_time_ms: int, wall_ms: int, proposer: Ballot | None = None) -> bytes:
        """Encode the next batch: at least one command, and further commands up to the size limit.

        With a `proposer`, the batch has no effect if it is chosen after another leader has taken over.
        """
        commands: list[bytes] = []
        size = 0
        urgent, waiting, before = self._urgent, self._waiting, self.items
        while urgent and (not commands or size + len(urgent[0]) <= self._bytes_max):
            commands.append(urgent[0])
            size += len(urgent.popleft())
        # No group of a client goes before a command that did not fit: see `Leadership._log_scan_results`.
        while waiting and not urgent and (not commands or size + len(waiting[0][0]) <= self._bytes_max):
            group, items = waiting.popleft()
            self.taken += 1
            commands.append(group)
            size += len(group)
            self.items -= items
        self.items_taken = before - self.items
        self.bytes -= size
        if proposer is not None:
            commands.append(encode_proposer(proposer))
        return encode_batch(feature_level=feature_level, cell_time_ms=cell_time_ms, wall_ms=wall_ms, commands=commands)


class BatchDelay:
    """Decides by periodic trials whether a leader delays its slots."""

    __slots__ = (
        "_again",
        "_burst",
        "_burst_at",
        "_expected",
        "_items",
        "_last_items",
        "_part",
        "_part_began",
        "_pays",
        "_proposed_at",
        "_through",
        "_trial",
        "_trial_at",
        "_tried_at",
        "active",
        "under_way",
        "until",
    )

    def __init__(self, now: Micros) -> None:
        self.under_way = False
        self.until: Micros = now
        self._proposed_at = now
        self._last_items = 0
        self._expected = 0
        self._burst = 0
        self.active = False
        self._pays = False
        self._part = -1  # of a trial; below zero between trials
        self._part_began = now
        self._items = 0
        self._trial = [0.0, 0.0]  # requests within the same time, without waiting and with it
        self._through = [0.0, 0.0]  # the same of all trials, the later the more
        self._again: Micros = TRIAL_AGAIN_MIN
        self._trial_at = now
        self._tried_at = now - TRIAL_AGAIN_MIN
        self._burst_at = now

    def chosen(self, items: int, now: Micros) -> None:
        """All that was proposed is chosen, and this many requests of clients wait for the next slot."""
        self.under_way = False
        self._expected = items + self._last_items if self.active else 0
        self.until = now + min(WAIT_MAX, WAIT_SLOTS * (now - self._proposed_at))
        if self.active or self._part >= 0:
            return  # with a delay no requests are queued, so that their number says nothing
        self._burst = min(self._burst + 1, BURST) if items else max(self._burst - 2, 0)
        if self._burst > BURST // 2:
            self._burst_at = now
        elif now - self._burst_at > CALM:
            self._again = TRIAL_AGAIN_MIN
            self._trial_at = min(self._trial_at, self._tried_at + TRIAL_AGAIN_MIN)

    def should_wait(self, items: int, now: Micros) -> bool:
        """While `active`: whether the next slot waits for more than this many requests, until `until` at the latest."""
        return items < self._expected and now < self.until

    def proposed(self, items: int, now: Micros) -> None:
        """A slot with this many requests of clients is on its way."""
        if not self.under_way:
            self._last_items = 0
        self.under_way = True
        self._last_items += items
        self._expected = 0
        self._proposed_at = now
        if self._part >= 0:
            self._items += items
            if now - self._part_began >= PART:
                self._end_part(now)
        elif now >= self._trial_at and (self._pays or self._burst == BURST):
            self._begin_part(0, now)

    def _begin_part(self, part: int, now: Micros) -> None:
        self._part, self._part_began, self._items = part, now, 0
        self.active = TRIAL[part][0]
        if part == 0:
            self._trial = [0.0, 0.0]

    def _end_part(self, now: Micros) -> None:
        took = now - self._part_began
        if took > 4 * PART:  # a disk stood still, or the load went away: there is nothing to evaluate
            self._end_trial(False, now)
            return
        active, weight = TRIAL[self._part]
        self._trial[active] += weight * self._items * PART / took
        if self._part + 1 < len(TRIAL):
            self._begin_part(self._part + 1, now)
        else:
            self._evaluate_trial(now)

    def _evaluate_trial(self, now: Micros) -> None:
        without, waiting = self._trial
        enough = without + waiting >= ENOUGH
        without += self._through[False] / 2  # earlier trials count as well, half as much each time
        waiting += self._through[True] / 2
        self._through = [without, waiting]
        margin = 0.0 if self._pays else without * (PAYS - 1) + CHANCE * math.sqrt(without + waiting)
        pays = enough and waiting > without + margin
        if not pays:
            self._again = min(3 * self._again // 2, TRIAL_AGAIN_MAX)
        self._end_trial(pays, now)

    def _end_trial(self, pays: bool, now: Micros) -> None:
        self._part = -1
        self._pays = self.active = pays
        self._tried_at = now
        if pays:
            self._again = TRIAL_AGAIN_MIN  # when it pays no more
        self._trial_at = now + (TRIAL_AGAIN_PAYS if pays else self._again)
