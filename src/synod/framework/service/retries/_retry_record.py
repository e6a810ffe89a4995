"""The stored response of a write that has an idempotency key: where it is stored, and whether it answers a retry."""

from synod.framework.http.asgi import Send
from synod.framework.runs import Run
from synod.framework.service.kinds import Write
from synod.framework.state.commit import Entry
from synod.framework.tables.orm import wait_for_doubtful_sql

from ._credentials import caller_of, fingerprint_of
from ._lifetime import request_id
from ._request_calls import CURRENT_CALLS
from ._stored_response import Fingerprint, StoredResponse


class RetryRecord:
    """The record of one run. The call of a keyed function passes the `short` fingerprint that its caller has sent.

    Attributes:
        request: its name and its lifetime.
        fingerprint: what it says about the write.
        calls: the write's own calls of keyed functions.
    """

    __slots__ = ("_run", "calls", "fingerprint", "request")

    def __init__(self, write: Write, run: Run, session_timeout_s: float, short: str | None = None) -> None:
        assert run.idempotency_key is not None
        self._run, content = run, run.fingerprint or ""
        self.calls = CURRENT_CALLS.get()
        self.request = request_id(run.idempotency_key, write, session_timeout_s, is_call=run.is_call)
        self.fingerprint = Fingerprint(
            whole=fingerprint_of(content, write.headers),
            request=short or content[:16],
            idempotency_key=run.idempotency_key,
            caller=caller_of(write, run.idempotency_key),
            headers_hash=run.headers_hash,
        )

    def stored(self, entry: Entry) -> StoredResponse | None:
        """Return what an earlier write with this idempotency key has stored."""
        return None if entry.response is None else StoredResponse.of(entry.response, self.fingerprint.idempotency_key)

    def find(self, entry: Entry) -> StoredResponse | None:
        """Return the response for a retry, or None if the write must run.

        Raises:
            Problem: the write can neither run nor get its response.
        """
        if (record := self.stored(entry)) is not None:
            record.check(self.fingerprint)
        return record

    async def replay(self, record: StoredResponse, send: Send) -> None:
        """Respond with what `find` has returned. It raises the same error."""
        self._run.note_state_used()
        await wait_for_doubtful_sql()
        await record.replay(send)
