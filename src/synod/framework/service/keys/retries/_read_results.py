"""Stores the results of calls that changed nothing, once a later call of the same request is about to change something.

    if await balance(user) >= price:    the caller remembers the result
        await debit(user, price)        the call carries that result, and the owner stores it before the debit

Without that, a retry would see the balance after its own debit, and take another branch. Results that no change follows are
never stored. So a rejected request can succeed after a deposit, a stored call can poll, and reading needs no commit and no quota.

Each result is stored where its own call looks for one.

A retry still reads again in two races: if the owner fails between a function's `synod.fenced` block and its return, and if
the retry's call waits in a pipeline behind the first attempt's change, because a pipeline looks up records in advance.
"""

import asyncio
import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from synod.base import NotApplied, OutcomeUnknown
from synod.formats.state import StoredCall
from synod.framework.http.asgi import Message, Send
from synod.framework.runs import Run
from synod.framework.service.retries import RESULT_BYTES_MAX, Fingerprint, record_of
from synod.framework.state import RequestId, unsaved
from synod.framework.state.commit import Entry, EntryLoader

READS: Final = b"call-reads"

KEYS: Final = b"call-keys"
"""In the response to a call: a JSON list that starts with the function's key, under which a result would be stored."""

READ_BYTES_MAX: Final = 32 * 1024
"""Maximum size of the results that one call carries, each with about 160 bytes of names: half the limit of its headers."""


def reporting_key(send: Send, key: str) -> Send:
    """Add the function's key to the response of a call."""

    async def report(message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message["headers"], (KEYS, json.dumps([key]).encode())]}
        await send(message)

    return report


class ReadResult(NamedTuple):
    """The response to a call that changed nothing, with the call's key, idempotency key and `CallId.fingerprint`."""

    key: str
    idempotency_key: str
    fingerprint: str
    body: str


class UnstoredReads:
    """The results that one attempt has read from one service since its last change there.

    Args:
        header: the results that the attempt has received from its own caller.
    """

    def __init__(self, header: bytes = b"[]") -> None:
        self.results = {ReadResult(*fields) for fields in json.loads(header)}
        self._has_overflowed = False

    def add(self, result: ReadResult) -> None:
        """Remember a result, if there is space."""
        if len(json.dumps([*self.results, result])) <= READ_BYTES_MAX:
            self.results = self.results | {result}
        else:
            self._has_overflowed = True

    def headers(self) -> list[tuple[bytes, bytes]]:
        """Return the headers with which a call carries the results."""
        return [(READS, json.dumps(sorted(self.results)).encode())] if self.results else []

    def note_stored(self, header: bytes) -> bool:
        """Forget the results that a change has carried. Return whether some result did not fit."""
        self.results = self.results - UnstoredReads(header).results
        return self._has_overflowed


class ReadsFirst:
    """The `Entry` of a call that carries results. It stores them before anything else.

    If the call's own save then fails, they remain, and lead the retry to the same call.
    """

    def __init__(
        self, entry: Entry, store: EntryLoader, run: Run, request: RequestId, results: Sequence[ReadResult]
    ) -> None:
        self.state = entry.state
        self.response = entry.response
        self._entry = entry
        self._store = store
        self._run = run
        self._request = request
        self._results = results

    async def save(self, state: bytes | None, response: bytes | None, calls: Sequence[StoredCall] = ()) -> None:
        """Store the results, and then save as `Entry.save` does."""
        for error in await asyncio.gather(*map(self._keep, self._results), return_exceptions=True):
            if isinstance(error, OutcomeUnknown):
                raise unsaved(NotApplied, "the store did not confirm the results of earlier calls", retry=True)
            if error is not None:
                raise error
        self._results = ()
        await self._entry.save(state, response, calls)

    async def _keep(self, result: ReadResult) -> None:
        request = self._request._replace(idempotency_key=result.idempotency_key)
        entry = await self._store.load(result.key, self._run, request)
        if entry.response is not None:
            return
        body = result.body.encode()
        start = {"status": 200, "headers": [(b"content-length", b"%d" % len(body))]}
        fingerprint = Fingerprint("", result.fingerprint, result.idempotency_key, headers_hash=self._run.headers_hash)
        try:
            await entry.save(None, record_of(fingerprint, start, body, RESULT_BYTES_MAX))
        except NotApplied:  # concurrent calls of one request carry the same results
            if (await self._store.load(result.key, self._run, request)).response is None:
                raise
