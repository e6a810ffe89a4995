"""What must hold in `simulated_bank` once no call is pending. The audit sees only responses and the states of accounts."""

from collections import Counter
from dataclasses import dataclass


@dataclass
class Transfer:
    """A request to move 2 units of money, and what its client has learned: "applied", "not applied" or "unknown"."""

    number: int
    kind: str
    source: str
    target: str
    delay_s: float = 0.0
    outcome: str = "not applied"

    @property
    def bookings(self) -> Counter[tuple[str, int]]:
        """The accounts and amounts of the transfer, if it is applied."""
        amounts = (1, 1) if self.kind == "split" else (2,)
        return Counter([(self.source, -2), *((self.target, amount) for amount in amounts)])


def violation_in(transfers: list[Transfer], ledgers: dict[str, list[list[int]]]) -> str | None:
    """Check that money is conserved, and each transfer applied at most once. A ledger lists transfer numbers and amounts."""
    if total := sum(amount for ledger in ledgers.values() for _, amount in ledger):
        return f"money is not conserved: the accounts add up to {total}: {ledgers}"
    for transfer in transfers:
        found = Counter(
            (account, amount)
            for account, ledger in ledgers.items()
            for number, amount in ledger
            if number == transfer.number
        )
        allowed = {"applied": [transfer.bookings], "not applied": [{}], "unknown": [transfer.bookings, {}]}
        if found not in allowed[transfer.outcome]:
            return f"{transfer} has the bookings {sorted(found.elements())}"
    return None
