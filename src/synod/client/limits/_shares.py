"""The algorithm that divides a rate limit among processes, so that taking a permit needs no round trip.

A limit is a rate, in permits per second, and a burst. One znode, the `Ledger`, records each process's part of both.
Each process is a separate token bucket: it gains `rate` permits per second and keeps up to `hold` of them. The rates of
all processes add up to at most the limit's rate. What they may hold, plus the ledger's free permits, adds up to at most
the burst. So in any interval T the processes together use at most `rate * T + burst` permits, without a shared clock.

Once per second, each process reads the ledger and writes its demand. The rate is divided with max-min fairness: a
process that wants less than an equal part gets what it wants, and the others divide the rest. A process reduces its
share before it sends the write that announces this, and uses a larger share only after the response.

While the calls stay below the rate, a process also lends what it does not use (`_lending`). What overflows its bucket
becomes free too, unless another process has written since: the free permits may have been full in between.

An unresponsive process loses its share. The others reclaim it after `KEEP_S` on their clocks; the process itself stops
using it slightly earlier on its own clock.

The rate and the burst can change. Each process records the values that it was given, its `Terms`, and the lowest values
apply.

Start with `divide`, then `Share.plan`. `_limit` decides when to read and write the znode.

The price of local shares is some unused capacity above the rate, and when many processes divide a small burst.

Ref: Bertsekas & Gallager 1992 s6.5.2 (max-min fairness); Gray & Cheriton 1989 (leases).
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from ._ledger import KEEP_S, Ledger, Mark, Pause, Portion, Terms, round_down
from ._lending import Lender, is_crowded, is_scarce, with_loan

LEASE_S: Final = 0.9 * KEEP_S
"""Seconds for which a copy may use its share, counted from when it sent the last write that was applied."""

RENEW_S: Final = KEEP_S / 4
"""Seconds after which a copy writes again although nothing has changed."""

LINE_S: Final = 3.0
"""Seconds after which a silent copy that waits for a share loses its place in the line."""

HOLD_S: Final = 0.25
"""What a copy keeps at most, in seconds of its rate, if no call waits: enough for a busy event loop."""

METER_CALLS: Final = 20
"""Number of calls after which a demand is known well enough: to about a fifth."""

METER_S_MIN: Final = 0.5
"""Minimum time in seconds over which a demand is measured."""

METER_S_MAX: Final = 5.0
"""Maximum time in seconds over which a demand is measured, however few calls there were."""

HEADROOM: Final = 1.2
"""How much more than it has used a copy wants, so that calls that come at random need not wait."""

GROWTH: Final = 1.5
"""How much more than it has used a copy wants while calls wait."""

LOAN_RENEW_S_MIN: Final = 0.15
"""Seconds after a write in which a poll does not write only to renew a loan."""

WASTE: Final = 0.125
"""The part of the burst that may overflow a lender's bucket, while permits are scarce, before it adjusts its loan."""

CHANGE: Final = 0.05
"""A share is written again when it changes by more than this part of itself."""


def divide(total: float, wants: Mapping[str, float]) -> dict[str, float]:
    """Divide `total` max-min fair. The remainder is added in equal parts, as it would be lost otherwise."""
    parts: dict[str, float] = {}
    left = total
    for number, (name, want) in enumerate(sorted(wants.items(), key=lambda item: (item[1], item[0]))):
        parts[name] = min(want, left / (len(wants) - number))
        left -= parts[name]
    return {name: part + left / len(wants) for name, part in parts.items()}


class Demand(NamedTuple):
    """What the calls of one process request.

    Attributes:
        want: permits a second that it would use; 0 if it only fetches the permits for its waiting calls.
        need: permits that the first waiting call asks for; 0 if none waits.
        waiting: permits that all waiting calls ask for.
        is_impatient: whether the last call had a timeout of 0.
    """

    want: float
    need: float = 0.0
    waiting: float = 0.0
    is_impatient: bool = False


