"""The record of a write that has an idempotency key and holds its key: where it is stored, and whether it answers a retry."""

from __future__ import annotations

from synod.framework.keys.retries import CURRENT_CALLS, ReadsFirst, earlier_result, renew, with_later_changes
from synod.framework.keys.state import Stage
from synod.framework.service.asgi import Send
from synod.framework.service.kinds import Write
from synod.framework.service.routes import KeyTable
from synod.framework.shards import Run
from synod.framework.state.commit import Entry, EntryLoader

from ._lifetime import Lifetime, request_id
from ._stored_response import Fingerprint, StoredResponse, fingerprint_of


class RetryRecord:
    """The record of one run.

    Attributes:
        request: its name and its lifetime.
        fingerprint: what it says about the write.
        calls: the ids of the write's own calls.
    """

    __slots__ = ("_run", "_store", "_write", "calls", "fingerprint", "request")

    def __init__(self, store: EntryLoader, write: Write, run: Run, session_timeout_s: float) -> None:
        assert run.idempotency_key is not None
        self._store, self._write, self._run = store, write, run
        calls, content = CURRENT_CALLS.get(), run.fingerprint or ""
        short = calls.own.fingerprint if calls and calls.own else content[:16]
        self.calls = calls
        self.request = request_id(run.idempotency_key, write, session_timeout_s, is_call=run.is_call)
        self.fingerprint = Fingerprint(fingerprint_of(content, write.headers), short, run.idempotency_key)

    def with_reads(self, entry: Entry) -> Entry:
        """Return an entry that first stores the results that the write carries, if there are any."""
        if self.calls is None or not self.calls.carried:
            return entry
        return ReadsFirst(entry, self._store, self._run, self.request, self.calls.carried)

    async def find(self, entry: Entry, table: KeyTable) -> StoredResponse | None:
        """Return the record that answers a retry, or None if the write must run.

        Raises:
            Problem: the write can neither run nor get its response.
            SynodError: the store did not respond.
        """
        store, run, request = self._store, self._run, self.request
        record = None if entry.response is None else StoredResponse.of(entry.response, self.fingerprint.idempotency_key)
        if self.calls is None or (call := self.calls.own) is None:
            if record is not None:
                record.check(self.fingerprint)
            return record
        if isinstance(entry, Stage) and (call.position or record):  # the results of related calls are read below
            await entry.confirm()
        record = await earlier_result(store, run, request, call, self.fingerprint, record)
        return None if record is None else await with_later_changes(store, run, request, call, table, record)

    async def replay(self, record: StoredResponse, send: Send) -> None:
        """Respond with what `find` has returned. It raises the same errors."""
        self._run.note_state_used()
        if self._run.is_call and Lifetime.of(self._write).is_renewed:
            await renew(self._store, self._run, self.request, record)
        await record.replay(send)
