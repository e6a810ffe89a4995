"""The callers of `_bank_app`, and the audit of the money."""

import contextlib
import json
import random
from collections import Counter
from typing import Final

from ._state_load import Caller, Ledger, measure_callers, write_each_key
from .peers import Peer

CALLERS: Final = 16


class Payer(Caller):
    """A connection that transfers one unit between random accounts. Its ledger's keys are pairs of payer and payee."""

    def next(self) -> bytes:
        payer, payee = random.sample(range(self.ledger.keys), 2)
        return self.post((payer, payee), b"/items/%d/pay?to=%d" % (payer, payee))


class Books:
    """What the callers know about one bank.

    Attributes:
        transfers: a ledger for each number of accounts among which money was moved.
    """

    def __init__(self, accounts: int) -> None:
        self.deposits = Ledger(accounts)
        self.transfers: dict[int, Ledger] = {}

    @property
    def failures(self) -> int:
        return sum((ledger.sent - ledger.acknowledged).total() for ledger in (self.deposits, *self.transfers.values()))

    def check(self, balances: list[int]) -> None:
        """Compare the balances with the ledgers. A failed request may have been applied, but only as a whole.

        Raises:
            RuntimeError: money was lost or created, or is in the wrong account.
        """
        lowest, highest = Counter(self.deposits.acknowledged), Counter(self.deposits.sent)
        if not lowest.total() <= sum(balances) <= highest.total():
            raise RuntimeError(
                f"the bank holds {sum(balances)}, but {lowest.total()} of {highest.total()} deposits were acknowledged"
            )
        for ledger in self.transfers.values():
            for (payer, payee), sent in ledger.sent.items():
                acknowledged = ledger.acknowledged[payer, payee]
                lowest.update({payer: -sent, payee: acknowledged})
                highest.update({payer: -acknowledged, payee: sent})
        for account, balance in enumerate(balances):
            if not lowest[account] <= balance <= highest[account]:
                raise RuntimeError(f"account {account} holds {balance}, not {lowest[account]} to {highest[account]}")


def audit(front: Peer, books: Books) -> None:
    """Deposit into each account once more, and check the balances in the responses."""
    write_each_key(front, books.deposits)
    books.check([json.loads(body)["count"] for _, body in sorted(books.deposits.reported.items())])


def measure(front: Peer, books: Books, among: int | None, seconds: float) -> dict[str, float]:
    """Load all instances for one turn, with transfers among so many accounts, or with deposits if `among` is None."""
    ledger = books.deposits if among is None else books.transfers.setdefault(among, Ledger(among))
    kind = Caller if among is None else Payer
    with contextlib.ExitStack() as stack:
        ports = (front.ports[number % len(front.ports)] for number in range(CALLERS))
        callers = [stack.enter_context(contextlib.closing(kind(port, ledger))) for port in ports]
        return measure_callers(front, ledger, callers, warm_s=seconds / 4, measure_s=seconds)