class Meter:
    """Measures the demand of one process.

    Each measurement lasts until there were `METER_CALLS` calls. Otherwise a process that takes one permit per second
    would count two in some seconds, and would hold a share for two that others could use.
    """

    def __init__(self) -> None:
        self._calls = 0
        self._asked = 0
        self._since = 0.0
        self._rate: float | None = None

    def asked(self, number: int, now: float) -> None:
        """Count a call that asks for this number of permits."""
        if not self._calls and now - self._since > METER_S_MAX:
            self._since, self._rate = now, None
        self._calls += 1
        self._asked += number

    def read(self, need: int, waiting: int, now: float) -> Demand:
        """Return the present demand, given what the first waiting call and all waiting calls ask for.

        Calls that wait may be held up by the limit. How much they would use without it shows only when they get more.
        """
        passed = max(now - self._since, METER_S_MIN)
        rate = self._asked / passed if self._rate is None else self._rate
        if now - self._since >= (METER_S_MIN if self._calls >= METER_CALLS else METER_S_MAX):
            rate = self._rate = self._asked / passed
            self._calls = self._asked = 0
            self._since = now
        want = max(GROWTH * rate, waiting / 2) if waiting else HEADROOM * rate
        return Demand(want, need, waiting)


class _Promise(NamedTuple):
    """The effects of a write in flight: what changes if it is applied, and what if it is rejected."""

    sent_at: float
    new: Portion
    gain: float
    old: Portion
    back: float
    returned: float
    pause: int
    paused_until: float


