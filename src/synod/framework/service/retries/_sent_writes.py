"""Keeps synod from repeating a transaction that has sent a write through `Transport`, which no rollback undoes.

Before the first such write, the owner stores a mark under the transaction's idempotency key. An attempt that synod has resent
does not run if it finds the mark. A client's own retry ignores the mark, because its client has asked for that retry.

The mark is a record of its own, with the short lifetime of a generated key.
"""

import asyncio
from typing import Final

from synod.base import OutcomeUnknown
from synod.framework.http.asgi import Problem
from synod.framework.runs import GENERATED_KEY_PREFIX, Run
from synod.framework.service.kinds import Write
from synod.framework.state.commit import EntryLoader

from ._lifetime import request_id

_PREFIX: Final = GENERATED_KEY_PREFIX + "sent-"
_MARK: Final = b'["sent"]\n'

_REPEAT: Final = (
    "an earlier attempt has sent a write to another service, so the request was not run again. That write may have been "
    "applied, even if this service has saved nothing."
)


class SentWrites:
    """The mark of one attempt, which holds its key and has an idempotency key."""

    def __init__(self, store: EntryLoader, write: Write, run: Run, session_timeout_s: float) -> None:
        self._store, self._run, self._is_resent = store, run, write.is_resent
        self._mark = request_id(f"{_PREFIX}{run.idempotency_key}", write, session_timeout_s)
        self._saving: asyncio.Task[None] | None = None

    async def check(self) -> None:
        """Raise `Problem` if this attempt must not run, or `SynodError` if the store did not respond."""
        if self._is_resent and (await self._store.load(self._run.key, self._run, self._mark)).response is not None:
            raise Problem(502, _REPEAT, applied=True)

    async def mark(self) -> None:
        """Store the mark, once, or raise `SynodError`."""
        self._saving = self._saving or asyncio.create_task(self._save())
        await asyncio.shield(self._saving)

    async def _save(self) -> None:
        entry = await self._store.load(self._run.key, self._run, self._mark)
        if entry.response is not None and self._is_resent:  # in PostgreSQL, a former owner can still save
            raise OutcomeUnknown(_REPEAT)
        await entry.save(None, _MARK)  # also over an earlier mark, which may be about to expire
