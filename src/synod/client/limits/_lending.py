"""Lets a process lend the rate that it does not use, so that a rate limit refuses no calls below its rate.

Calls come at random. So the bucket of one process runs empty while the bucket of another overflows, and the overflow is lost.
To prevent that, each process lends a part of its rate to the ledger's free permits, and fetches from them when it runs out.
It lends more as the limit empties. Three questions arise.

**When?** Only while the limit is *calm*. The ledger counts the permits that calls have asked for beyond the rate: its `backlog`.
Calls that one token bucket would grant keep the backlog below the burst. If it grows well beyond that, the processes use only
their shares, which are fair and need no round trip.

**What if the lender loses the cell?** A loan ends by itself, `LOAN_S` after its write. The lender stops using the lent rate
before it sends that write, and resumes only after the end. So no rate is used twice, and an outage costs only that long.

**How many permits has a loan brought?** That takes the time since the last write, which was another process's. Two clocks measure it:

    the cell's clock      A process knows it within a round trip, as an upper and a lower bound. It can jump.
    the ledger's clock    Each process advances it by its monotonic clock, and catches up with the others. It never jumps.

The shorter time counts, and a loan ends as soon as either clock says so. While the cell's clock runs steadily, it alone keeps
the bound. If it is set, the error is how far a writer's copy of the ledger's clock lags. A process sets its copy by its own wall
clock when it joins, so it lags only if this wall clock is behind the others, or was set back as well.

Measuring from one writer's upper bound to the next writer's lower bound would lose a round trip's permits at each write, and a
busy limit is written dozens of times per second. The ledger therefore notes those seconds as `owed_s`, and the next writer adds their
permits. Nothing is owed that the free permits would not have gained, had they been refilled without a gap.

Start with `Lender.read`, then `Lender.rate_to_lend`. `Share.plan` calls both.
"""

import math
from dataclasses import replace
from typing import Final

from ._ledger import DRIFT, Ledger, Lending, Loan, Mark, Portion, round_down

LOAN_S: Final = 1.25
"""Seconds for which a loan lasts: a little more than the time between two polls."""

CALM_BURST_S: Final = 0.1
"""A limit whose burst is less than this many seconds of its rate is never calm: that would need too many round trips."""

CALM_LOAD: Final = 1.1
"""The multiple of the rate at which the backlog shrinks. With 1, random calls just below the rate would often end the calm."""

SLACK_S: Final = 1.5
"""Seconds of the rate by which a calm backlog may exceed the burst. A process reports a second's calls at once."""

SLACK_CALLS: Final = 5.0
"""Calls by which it may exceed the burst as well, because the calls of a slow limit vary more."""

RECOVERY_S: Final = 1.0
"""Seconds of the rate by which the backlog can grow beyond a calm one. So a limit is calm again soon after a flood."""

OWED_S_MAX: Final = 0.05
"""The most time that a ledger owes: a slow round trip. After a freeze, a jump of the cell's clock would look like owed time."""

CLOCK_KEPT_S: Final = 2.0
"""Seconds after its last read in which a process trusts its copy of the ledger's clock: two polls."""

SET_BACK_S: Final = 0.005
"""If a process's wall clock loses more than this between two reads, it was set back, perhaps together with the cell's."""

WAIT_FACTOR: Final = 1.5
"""While a call waits, a process asks for at least this multiple of its share's rate. Callers that wait for each permit
never ask for more than the rate, but must end the calm as well. With a larger factor, chance would end it too."""

ENDLESS_WAIT_FACTOR: Final = 5.0
"""The same for a call without a timeout. It is never refused, so the calm may end sooner, which saves round trips."""

USAGE_S: Final = 0.25
"""Time constant of a process's recent usage. It is short, because a customer's connection can move at any time."""

OVERFLOW_CALLS: Final = 2.0
"""A bucket that gains what its random calls use loses the permits of about this many calls, each time that it has gained its size."""