class Share:
    """One process's share: a token bucket, and its view of the other processes. Times are on its own clock.

    Args:
        name: of the copy, unique.
        rate: of the limit, as this copy was told.
        burst: the same.
    """

    def __init__(self, name: str, rate: float, burst: float) -> None:
        self.name = name
        self.rate = rate
        self.burst = burst
        self.is_next = False
        """Whether it waits for a share, and is among the first that get one."""
        self.contention_s = 0.0
        """While the limit is calm: how long the writes of half of the other copies take, one after the other."""
        self.spare = 0.0
        """Free permits in the ledger, when this copy saw it last."""
        self.seen = (math.inf, 0.0)
        """An upper bound of the permits that all copies together had left, and when."""
        self.is_contested = False
        """Whether other copies keep shares, so that this copy needs a share of its own to get a fair part."""
        self.is_shared = False
        """Whether other copies are listed, or have written recently."""
        self.is_crowded = False
        """Whether it keeps no share between calls, because the others leave too little of the burst free.

        It then has no share in an outage. So only a copy whose calls would otherwise be refused does that.
        """
        self.differing: tuple[float, float] | None = None
        """The rate and burst of the ledger or of another copy, if they differed from this copy's values."""
        self.portion = Portion()
        self.lender = Lender()
        self.paused_until = -math.inf
        self.is_alone = False
        """The cell does not answer: the last share is used on after its lease."""
        self.returned = 0.0
        """Permits that were given back and are more than this copy may keep; the next write gives them to all."""
        self._unused = 0.0
        self._filled_at = 0.0
        self._spilled = 0.0  # permits that did not fit into the bucket since the ledger last changed
        self._foreign_write_at = -math.inf  # when it last saw that another copy had written
        self._is_scarce = False  # see `is_scarce`; a new copy cannot tell yet
        self._valid_until = -math.inf
        self._sent: _Promise | None = None
        self._served = False  # since it got its share
        self._serial = 0  # never begins again, or the others would take a new share for an old one
        self._pause = 0  # the number of the last one that it has heard of
        self._tells_pause = False  # it has a pause that the others do not know of
        self._others: dict[str, tuple[int, float]] = {}  # the serial of each, and when it was first seen
        self._version = (-1, 0.0)  # of the ledger, and when it was written or first seen
        self._released = 0.0  # permits in the last write of `release`
        self._is_new = True  # it does not know how long the others have been silent
        self._written_at = -math.inf

    # -- permits ------------------------------------------------------------------------------------------

    def is_valid(self, now: float) -> bool:
        """Whether this copy has a share that it may use."""
        return self.portion.hold > 0 and (self.is_alone or now < self._valid_until)

    def unused(self, now: float) -> float:
        """Return the unused permits of this copy, which it may not use during a pause."""
        if not self.is_valid(now):
            return 0.0
        filled = self._unused + self.lender.gained(self.portion.rate, self._filled_at, now)
        self._unused = min(self.portion.hold, filled)
        self._spilled += filled - self._unused
        self._filled_at = now
        return self._unused

    def take(self, number: int, now: float) -> bool:
        """Use permits, if there are enough."""
        if now < self.paused_until or self.unused(now) < number:
            return False
        if (sent := self._sent) is not None:
            # The bucket has filled since the write was sent. What its answer adds must fit beside these permits.
            gain, back = min(sent.gain, sent.new.hold - self._unused), min(sent.back, sent.old.hold - self._unused)
            self._sent = sent._replace(gain=gain, back=back)
        self._unused -= number
        self._served = True
        self.seen = min(self.burst, self.seen[0] + self.rate * (now - self.seen[1])) - number, now
        return True

    def give_back(self, number: int, now: float) -> None:
        """Return permits that were taken and not used."""
        kept = min(number, self.portion.hold - self.unused(now)) if self.is_valid(now) else 0.0
        self._unused += kept
        self.returned += number - kept
        self.lender.count_return(number)
        self.seen = self.seen[0] + number, self.seen[1]

    def ready_in(self, number: int, now: float) -> float:
        """Return the seconds until there are so many permits; infinite if this share never has them."""
        missing = number - self.unused(now)
        pause = max(0.0, self.paused_until - now)
        if missing <= 0 or pause:
            return pause
        if self.portion.hold < number or not self.portion.rate or not self.is_valid(now):
            return math.inf
        return self.lender.seconds_to_gain(missing, self.portion.rate, now)

    def wastes_in(self, now: float) -> float:
        """Return the seconds after which this copy should check whether it lends too little; infinite if that does not matter."""
        if not (self._is_scarce and self.lender.lent(now) and self.portion.rate and self.is_valid(now)):
            return math.inf
        permits = self.portion.hold - self.unused(now) + max(self.lender.call_size, WASTE * self.burst)
        return self.lender.seconds_to_gain(permits, self.portion.rate, now)

    def pause(self, seconds: float, now: float) -> None:
        """Use nothing for this time; the next write tells the other copies."""
        if now + seconds > self.paused_until:
            self.paused_until = now + seconds
            self._tells_pause = True

    def owes_pause(self, now: float) -> bool:
        """Whether this copy is in a pause that the others may not know of."""
        return self._tells_pause and now < self.paused_until

    # -- the ledger ---------------------------------------------------------------------------------------

    def plan(
        self, ledger: Ledger, version: int, demand: Demand, now: float, *, clocks: Mark, stamp: Mark
    ) -> Ledger | None:
        """Return the ledger that this copy should write, or None if it need not write.

        Args:
            ledger: as it was read.
            version: of the znode that was read.
            demand: of the calls of this copy.
            now: the time.
            clocks: the two clocks that tell how old the ledger is; they may be late.
            stamp: the same clocks for the next reader; they may be early.
        """
        age = self._age(ledger, version, now, clocks)
        self._hear_pause(ledger.pause, now, age)
        others = self._living(ledger, now, age if self._is_new else 0.0, clocks)
        self.is_contested = any(other.want for other in others.values())
        self.is_shared = bool(others) or now - self._foreign_write_at < RENEW_S
        ledger, has_new_terms = self._with_terms(ledger, others, stamp)
        refill_s = max(age, self.lender.refill_s(ledger, now, clocks))
        lending = self.lender.read(ledger, version, refill_s, now, clocks=clocks, stamp=stamp)
        write_s = stamp.cell - clocks.cell
        self.contention_s = write_s * len(others) / 2 if self.lender.is_calm else 0.0
        if demand.need > ledger.burst:
            demand = Demand(demand.want)  # the call must not block the line while another copy has a lower burst
        mine = ledger.copies.get(self.name)
        if mine is None:
            self.forget()
            mine = Portion()
        unused = self.unused(now)

        ledger = self._refilled(ledger, {**others, self.name: mine}, age=age, refill_s=refill_s)
        room = max(0.0, ledger.burst - sum(other.hold for other in others.values()))  # the burst may have been lowered
        pool = min(room, ledger.free + unused + self.returned)
        self.seen = pool + ledger.burst - room, now
        is_calm = self.lender.is_calm and demand.want > 0
        self.is_crowded = is_calm and demand.is_impatient and is_crowded(ledger.burst, need=demand.need, room=room)
        wanted = demand.want + sum(other.want for other in others.values())
        self._is_scarce = self._is_new or is_scarce(ledger.rate, wanted=wanted, pool=pool, room=room)

        line = sorted((o.place, o.need) for o in others.values() if o.place)
        self._serial += 1
        new = self._portion(ledger, others, mine, demand, room, pool, line)
        self.is_next = new.place > 0 and sum(place < new.place for place, _ in line) < ledger.burst
        lent = self.lender.rate_to_lend(new, now, pool=pool, room=room) if is_calm and self.is_shared else 0.0
        stock = pool / 2 if is_calm else max(new.hold / 2, 1.0)
        keep = min(pool, new.hold, max(demand.waiting, stock))
        free = min(pool - keep, room - new.hold)

        self.spare = ledger.free
        serves = unused < demand.need <= keep
        renews_loan = (lent > 0 or self.name in lending.loans) and now - self._written_at > LOAN_RENEW_S_MIN
        has_news = has_new_terms or self._tells_pause or self.returned > 0 or renews_loan
        if not (serves or has_news or self._is_worth_a_write(mine, new, keep - unused, free - ledger.free, now)):
            return None
        pause = Pause(ledger.pause.number + self._tells_pause, max(0.0, self.paused_until - now))
        self._send(new, keep, unused, pause.number, now)
        loan = self.lender.offer(lent, lending, now, clocks=clocks, stamp=stamp)
        self.spare = free
        written = replace(
            ledger,
            free=max(0.0, free),
            mark=stamp,
            line=max(ledger.line, new.place),
            pause=pause,
            copies={**others, self.name: new},
        )
        return with_loan(written, ledger, lending, self.name, loan)

    def _refilled(self, ledger: Ledger, living: Mapping[str, Portion], *, age: float, refill_s: float) -> Ledger:
        """Return the ledger without the silent copies, and with the free permits that have come since its last change."""
        silent = [portion for name, portion in ledger.copies.items() if name not in living]
        spilled = self._spilled
        if any(portion.rate or portion.hold for portion in silent):
            refill_s = max(0.0, age - KEEP_S)  # until then the shares of the silent copies were theirs
            spilled = 0.0
        return replace(ledger, copies=living, free=ledger.free + spilled).aged(refill_s)

    def _with_terms(self, ledger: Ledger, others: Mapping[str, Portion], stamp: Mark) -> tuple[Ledger, bool]:
        """Return the ledger with this copy's terms and the rate and burst that apply, and whether that needs a write."""
        own, stored = (self.rate, self.burst), (ledger.rate, ledger.burst)
        theirs = [ledger.terms[name][:2] for name in others if name in ledger.terms]
        self.differing = next((values for values in (*theirs, stored) if values != own), None)
        rate, burst = map(min, zip(own, *theirs, strict=True))
        is_new = (rate, burst) != stored or ledger.terms.get(self.name, own)[:2] != own
        terms = {**ledger.terms, self.name: Terms(*own, round(stamp.own, 3), round(stamp.cell, 3))}
        return replace(ledger, rate=rate, burst=burst, free=min(ledger.free, burst), terms=terms), is_new

    def _portion(
        self,
        ledger: Ledger,
        others: Mapping[str, Portion],
        mine: Portion,
        demand: Demand,
        room: float,
        pool: float,
        line: list[tuple[int, float]],
    ) -> Portion:
        """Return the new share of this copy.

        If the burst is too small for a share for each copy, they take turns: a copy that was served goes to the end of
        the line.
        """
        need = max(1.0, demand.need)
        new = Portion(want=demand.want, need=demand.need, serial=self._serial)
        place = mine.place
        if not demand.need and (not mine.hold or self.is_crowded):
            return new
        if mine.hold >= need:
            if self._served and line and room - mine.hold < line[0][1]:
                return new._replace(place=ledger.line + 1) if demand.need else new
        else:
            room -= sum(theirs for number, theirs in line if not place or number < place)
            if room < need:
                return new._replace(place=place or ledger.line + 1)
        wants = {name: other.want for name, other in others.items() if other.hold}
        fair = divide(ledger.rate, {**wants, self.name: demand.want})[self.name]
        rate = max(0.0, min(fair, ledger.rate - sum(other.rate for other in others.values())))
        # Permits in a bucket are missing from the free ones, so a lender's bucket is only as large as its own calls need.
        used = min(rate, demand.want) if self.lender.is_calm and self.is_shared else rate
        usual = used * min(HOLD_S, ledger.burst / 2 / ledger.rate)  # all together leave half of the burst to new copies
        if not demand.want:
            usual = 0.0
            if demand.waiting <= pool:
                rate = 0.0  # it will release this share at once, and the free permits keep refilling until then
        return new._replace(
            rate=round_down(rate), hold=round_down(min(room, max(need, usual, min(demand.waiting, pool))))
        )

    def _is_worth_a_write(self, old: Portion, new: Portion, taken: float, freed: float, now: float) -> bool:
        if now - self._written_at >= (LINE_S / 2 if new.place else RENEW_S):
            return True
        changes = ((old.rate, new.rate, 1), (old.hold, new.hold, 1), (old.want, new.want, 4))
        return (
            taken >= 1
            or freed >= 1
            or old.place != new.place
            or any(abs(after - before) > CHANGE * parts * max(before, after) for before, after, parts in changes)
        )

    def release(self, ledger: Ledger, version: int, now: float, *, clocks: Mark, stamp: Mark) -> Ledger | None:
        """Return the ledger without this copy, or None if it has no share there. The copy uses nothing from now on."""
        unused = self.unused(now)
        returned, self.returned = self.returned, 0.0
        mine = ledger.copies.get(self.name)
        age = self._age(ledger, version, now, clocks)
        refill_s = max(age, self.lender.refill_s(ledger, now, clocks))
        lending = self.lender.read(ledger, version, refill_s, now, clocks=clocks, stamp=stamp)
        self._hear_pause(ledger.pause, now, age)
        ledger = replace(ledger, free=ledger.free + self._spilled).aged(refill_s)
        self.forget()
        self.lender.forget_calls()
        if mine is None and not returned:
            return None
        others = {name: portion for name, portion in ledger.copies.items() if name != self.name}
        pause = Pause(ledger.pause.number + self._tells_pause, max(0.0, self.paused_until - now))
        room = ledger.burst - sum(other.hold for other in others.values())
        self._released = returned + (min(unused, mine.hold) if mine else 0.0)
        free = max(0.0, min(room, ledger.free + self._released))
        written = replace(ledger, free=free, mark=stamp, pause=pause, copies=others)
        return with_loan(written, ledger, lending, self.name, None)

    def release_refused(self) -> None:
        """The write of `release` was not applied: the next write returns its permits."""
        self.returned += self._released
        self._released = 0.0

    def start_over(self) -> None:
        """The znode has expired and was created again, so its versions and the numbers of its pauses start over."""
        self._version = (-1, 0.0)
        self._pause = 0
        self.lender.start_over()

    def _age(self, ledger: Ledger, version: int, now: float, clocks: Mark) -> float:
        """Return for how many seconds the ledger has not changed, at least."""
        if self._version[0] != version:
            self.unused(now)
            self._version, self._foreign_write_at, self._spilled = (version, now), now, 0.0
        age = now - self._version[1]
        if self._is_new and ledger.mark is not None:
            # One of the two clocks may have been set forward since, but hardly both.
            age = max(age, min(clocks.own - ledger.mark.own, clocks.cell - ledger.mark.cell))
        return age

    def _hear_pause(self, pause: Pause, now: float, age: float) -> None:
        if pause.number > self._pause:
            self._pause = pause.number
            self.paused_until = max(self.paused_until, now + pause.left - age)

    def _living(self, ledger: Ledger, now: float, age: float, clocks: Mark) -> dict[str, Portion]:
        """Return the other copies, without those that were silent for too long."""
        known, self._others = self._others, {}
        living: dict[str, Portion] = {}
        for name, portion in ledger.copies.items():
            if name == self.name:
                continue
            serial, since = known.get(name, (-1, 0.0))
            if serial != portion.serial:
                since = now - age
                if self._is_new and (terms := ledger.terms.get(name)) is not None:
                    # Otherwise short visits by other copies would keep the share of a crashed copy alive forever.
                    since = min(since, now - min(clocks.own - terms.own, clocks.cell - terms.cell))
            self._others[name] = portion.serial, since
            if now - since < (LINE_S if portion.place else KEEP_S):
                living[name] = portion
        return living

    # -- the answer to a write ------------------------------------------------------------------------------

    def _send(self, new: Portion, keep: float, unused: float, pause: int, now: float) -> None:
        """Immediately stop using the share that the write releases; the write may be applied at any time from now on."""
        old, least = self.portion, min(keep, unused)
        self._sent = _Promise(now, new, keep - least, old, unused - least, self.returned, pause, self.paused_until)
        self.returned = self._spilled = 0.0
        self._filled_at = now
        self.portion = new._replace(rate=min(old.rate, new.rate), hold=min(old.hold, new.hold))
        self._unused = least

    def applied(self, version: int, now: float) -> None:
        """The write was applied, and the znode has this version now."""
        sent, self._sent = self._sent, None
        if sent is None:
            return
        self.unused(now)
        if not self.portion.hold:
            self._served = False
        self.portion = sent.new
        self.lender.applied()
        self._filled_at = now
        self._is_new = False
        self._pause = sent.pause  # only now: the write of another copy may have got the same number
        self._unused = min(sent.new.hold, self._unused + sent.gain)
        self._valid_until = sent.sent_at + LEASE_S
        self._tells_pause = self._tells_pause and self.paused_until > sent.paused_until
        self._written_at = sent.sent_at
        self._version = version, sent.sent_at

    def unknown(self) -> None:
        """The write may have been applied, or may still be: use the smaller share until the next one."""
        self._sent = None

    def refused(self, now: float) -> None:
        """The write was not applied: another copy was faster."""
        sent, self._sent = self._sent, None
        if sent is not None:
            self.unused(now)
            self.portion = sent.old
            self._unused = min(sent.old.hold, self._unused + sent.back)
            self.returned += sent.returned

    def forget(self) -> None:
        """Use nothing from now on."""
        self.portion = Portion()
        self._unused = self._spilled = 0.0
        self._served = False
        self._is_new = True
        self.is_crowded = False
        self._valid_until = self._written_at = -math.inf
