"""Copies that divide a limit without sockets, with clocks of their own, and a judge for every permit that they take."""

from synod.client.limits._ledger import Ledger, Mark
from synod.client.limits._shares import Demand, Share

RATE, BURST = 4.0, 6.0
COPIES = 3
JUMP_S = 600.0


class World:
    """One znode and several copies; each answer may be late or lost, and each copy takes all that it can.

    The copies count no calls, so they lend as much as they ever would. Each knows the cell's clock within `errors_s`.
    """

    def __init__(self, *, cell_jumps: bool, errors_s=((0.0, 0.0),) * COPIES) -> None:
        self.errors_s = errors_s
        self.now = 0.0
        self.ledger, self.version, self.written_at = Ledger(RATE, BURST, BURST), 0, 0.0
        self.cell_jumps = cell_jumps
        self.jumped = {"cell": 0.0, "own": 0.0}
        self.born = 0
        self.copies = [self.start() for _ in range(COPIES)]
        self.sent: dict[int, tuple[Ledger, int] | None] = {}
        self.level = 0.0  # of a bucket that leaks at the limit's rate: it overflows if any span of time has too much
        self.level_at = 0.0
        self.taken = 0
        self.in_use = [0] * COPIES  # what each copy may give back
        self.returned = 0.0

    def start(self) -> Share:
        self.born += 1
        return Share(f"copy-{self.born}", RATE, BURST)

    def clock(self, copy: int) -> float:
        return self.now + 100.0 * copy

    def clocks(self, copy: int) -> dict[str, Mark]:
        own, cell, (late, early) = self.now + self.jumped["own"], self.now + self.jumped["cell"], self.errors_s[copy]
        return {"clocks": Mark(own, cell - late), "stamp": Mark(own, cell + early)}

    def take(self, copy: int, number: int) -> None:
        while self.copies[copy].take(number, self.clock(copy)):
            self.level = max(0.0, self.level - RATE * (self.now - self.level_at)) + number
            self.level_at = self.now
            self.taken += number
            self.in_use[copy] += number
            over = max(0.0, self.level - BURST)
            assert over <= self.returned + 1e-3, f"{self.level} at {self.now}"
            self.level -= over
            self.returned -= over

    def give_back(self, copy: int, number: int) -> None:
        number = min(number, self.in_use[copy])
        self.copies[copy].give_back(number, self.clock(copy))
        self.in_use[copy] -= number
        self.returned += number

    def send(self, copy: int, number: int, *, want: float = RATE) -> None:
        if self.sent.get(copy) is None:
            demand = Demand(want, number, number * 2 if want else number)
            new = self.copies[copy].plan(self.ledger, self.version, demand, self.clock(copy), **self.clocks(copy))
            self.sent[copy] = None if new is None else (Ledger.decode(new.encode()), self.version)

    def arrive(self, copy: int, *, answered: bool) -> None:
        """The cell gets the write of a copy, and applies it if no other came between."""
        sent = self.sent.pop(copy, None)
        if sent is None:
            return
        is_applied = sent[1] == self.version
        if is_applied:
            self.ledger, self.version = sent[0], self.version + 1
            held = sum(portion.hold for portion in self.ledger.copies.values())
            assert held + self.ledger.free <= BURST + 1e-6
            assert sum(portion.rate for portion in self.ledger.copies.values()) <= RATE + 1e-6
        if not answered:
            self.copies[copy].unknown()
        elif is_applied:
            self.copies[copy].applied(self.version, self.clock(copy))
        else:
            self.copies[copy].refused(self.clock(copy))

    def look(self, *copies: int, need: int = 1, want: float = RATE) -> None:
        for copy in copies:
            self.send(copy, need, want=want)
            self.arrive(copy, answered=True)

    def release(self, copy: int) -> None:
        if self.sent.get(copy) is None:
            new = self.copies[copy].release(self.ledger, self.version, self.clock(copy), **self.clocks(copy))
            if new is not None:
                self.ledger, self.version = new, self.version + 1
