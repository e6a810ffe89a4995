"""Runs the writes and the tasks of a service with only tables. Start with `TableSaver.write`.

A stored response is read before the handler runs. Reading it later would save a round trip, but every retry would run
its handler.
"""

from functools import partial

from synod.base import SynodError
from synod.framework.http.asgi import Send
from synod.framework.runs import current_run
from synod.framework.service.kinds import Handler, Write
from synod.framework.service.retries import CURRENT_CALLS, RetryRecord
from synod.framework.service.transactions import Progress
from synod.framework.state.saves import Saves
from synod.framework.tables import RequestTransactions

from ._errors import problem_of
from ._response import SavingResponse
from ._storage import Storage, begin_delivery, respond_as_delivered
from ._table_attempt import TableAttempt


class TableSaver:
    """The `Saver` for tables, which describes its methods. `transactions` opens the transaction of each attempt."""

    def __init__(self, storage: Storage, transactions: RequestTransactions) -> None:
        self._storage, self._transactions = storage, transactions

    def new_attempt(self, write: Write) -> TableAttempt:  # noqa: ARG002 -- all writes begin alike
        return TableAttempt(Progress())

    async def write(self, write: Write, handler: Handler, send: Send, attempt: TableAttempt | None = None) -> None:
        assert attempt is not None, "every request on tables is a transaction"
        storage, run, retry = self._storage, current_run(), None
        if run.idempotency_key is not None:
            retry = RetryRecord(write, run, storage.session_timeout_s)
        try:
            entry = await self._transactions.load(run.key, run, None if retry is None else retry.request)
            attempt.begin(run, entry)
            if retry is not None:
                if (stored := retry.find(entry)) is not None:
                    await retry.replay(stored, send)
                    return
                await storage.guard_sent_writes(write, attempt)
        except SynodError as error:  # an earlier attempt is not this attempt's concern: see `Forwarder.after_attempts`
            raise problem_of(storage.service, error, is_applied=False) from None
        saves = Saves(run.key, attempt, storage.outbox)
        fingerprint, calls = (retry.fingerprint, retry.calls) if retry else (None, None)
        response = SavingResponse(write.app, saves, send, run, attempt, fingerprint, calls)
        run.attach_saver(partial(response.save_now, storage.loop))
        try:
            await storage.call_with_tables(handler, response)
        finally:
            run.note_state_used()
            storage.end_write(write, run, response)

    async def deliver(self, write: Write, handler: Handler, send: Send, attempt: TableAttempt | None = None) -> None:
        storage, run = self._storage, current_run()
        try:
            entry = await self._transactions.load_for_call(run.key, run, begin_delivery(write, run))
        except SynodError as error:
            raise problem_of(storage.service, error, is_applied=False) from None
        if entry is None:
            await respond_as_delivered(send)
            return
        if attempt is not None:
            attempt.begin(run, entry)
        saves = Saves(run.key, attempt or entry, storage.outbox, is_delivery=True)
        await storage.call_with_tables(
            handler, SavingResponse(None, saves, send, run, attempt, None, CURRENT_CALLS.get())
        )
