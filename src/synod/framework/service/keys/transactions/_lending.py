"""Lends a key to a transaction. A loan is a write that holds the key until its borrower is done.

For a borrower in another instance, its response stays open for that long.

the borrower                    the owner of the key
------------------------------  ---------------------------------------------------------------------------
POST /.synod/functions/.lend    waits for the key like any write, loads it, and responds with a `Loan`
disconnects, saying "settled"   passes the key on: no commit with this loan is in flight, and none will follow
anything else                   revokes the loan in the store, and only then passes the key on
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from synod.base import NotApplied, SynodError
from synod.client._internal import start_task
from synod.formats.services import shard_of
from synod.framework.http.asgi import Problem, Receive, Send
from synod.framework.http.peers import SETTLED, InstanceMonitor
from synod.framework.runs import Run, current_run
from synod.framework.service.kinds import LEND_PATH, LOAN_HEADER
from synod.framework.shards import Holder, Ownership
from synod.framework.state import cause_of
from synod.framework.state.commit import Loan, Store

type Hold = Callable[[Loan], Awaitable[bool]]
"""Passes a loan to its borrower, and returns at its end whether the borrower has settled it."""

_RETRY_S: Final = 0.1


async def lend(ownership: Ownership, store: Store, load: Callable[[Run], Awaitable[Loan]], hold: Hold) -> None:
    """Lend the key that the current run holds."""
    run = current_run()
    try:
        loan = await load(run)
    except SynodError as error:
        is_key_lost = type(error) is NotApplied  # the borrower then asks the next owner, as after a broken link
        raise Problem(503, cause_of(error), applied=is_key_lost, retry_after_s=1) from None
    execution, is_settled = run.execution, False
    assert execution is not None
    # The borrower responds before the loan ends, which must not cause a 409 with busy="refuse".
    execution.is_answered = True
    try:
        is_settled = await hold(loan)
    finally:
        if not is_settled:
            _revoke(ownership, store, run, loan)


async def lend_to_peer(
    ownership: Ownership,
    store: Store,
    load: Callable[[Run], Awaitable[Loan]],
    borrower: str,
    receive: Receive,
    send: Send,
) -> None:
    """Lend to another instance. `receive` is the server's own, because the buffered one costs a task."""
    execution = current_run().execution
    assert execution is not None
    cancel = partial(execution.cancel, f"{borrower} has left")

    async def hold(loan: Loan) -> bool:
        # A borrower that was replaced cannot commit, because it loses the fence of its own key.
        monitor = InstanceMonitor(ownership.directory, borrower, cancel, lambda: True)
        try:
            head = json.dumps([len(loan.state), loan.token, loan.terms]).encode()
            await send({"type": "http.response.start", "status": 200, "headers": [(LOAN_HEADER, head)]})
            await send({"type": "http.response.body", "body": loan.state, "more_body": True})
            return bool((await receive()).get(SETTLED))
        finally:
            monitor.stop()

    await lend(ownership, store, load, hold)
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
        start_task(cell, "the revocation of a loan", revoke())
