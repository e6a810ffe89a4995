"""Lends a key to a transaction. A loan is an internal write whose response stays open for as long as the key is lent.

the borrower                    the owner of the key
------------------------------  ---------------------------------------------------------------------------
POST /.synod/functions/.lend    waits for the key like any write, loads it, and responds with a `Loan`
disconnects, saying "settled"   passes the key on: no commit with this loan is in flight, and none will follow
anything else                   revokes the loan in the store, and only then passes the key on
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Final, NamedTuple

from synod.base import NotApplied, SynodError
from synod.framework.service.asgi import Problem, Receive, Scope, Send
from synod.framework.service.peers import FUNCTIONS_PREFIX, SETTLED, InstanceMonitor
from synod.framework.service.routes import Keyed
from synod.framework.shards import WAIT_S, Busy, Holder, Ownership, Run, current_run, shard_of
from synod.framework.state import Loan, Store, cause_of

LEND_PATH: Final = FUNCTIONS_PREFIX + ".lend"
"""0.4.0 rejects this path as an unknown function."""

LOAN_HEADER: Final = b"loan"

_RETRY_S: Final = 0.1


class LoanRequest(NamedTuple):
    """What a borrower asks for.

    Attributes:
        key: the key.
        borrower: the name of the borrowing instance.
        busy: what to do if the key is in use.
        wait_s: the longest wait for the key; None for the default, which is extended while the queue moves.
        hold_s: after this time, the lender revokes the loan.
    """

    key: str
    borrower: str
    busy: Busy
    wait_s: float | None
    hold_s: float

    @classmethod
    def of(cls, scope: Scope) -> LoanRequest:
        """Read the header of a request, or raise `Problem`. Later versions may append fields."""
        try:
            return cls(*json.loads(dict(scope["headers"])[LOAN_HEADER])[: len(cls._fields)])
        except (KeyError, TypeError, ValueError):
            raise Problem(400, "the request does not name a key to borrow") from None

    @property
    def keyed(self) -> Keyed:
        """The options of the write that holds the key for the borrower."""
        return Keyed("", self.busy, WAIT_S if self.wait_s is None else self.wait_s, self.hold_s, read_only=True)


async def lend(
    ownership: Ownership,
    store: Store,
    load: Callable[[Run], Awaitable[Loan]],
    borrower: str,
    receive: Receive,
    _scope: Scope,
    _buffered_receive: Receive,
    send: Send,
) -> None:
    """Lend the key that the current run holds. `receive` is the server's own, because the buffered one costs a task."""
    run = current_run()
    try:
        loan = await load(run)
    except SynodError as error:
        is_key_lost = type(error) is NotApplied  # the borrower then asks the next owner, as after a broken link
        raise Problem(503, cause_of(error), applied=is_key_lost, retry_after_s=1) from None
    turn, is_settled = run.turn, False
    assert turn is not None
    turn.is_answered = True  # the borrower responds before the loan ends, which must not cause a 409 with busy="refuse"
    # A borrower that was replaced cannot commit, because it loses the fence of its own key.
    monitor = InstanceMonitor(ownership.directory, borrower, lambda: turn.cancel(f"{borrower} has left"), lambda: True)
    try:
        head = json.dumps([len(loan.state), loan.token, loan.terms]).encode()
        await send({"type": "http.response.start", "status": 200, "headers": [(LOAN_HEADER, head)]})
        await send({"type": "http.response.body", "body": loan.state, "more_body": True})
        is_settled = (await receive()).get(SETTLED, False)
    finally:
        monitor.stop()
        if not is_settled:
            _revoke(ownership, store, run, loan)
    await send({"type": "http.response.body", "body": b""})


def _revoke(ownership: Ownership, store: Store, run: Run, loan: Loan) -> None:
    """Block the key until the loan is void. This does not wait, so no cancellation can skip it."""
    queue = ownership.shards[shard_of(run.key, len(ownership.shards))].queue
    queue.block(run.key, LEND_PATH, Holder("an interrupted transaction", run.since), lambda: None)
    cell = ownership.directory.cell

    async def revoke() -> None:
        while not cell.is_closed:
            try:
                await store.revoke(loan)
            except SynodError:
                await asyncio.sleep(_RETRY_S)
            else:
                queue.unblock(run.key, LEND_PATH)
                return

    if not cell.is_closed:
        Context().run(cell.run_in_background, revoke())