class Lender:
    """One process's part in the lending. Times are on its own monotonic clock.

    Attributes:
        is_calm: whether the limit was calm at the last read.
        call_size: the permits that a call of this process asks for, as a moving average.
    """

    def __init__(self) -> None:
        self.is_calm = False
        self.call_size = 0.0
        self._asked = 0.0  # permits that are not in the ledger's backlog yet
        self._awaited = 0.0  # what waiting counts as in that time; the larger number is reported
        self._reported = (0.0, 0.0)  # those two numbers at the last read
        self._usage, self._used_at = 0.0, -math.inf  # permits per second, at that time
        self._wait_factor, self._wait_counted_at = 0.0, 0.0
        self._epoch: int | None = None  # of the ledger's clock
        self._clock_ahead = 0.0  # of the own clock
        self._clock_read_at, self._wall_ahead = -math.inf, 0.0  # the wall clock was then so far ahead of the own clock
        self._lent, self._lent_until = 0.0, -math.inf
        self._offered = 0.0  # the rate that the last write lends

    # -- the calls of this process --------------------------------------------------------------------------

    def count_call(self, number: int, now: float) -> None:
        """Count a call that asks for this number of permits, whether or not it gets them."""
        self._asked += number
        self.call_size += (number - self.call_size) / 4 if self.call_size else number
        self._usage, self._used_at = self._usage_at(now) + number / USAGE_S, now

    def count_return(self, number: int) -> None:
        """Count permits that a caller has given back."""
        self._asked -= number

    def count_wait(self, rate: float, now: float, timeout: float | None) -> None:
        """Count the time that calls have waited so far.

        Args:
            rate: of this process's share.
            now: the time.
            timeout: of the first call that still waits; 0 if there is none.
        """
        self._awaited += self._wait_factor * rate * (now - self._wait_counted_at)
        self._wait_counted_at = now
        if timeout is None:
            self._wait_factor = ENDLESS_WAIT_FACTOR
        else:
            self._wait_factor = WAIT_FACTOR if timeout > 0 else 0.0

    def forget_calls(self) -> None:
        """Drop the calls that are not reported yet. Much later, they would look like a flood."""
        self._asked = self._awaited = 0.0
        self._reported = (0.0, 0.0)

    def _usage_at(self, now: float) -> float:
        return self._usage * math.exp((self._used_at - now) / USAGE_S)

    # -- reading the ledger ---------------------------------------------------------------------------------

    def refill_s(self, ledger: Ledger, now: float, clocks: Mark) -> float:
        """Return for how many seconds the ledger's free permits may be refilled; 0 if this process does not know its clock.

        This includes the owed time, so it can be more than the ledger's age. It must not end a pause or a share.
        """
        lending = ledger.lending
        if lending is None or ledger.mark is None or not self._knows_clock(lending, now, clocks):
            return 0.0
        return min(now + self._clock_ahead - lending.time, clocks.cell - ledger.mark.cell) + lending.owed_s

    def read(self, ledger: Ledger, version: int, refill_s: float, now: float, *, clocks: Mark, stamp: Mark) -> Lending:
        """Return the ledger's lending as it is now, including the calls of this process, and set `is_calm`.

        Args:
            ledger: as it was read.
            version: of the znode that was read.
            refill_s: the seconds for which its free permits are refilled.
            now: the time.
            clocks: lower bounds of the wall clocks.
            stamp: their upper bounds.
        """
        calm_backlog = ledger.burst + SLACK_S * ledger.rate + SLACK_CALLS * self.call_size
        owed_s = 0.0
        if ledger.mark is None or ledger.lending is None:
            lending = Lending(version)
        else:
            lending = ledger.lending
            owed_s = max(
                0.0,
                min(stamp.cell - ledger.mark.cell + lending.owed_s - refill_s, stamp.cell - clocks.cell, OWED_S_MAX),
            )
        wall_age = 0.0 if ledger.mark is None else clocks.own - ledger.mark.own
        time = self._follow_clock(lending, now, clocks, refill_s=refill_s, wall_age=wall_age)

        left = max(0.0, lending.backlog - CALM_LOAD * ledger.rate * (time - lending.time))
        backlog_max = max(left, calm_backlog + RECOVERY_S * ledger.rate)
        asked = max(self._asked, self._awaited) if self._awaited else self._asked
        backlog = max(0.0, min(left + asked, backlog_max))
        self._reported = self._asked, self._awaited
        self.is_calm = backlog <= calm_backlog and ledger.burst >= CALM_BURST_S * ledger.rate

        loans = {name: loan for name, loan in lending.loans.items() if loan.left(time, stamp.cell)}
        return Lending(lending.epoch, time, owed_s, backlog, loans)

    def _knows_clock(self, lending: Lending, now: float, clocks: Mark) -> bool:
        """Whether its copy is still that of the others. Those that have joined meanwhile have set theirs by their wall clocks."""
        is_set_back = clocks.own - now < self._wall_ahead - SET_BACK_S
        return lending.epoch == self._epoch and now - self._clock_read_at < CLOCK_KEPT_S and not is_set_back

    def _follow_clock(self, lending: Lending, now: float, clocks: Mark, *, refill_s: float, wall_age: float) -> float:
        """Return the time on the ledger's clock. It is never earlier than that of the last write."""
        passed = max(0.0, refill_s - lending.owed_s)
        if self._knows_clock(lending, now, clocks):
            self._clock_ahead = max(self._clock_ahead, lending.time + passed - now)
        else:  # `passed` is too short if the cell's clock was set back, and only a clock that lags is unsafe
            self._clock_ahead = lending.time + max(passed, wall_age) - now
        self._epoch, self._clock_read_at, self._wall_ahead = lending.epoch, now, clocks.own - now
        return now + self._clock_ahead

    def start_over(self) -> None:
        """The znode was created again, so its epochs start over."""
        self._epoch = None

    # -- the loan of this process ---------------------------------------------------------------------------

    def rate_to_lend(self, portion: Portion, now: float, *, pool: float, room: float) -> float:
        """Return the part of its rate that this process should lend.

        While the limit is full, overflow does no harm. The process then keeps what it uses and half of the rest, which saves round
        trips and bridges a short outage. As the limit empties, it keeps only as much as its bucket takes without overflowing.

        Args:
            portion: its share.
            now: the time.
            pool: the free permits and its own.
            room: how many those can be.
        """
        if not 0 < portion.hold <= room - 1:  # a loan needs a share, and room for a free permit
            return 0.0
        used = min(portion.rate, self._usage_at(now))
        kept_if_full = (portion.rate + used) / 2
        kept_if_empty = used * max(0.0, 1 - OVERFLOW_CALLS * self.call_size / portion.hold)
        kept = kept_if_empty + (kept_if_full - kept_if_empty) * (pool / room) ** 3
        return max(0.0, round_down(portion.rate - kept))

    def offer(self, rate: float, lending: Lending, now: float, *, clocks: Mark, stamp: Mark) -> Loan:
        """Return the loan for a write, and stop using its rate. The previous loan holds as well, until the write is applied."""
        self._offered = rate
        self._lent = max(rate, self.lent(now))
        if rate:
            self._lent_until = max(self._lent_until, now + DRIFT * LOAN_S + stamp.cell - clocks.cell)
        return Loan(rate, lending.time + LOAN_S, stamp.cell + LOAN_S)

    def applied(self) -> None:
        """The write with the last offer was applied."""
        self._lent = self._offered
        asked, awaited = self._reported
        self._asked -= asked
        self._awaited -= awaited

    def lent(self, now: float) -> float:
        """Return the rate that this process must not use now."""
        return self._lent if now < self._lent_until else 0.0

    def gained(self, rate: float, since: float, now: float) -> float:
        """Return the permits that a share with this rate has gained between two times, apart from the loan."""
        lent_s = max(0.0, min(now, self._lent_until) - since)
        return rate * max(0.0, now - since) - min(rate, self._lent) * lent_s

    def seconds_to_gain(self, permits: float, rate: float, now: float) -> float:
        """Return how long a share with this positive rate takes to gain some permits."""
        loan_s = max(0.0, self._lent_until - now)
        during_loan = self.gained(rate, now, now + loan_s)
        if permits < during_loan:
            return loan_s * permits / during_loan
        return loan_s + (permits - during_loan) / rate


