"""Cell time: how long the cell has been reachable for its clients, as far as a replica can measure.

Each batch in the log carries the cell time at which it was proposed. A leader adds the time that its own clock has
measured since it started to serve. A new leader also adds the time since it applied the last batch, which covers the
end of the previous leadership and the election. No part of a client's silence is lost, however often the leader
changes.

Apart from clock drift, cell time never runs ahead of real time. It stops while no client could have been heard: while
the leader is paused, and during a long time without a leader. Such silence is not the clients' fault. A restored cell skips
the time since its backup, and a program's private cell the time since its previous run, before any session has a deadline
(`Leadership.open`).

The log of an idle cell does not grow, so the next leader cannot tell idle time from an outage, and treats both as an
outage. That does not prolong a dead client's locks. No session was marked silent while the cell was idle, so every
timeout restarts anyway, and a timeout is longer than the time that is left out.

While a session is silent, cell time is logged every election timeout. A new leader may also count from its acceptance
of the last batch, but only if that same batch was chosen, because another one may be younger. No message says how old a
batch is. So a replica that catches up just before it leads loses up to one election timeout and the election.

`docs/reference/failure-modes.md` bounds how long a dead client's session lasts, and lists the main exceptions. These
smaller or rarer situations also delay its expiry:

- Thousands of clients are idle, and a leader is replaced before it has recorded this session as idle: the length of that
  leader's term, each time. A new leader records 1,000 sessions every 0.1 s, starting with those that have ephemeral znodes.
- The client's replica has a round-trip time of two election timeouts (1 s) or more, and no leader lasts for four round
  trips: as long as this situation continues.
- The leader changes: the duration of one write (a millisecond within one site), each time.
- The new leader received the previous leader's last write late, for example after a partition: up to one election timeout
  plus the time without a leader, each time.
- The cell has just started: no session expires during the first four election timeouts.
- The cell repeatedly loses its quorum or all of its replicas, for example because all disks stall: up to a third of the
  session timeout, each time.
- The new leader has not applied a write from any known leader since it started: up to a third of the session timeout, each
  time.
- The client had sent many requests without waiting for the responses: the time that the cell needs to process them.
- More than 20,000 clients die together: the cell expires 10,000 sessions per second.
- The client resumed its session with a shorter timeout, and was last seen before the previous, longer timeout had passed:
  the longer timeout applies, counted from when the client was last seen.
"""

from typing import Final

from synod.base import MILLISECOND, Micros, Slot
from synod.base._internal import CLOCKS_APART_MS

READ_EVERY: Final = 100 * MILLISECOND
"""Maximum time between two readings of a leader's clock, unless the process is paused."""

LATE: Final = 150 * MILLISECOND
"""A leader that reads its clock later than planned by more than this was paused itself."""


PAUSES_PER_OUTAGE: Final = 2
"""A pause of the leader counts as silence if it is shorter than an outage divided by this, that is, two election
timeouts. Clients are heard right after it, and a leader that pauses again and again must not keep the locks of a dead
client. During a longer pause the others have elected; a cell of one could hear no client."""


class CellClock:
    """One replica's view of cell time, in microseconds.

    Args:
        cell_ms: the cell time of the initial state.
        outage: the longest time since the last batch that still counts. It covers the interval between batches while a
            session is silent, plus one election.

    Invariant: on any replicas, a reading is at most an earlier reading plus the real time between the two.
    """

    __slots__ = (
        "_applied",
        "_applied_at",
        "_followed",
        "_reading",
        "_seen",
        "accepted",
        "interrupted",
        "logged_at",
        "outage",
        "stood",
    )

    def __init__(self, cell_ms: int, outage: Micros, now: Micros) -> None:
        self._applied: Micros = cell_ms * MILLISECOND
        self._applied_at = now
        self._followed = False
        self.outage = outage
        self._reading: Micros = self._applied
        self._seen = now
        self.interrupted = True
        """Whether the cell had no leader for long before this one, or, which looks the same, logged nothing for long."""
        self.accepted: dict[Slot, tuple[bytes, Micros]] = {}
        """Batches of other leaders that this replica has accepted and not applied, and when it accepted them."""
        self.logged_at = now
        """When this replica has logged cell time last, with a batch that it proposed, under whichever ballot."""
        self.stood = False
        """Whether the clock stood still since the reader of this field last set it to False."""

    def applied(self, cell_ms: int, now: Micros, *, followed: bool) -> None:
        """A batch has brought cell time to `cell_ms`. `followed`: some leader is known, this replica or another."""
        self._applied = cell_ms * MILLISECOND
        self._applied_at = now
        self._followed = self._followed or followed

    def applied_slot(
        self, slot: Slot, value: bytes, cell_ms: int, now: Micros, *, followed: bool, is_late: bool
    ) -> None:
        """A slot has brought cell time to `cell_ms`.

        Its batch was proposed before now, and before this replica accepted it. The value that was accepted in the slot
        may have been another one, of an earlier leader, and says nothing of this one.

        Args:
            slot: which one.
            value: its batch.
            cell_ms: the cell time that is reached.
            now: the time.
            followed: some leader is known, this replica or another.
            is_late: whether this replica has been elected, and has learned the slot only for that: then the age of a
                batch that it had not accepted is not known.
        """
        if is_late:
            value_then, accepted_at = self.accepted.get(slot, (b"", now))
            if value_then != value:
                return
            now = accepted_at
        self.applied(cell_ms, now, followed=followed)

    def forget_upto(self, slot: Slot) -> None:
        """Drop the accepted batches that a snapshot of this slot covers."""
        for held in [held for held in self.accepted if held <= slot]:
            del self.accepted[held]

    def clear_stall(self) -> None:
        """Reset `stood` after the leader has handled the pause."""
        self.stood = False

    def start(self, cell_ms: int, now: Micros) -> Micros:
        """This replica begins to serve as the leader; the state is at `cell_ms`.

        The time since the last batch counts if that was applied when it was new. A replica that was cut off, and
        learned the batch only to lead, knows only a maximum of that time, and counts nothing.
        """
        reached = cell_ms * MILLISECOND
        without = self._applied + (now - self._applied_at) - reached  # an upper bound of the time since that batch
        self.interrupted = not self._followed or without > self.outage
        self._reading = reached
        if reached == self._applied and not self.interrupted:
            self._reading += without
        self._seen = now
        self.stood = False
        return self._reading

    def read(self, now: Micros) -> Micros:
        """Cell time at the leader, which must ask at least every `READ_EVERY`."""
        gap = now - self._seen
        self._seen = now
        if gap > READ_EVERY + LATE:
            self.stood = True
            if gap > self.outage // PAUSES_PER_OUTAGE:
                gap = READ_EVERY
        self._reading += gap
        return self._reading


def corrected_ms(wall_ms: int, *, agreed_ms: int) -> int:
    """Return the machine's wall time, or the agreed time if the two are far apart. `agreed_ms` is 0 if there is none."""
    return agreed_ms if agreed_ms != 0 and abs(wall_ms - agreed_ms) > CLOCKS_APART_MS else wall_ms
