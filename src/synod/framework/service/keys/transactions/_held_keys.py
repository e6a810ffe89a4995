"""The keys that one attempt of a transaction has borrowed, and the order that rules out a deadlock.

A transaction waits only for a key that sorts after all keys that it holds, so no cycle can form. If another key is busy,
the transaction gives up all keys, including its own, and restarts. The next attempt takes the keys that it knows in order,
before its handler runs. Each restart learns a key, so contention restarts a transfer between two keys at most once.

A running handler may also hold a thread or a pooled connection, which the holder of the key is waiting for. These have no
order. So a handler waits only briefly even for a higher key, and does any longer wait after a restart, when it holds neither.

If an owner is lost before it lends a key, its successor is asked without a restart. The handler has seen nothing of
that key.
"""

from typing import Final

from synod.base import NotApplied
from synod.framework.runs import is_creation_key
from synod.framework.service.kinds import PATIENCE_S
from synod.framework.service.routes import Keyed
from synod.framework.shards import EXTENSION_S, WAIT_S
from synod.framework.state.commit import Loan

from ._borrowing import Borrower, Borrowing, LenderLost

LENDERS_MAX: Final = 3
"""How many owners of a key are asked, if each of them is lost before it responds."""

_WITHOUT_WAITING: Final = Keyed("", "refuse", 0.0)

_WITHOUT_RESTART: Final = (
    "This may be a deadlock, because a handler cannot restart after Run.save(), synod.fenced or a write to another "
    'service, or with busy="replace". Await all keyed functions first, or use send().'
)


class MustNotWait(Exception):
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
        self._unavailable: dict[str, NotApplied] = {}

    async def take_known(self, *, is_own_key_held: bool) -> None:
        """Borrow the known keys that sort before the write's own key, or, once that is held, those after it."""
        for key, keyed in sorted(self.known.items()):
            if (key > self._own_key) == is_own_key_held:
                try:
                    await self._take(key, keyed)
                except NotApplied as error:  # the handler may catch it, or may not need the key this time
                    self._unavailable[key] = error

    async def use(self, key: str, keyed: Keyed, *, may_restart: bool) -> Loan:
        """Hold a key until `release`.

        Raises:
            MustNotWait: the transaction must restart.
            NotApplied: the key did not become free.
        """
        if key in self._unavailable:
            raise self._unavailable.pop(key)
        if key not in self._held:
            if keyed.busy == "wait":
                await self._take_in_order(key, keyed, may_restart=may_restart)
            else:  # this never waits for the key's holder to finish its work
                await self._take(key, keyed)
        loan = self.used[key] = self._held[key].granted.result()
        return loan

    async def _take_in_order(self, key: str, keyed: Keyed, *, may_restart: bool) -> None:
        is_in_order = key > max([self._own_key, *self._held])
        self.known[key] = keyed
        if may_restart:
            keyed = Keyed("", "wait", min(keyed.wait_s, PATIENCE_S)) if is_in_order else _WITHOUT_WAITING
        try:
            await self._take(key, keyed)
        except NotApplied as error:
            if may_restart:
                raise MustNotWait from None
            raise (error if is_in_order else NotApplied(f"{error} {_WITHOUT_RESTART}")) from None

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
