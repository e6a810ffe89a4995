"""The keys that one attempt of a transaction has borrowed, and the order that rules out a deadlock.

A transaction waits only for a key that sorts after all keys that it holds, so no cycle can form. If another key is busy,
the transaction gives up all keys, including its own, and restarts. The next attempt takes the keys that it knows in order.
Each restart learns a key, so contention restarts a transfer between two keys at most once.
"""

from __future__ import annotations

from typing import Final

from synod.base import NotApplied
from synod.framework.service.routes import Keyed
from synod.framework.shards import EXTENSION_S, WAIT_S, is_creation_key
from synod.framework.state import Loan

from ._borrowing import Borrower, Borrowing, LenderLost

LENDERS_MAX: Final = 3
"""How many owners of a key are asked, if each of them is lost before it responds."""

_WITHOUT_WAITING: Final = Keyed("", "refuse", 0.0)


class OutOfOrder(Exception):
    """A key is busy, and waiting for it could cause a deadlock."""


class HeldKeys:
    """The loans of one attempt. Its methods must not run concurrently, except for `release`.

    Args:
        borrower: the local instance.
        own_key: the key of the write.
        chain: the keys that the write's callers hold.
        run_s: the write's time limit.
        known: the keys that earlier attempts have used, with the options of their functions.

    Attributes:
        used: the loans that the handler has seen, and that the commit must therefore check.
    """

    def __init__(
        self, borrower: Borrower, own_key: str, chain: tuple[str, ...], run_s: float, known: dict[str, Keyed]
    ) -> None:
        self.used: dict[str, Loan] = {}
        self.known = known
        self._borrower = borrower
        self._own_key = "" if is_creation_key(own_key) else own_key  # no transaction waits for the key of a creation
        self._chain = chain
        self._hold_s = run_s + WAIT_S + EXTENSION_S
        self._held: dict[str, Borrowing] = {}

    async def take_lower_keys(self) -> None:
        """Borrow the known keys that sort before the write's own key, which it must not hold yet."""
        for key, keyed in sorted(self.known.items()):
            if key < self._own_key:
                await self._take(key, keyed)

    async def use(self, key: str, keyed: Keyed, *, may_restart: bool) -> Loan:
        """Hold a key until `release`.

        Raises:
            OutOfOrder: the transaction must restart.
            NotApplied: the key did not become free.
        """
        if keyed.busy == "wait":  # the other options never wait for a key's holder to finish its work
            self.known[key] = keyed
        for lower in sorted(self.known.keys() - self._held.keys()):
            if lower < key:
                await self._take_in_order(lower, self.known[lower], may_restart=may_restart)
        if key not in self._held:
            await self._take_in_order(key, keyed, may_restart=may_restart)
        loan = self.used[key] = self._held[key].granted.result()
        return loan

    async def _take_in_order(self, key: str, keyed: Keyed, *, may_restart: bool) -> None:
        may_wait = key > max([self._own_key, *self._held]) or keyed.busy != "wait" or not may_restart
        try:
            await self._take(key, keyed if may_wait else _WITHOUT_WAITING)
        except NotApplied:
            if not may_wait:
                raise OutOfOrder from None
            self.known.pop(key, None)  # the handler may continue without it
            raise

    async def _take(self, key: str, keyed: Keyed, lenders_left: int = LENDERS_MAX) -> None:
        borrowing = self._held[key] = self._borrower.borrow(key, keyed, self._chain, self._hold_s)
        try:
            await borrowing.granted
        except BaseException as error:
            is_wanted = self._held.pop(key, None) is not None
            borrowing.give_back(is_settled=True)
            if not (is_wanted and isinstance(error, LenderLost) and lenders_left > 1):
                raise
            await self._take(key, keyed, lenders_left - 1)
        if key not in self._held:
            raise NotApplied(f"the transaction ended while it waited for {key}")

    def release(self, *, is_settled: bool) -> None:
        """Give all keys back. `is_settled` promises that no commit with their loans can be applied from now on."""
        self.used = {}
        while self._held:
            self._held.popitem()[1].give_back(is_settled=is_settled)