def is_scarce(rate: float, *, wanted: float, pool: float, room: float) -> bool:
    """Whether the free permits may run low before the next regular poll: they are not full, or most of the rate is wanted."""
    return pool < 0.9 * room or wanted > 0.85 * rate


def is_crowded(burst: float, *, need: float, room: float) -> bool:
    """Whether the buckets of the others and one more would take two thirds of the burst, so that few permits can be free."""
    return room < burst and room - max(1.0, need) < burst / 3


def with_loan(new: Ledger, old: Ledger, lending: Lending, name: str, loan: Loan | None) -> Ledger:
    """Return a ledger that is about to be written, with its lending.

    Args:
        new: that ledger.
        old: the ledger that it replaces, after `Ledger.aged`.
        lending: as `Lender.read` has returned it.
        name: of the writer.
        loan: replaces the writer's loan.
    """
    loans = {other: theirs for other, theirs in lending.loans.items() if other != name}
    if loan is not None and loan.rate:
        loans[name] = loan
    # Only what the free permits would certainly have gained is owed. The write changes their rate at an unknown moment of the
    # owed time, and until then they could not exceed their maximum.
    refill_before = old.unshared + sum(each.rate for each in lending.loans.values())
    refill_after = new.unshared + sum(each.rate for each in loans.values())
    owed = min(lending.owed_s * min(refill_before, refill_after), old.free_max - old.free)
    return replace(new, lending=replace(lending, owed_s=owed / refill_after if owed > 0 else 0.0, loans=loans))
