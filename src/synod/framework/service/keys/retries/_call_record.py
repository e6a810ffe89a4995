"""The stored result of a keyed function's call: whether it answers a retry, and what is stored before it."""

from synod.framework.http.asgi import Send
from synod.framework.runs import Run
from synod.framework.service.keys.state import Stage
from synod.framework.service.kinds import Write
from synod.framework.service.retries import Lifetime, RetryRecord, StoredResponse
from synod.framework.service.routes import KeyTable
from synod.framework.state.commit import Entry, EntryLoader

from ._call_ids import current_calls
from ._read_results import ReadsFirst
from ._stored_result import earlier_result, renew, with_later_changes


class KeyedRecord:
    """The `RetryRecord` of a write that holds a key. Only a call with an id needs more than `retry` does."""

    __slots__ = ("_ids", "_run", "_store", "_write", "retry")

    def __init__(self, store: EntryLoader, write: Write, run: Run, session_timeout_s: float) -> None:
        self._store, self._write, self._run = store, write, run
        ids = self._ids = current_calls() if write.kind == "call" else None
        self.retry = RetryRecord(write, run, session_timeout_s, ids.own.fingerprint if ids and ids.own else None)

    def with_reads(self, entry: Entry) -> Entry:
        """Return an entry that first stores the results that the write carries, if there are any."""
        if self._ids is None or not self._ids.carried:
            return entry
        return ReadsFirst(entry, self._store, self._run, self.retry.request, self._ids.carried)

    async def find(self, entry: Entry, table: KeyTable) -> StoredResponse | None:
        """Return the record that answers a retry, or None if the write must run.

        Raises:
            Problem: the write can neither run nor get its response.
            SynodError: the store did not respond.
        """
        if self._ids is None or (call := self._ids.own) is None:
            return self.retry.find(entry)
        store, run, request, record = self._store, self._run, self.retry.request, self.retry.stored(entry)
        if isinstance(entry, Stage) and (call.position or record):  # the results of related calls are read below
            await entry.confirm()
        record = await earlier_result(store, run, request, call, self.retry.fingerprint, record)
        return None if record is None else await with_later_changes(store, run, request, call, table, record)

    async def replay(self, record: StoredResponse, send: Send) -> None:
        """Respond with what `find` has returned. It raises the same errors."""
        if self._run.is_call and Lifetime.of(self._write).is_renewed:
            self._run.note_state_used()
            await renew(self._store, self._run, self.retry.request, record)
        await self.retry.replay(record, send)
