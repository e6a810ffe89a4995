"""The content of a rate limit's znode: the `Ledger`, and its JSON form.

`_shares` and `_lending` explain the numbers. Processes of different releases share one ledger. Each ignores the
keys that it does not know, and drops them when it writes. So a new key must be optional, and safe to lose.
"""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

KEEP_S: Final = 10.0
"""Seconds after which the share of a silent copy is given to others: as long as the default session of a client."""

DRIFT: Final = 1.01
"""Factor on the lifetime of a znode, for a cell whose clock runs faster than the clocks of its clients."""


class Portion(NamedTuple):
    """One process's part of the limit, and its demand.

    Attributes:
        rate: permits that it gains a second.
        hold: maximum number of unused permits that it keeps.
        want: permits a second that it would use.
        need: permits that its first waiting call asks for. With `need > hold` the copy waits for a share.
        place: its place in the line of the copies that wait for a share; 0 if it has one.
        serial: rises with every write of the copy, so that others see that it lives.
    """

    rate: float = 0.0
    hold: float = 0.0
    want: float = 0.0
    need: float = 0.0
    place: int = 0
    serial: int = 0


class Mark(NamedTuple):
    """The time of the ledger's last change, in seconds, on two independent clocks: a process's and the cell's."""

    own: float
    cell: float


class Pause(NamedTuple):
    """A pause of all processes: its sequence number, and the seconds that remained at the last write."""

    number: int = 0
    left: float = 0.0


class Terms(NamedTuple):
    """The rate and burst that one process was given, and the two clocks of a `Mark` at its last write."""

    rate: float
    burst: float
    own: float
    cell: float


class Loan(NamedTuple):
    """Permits per second that go from a share to the free permits, until either of two clocks shows the end."""

    rate: float
    end_time: float
    end_cell: float

    def left(self, time: float, cell: float) -> float:
        """Return the seconds that remain at a moment, which is given on the ledger's clock and on the cell's."""
        return max(0.0, min(self.end_time - time, self.end_cell - cell))


@dataclass(frozen=True)
class Lending:
    """The part of the ledger that `_lending` maintains.

    Attributes:
        epoch: the version of the znode at which the ledger's clock was started.
        time: of the ledger's last change, on that clock.
        owed_s: seconds before that change whose free permits have not been added yet.
        backlog: permits that calls have asked for beyond the rate.
        loans: by the name of the copy.
    """

    epoch: int
    time: float = 0.0
    owed_s: float = 0.0
    backlog: float = 0.0
    loans: Mapping[str, Loan] = field(default_factory=dict)


NO_PAUSE: Final = Pause()


@dataclass(frozen=True)
class Ledger:
    """The content of the znode.

    Attributes:
        rate: permits a second for all copies together.
        burst: maximum number of unused permits of all copies together.
        free: unused permits that no copy holds.
        mark: tells a new copy how old the ledger is; None right after it was created.
        line: the highest place that was ever given in the line.
        pause: the last pause.
        copies: by the name of the copy.
        terms: by the name of the copy. A stored ledger may lack them, and the following attributes as well.
        ttl: seconds for which the znode is known to outlive a write.
        is_swept: whether clients may delete the znode, because it was created without the time to live that it should have.
        lending: None right after the ledger was created, and if the stored ledger lacks it.
    """

    rate: float
    burst: float
    free: float
    mark: Mark | None = None
    line: int = 0
    pause: Pause = NO_PAUSE
    copies: Mapping[str, Portion] = field(default_factory=dict)
    terms: Mapping[str, Terms] = field(default_factory=dict)
    ttl: float = 0.0
    is_swept: bool = False
    lending: Lending | None = None

    @property
    def lifetime(self) -> float:
        """Seconds without a write after which no share is valid, no pause lasts, and the limit is full again."""
        return _lifetime(self.rate, self.burst, self.pause.left)

    @property
    def unshared(self) -> float:
        """The part of the rate that no copy has."""
        return max(0.0, self.rate - sum(portion.rate for portion in self.copies.values()))

    @property
    def free_max(self) -> float:
        """The part of the burst that no copy may hold."""
        return self.burst - sum(portion.hold for portion in self.copies.values())

    def aged(self, seconds: float) -> Ledger:
        """Return it with the free permits that have come in this time: the rate that is lent, or that no copy has."""
        free = self.free + self.unshared * seconds + self._lent_in(seconds)
        return replace(self, free=max(0.0, min(self.free_max, free)))

    def _lent_in(self, seconds: float) -> float:
        if self.lending is None or self.mark is None:
            return 0.0
        time, cell = self.lending.time, self.mark.cell
        return sum(loan.rate * min(seconds, loan.left(time, cell)) for loan in self.lending.loans.values())

    def encode(self) -> bytes:
        """Return the bytes of the znode."""
        document = {
            "limit": [self.rate, self.burst],
            "free": round_down(self.free),
            "mark": self.mark and [round(clock, 6) for clock in self.mark],
            "line": self.line,
            "pause": [self.pause.number, round(self.pause.left, 3)],
            "copies": {name: [round_down(number) for number in portion] for name, portion in self.copies.items()},
            "terms": {name: terms for name, terms in self.terms.items() if name in self.copies},
            "ttl": self.ttl,
            "swept": self.is_swept,
        }
        if (lending := self.lending) is not None:
            document["lending"] = {
                "clock": [lending.epoch, round(lending.time, 6), round_down(lending.owed_s)],
                "backlog": round(lending.backlog, 3),
                "loans": {name: [round_down(number) for number in loan] for name, loan in lending.loans.items()},
            }
        return json.dumps(document, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> Ledger:
        """Read the bytes of the znode.

        Raises:
            ValueError: they are no ledger.
        """
        try:
            document = json.loads(data)
            rate, burst = map(float, document["limit"])
            mark, (pause, left) = document["mark"], document["pause"]
            return cls(
                rate,
                burst,
                float(document["free"]),
                mark=None if mark is None else Mark(*map(float, mark)),
                line=int(document["line"]),
                pause=Pause(int(pause), float(left)),
                copies={
                    str(name): Portion(float(a), float(b), float(c), float(d), int(place), int(serial))
                    for name, (a, b, c, d, place, serial) in document["copies"].items()
                },
                terms={name: Terms(*map(float, terms)) for name, terms in document.get("terms", {}).items()},
                ttl=float(document.get("ttl", _lifetime(rate, burst, 0.0))),
                is_swept=document.get("swept") is True,
                lending=_decode_lending(document["lending"]) if "lending" in document else None,
            )
        except (KeyError, TypeError, AttributeError, ZeroDivisionError) as error:
            raise ValueError(f"not a limit: {error!r}") from None


def _decode_lending(document: Mapping[str, Any]) -> Lending:
    epoch, time, owed_s = document["clock"]
    loans = {str(name): Loan(*map(float, loan)) for name, loan in document["loans"].items()}
    return Lending(int(epoch), float(time), float(owed_s), float(document["backlog"]), loans)


def _lifetime(rate: float, burst: float, pause: float) -> float:
    return max(KEEP_S + DRIFT * burst / rate, DRIFT * pause + 1.0)


def round_down(number: float) -> float:
    """Round down to a millionth, so that the sum of all shares cannot rise by rounding."""
    return math.floor(number * 1e6) / 1e6
