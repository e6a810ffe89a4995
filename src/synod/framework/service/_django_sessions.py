"""The table behind the session engine `synod.django.sessions`, which a service declares if Django's settings name that engine.

A change joins the transaction of its request, so a restart undoes it, and a logout restarts the writes that have read the session.
But Django also sends a session's cookie with an error response, whose transaction is rolled back. Such a request therefore repeats
its changes to sessions in a transaction of their own. Each change checks its conditions again, so none revives a deleted session.
An update is a function of the stored data, so that it can keep what other requests have committed since the session was loaded.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Final

from synod.framework._loops import refuse_event_loop
from synod.framework.state.location import TTL_S_MAX, TTL_S_MIN
from synod.framework.tables import Catalog, Phase, ReadSession, Schema, Table, Transaction

from ._table_functions import as_transaction
from .asgi import layers

ENGINE: Final = "synod.django.sessions"
TEMPLATE: Final = "/django-sessions/{digest}"

DEFAULT_TTL_S: Final = 14 * 86_400
"""The lifetime of a record that an operator writes. The engine gives each record the lifetime of its session."""

Change = Callable[[], bool]


@dataclass
class DjangoSession:
    """A stored session. Its ID is a hash of the session key, because IDs appear in logs, listings and backups."""

    digest: str
    data: str
    expires_at: datetime

    @classmethod
    def of(cls, session_key: str, data: str, expires_at: datetime) -> DjangoSession:
        """Return the record for a session. A naive `expires_at` is in local time, as in Django."""
        return cls(_digest_of(session_key), data, expires_at.astimezone(UTC))

    def remaining_s(self) -> float:
        """Return the time until the session expires."""
        return (self.expires_at - datetime.now(UTC)).total_seconds()

    def lifetime_s(self) -> float:
        """Return how long the store keeps the record. Whole seconds rarely differ between saves, which makes them cheaper."""
        return min(max(math.ceil(self.remaining_s()), TTL_S_MIN), TTL_S_MAX)


Revise = Callable[[str], DjangoSession]
"""Takes a session's stored data, and returns its new record. It runs in a transaction, and may run again."""


@dataclass(frozen=True)
class SessionVersion:
    """A session's data as a request has loaded or saved it, and the transaction in which it did so, if any."""

    data: str
    transaction: Transaction | None

    def is_rolled_back(self) -> bool:
        """Return whether that transaction has ended without a commit."""
        return self.transaction is not None and self.transaction.phase is Phase.ROLLED_BACK


def uses_session_engine(app: object) -> bool:
    """Return whether an application is a Django project whose settings name the engine."""
    handler = getattr(sys.modules.get("django.core.handlers.base"), "BaseHandler", ())
    if not any(isinstance(layer, handler) for layer in layers(app)):
        return False
    return bool(sys.modules["django.conf"].settings.SESSION_ENGINE == ENGINE)


class SessionTable:
    """The sessions of one service. Its methods block, and each change is atomic."""

    def __init__(self, catalog: Catalog, schema: Schema) -> None:
        schema.lifetime_of = DjangoSession.lifetime_s
        self._catalog = catalog
        self._records = Table[DjangoSession](catalog, schema).blocking
        self._transact = as_transaction(catalog, save_session)

    def load(self, session_key: str) -> str | None:
        """Return a session's data, or None. A record can outlive its session, because lifetimes pause in an outage."""
        _check_thread()
        record = self._records.get(_digest_of(session_key))
        return record.data if record is not None and record.remaining_s() > 0 else None

    def version(self, data: str) -> SessionVersion:
        """Return data that the calling code has loaded or saved, with its transaction."""
        return SessionVersion(data, self._catalog.transaction())

    def create(self, record: DjangoSession) -> bool:
        """Store a new session. Return False if its key is in use."""
        return self._apply(partial(self._add, record))

    def update(self, session_key: str, revise: Revise) -> bool:
        """Replace a session with the record that `revise` returns, which may have a new key. Return False if it was deleted."""
        return self._apply(partial(self._replace, _digest_of(session_key), revise))

    def delete(self, session_key: str) -> None:
        """Delete a session, if it exists."""
        self._apply(partial(self._records.delete, _digest_of(session_key)))

    def _add(self, record: DjangoSession) -> bool:
        if self._records.get(record.digest) is not None:
            return False
        self._records.put(record)
        return True

    def _replace(self, digest: str, revise: Revise) -> bool:
        if (stored := self._records.get(digest)) is None:
            return False
        record = revise(stored.data)
        if record.digest != digest:
            return self._records.delete(digest) and self._add(record)
        self._records.put(record)
        return True

    def _apply(self, change: Change) -> bool:
        _check_thread()
        is_applied: bool = self._transact(change)
        if is_applied and (transaction := self._catalog.transaction()) is not None:
            transaction.after_error_response.append(partial(self._repeat, transaction, change))
        return is_applied

    async def _repeat(self, rolled_back: Transaction, change: Change) -> None:
        with self._catalog.entered(ReadSession(rolled_back.engine)):
            await asyncio.to_thread(self._transact, change)


def save_session(change: Change) -> bool:
    """Make a change. Messages about its transaction show the name of this function."""
    return change()


def _digest_of(session_key: str) -> str:
    """A session key has 165 random bits, so its hash needs neither a salt nor a slow function."""
    return hashlib.sha256(session_key.encode("utf-8", "surrogatepass")).hexdigest()


def _check_thread() -> None:
    refuse_event_loop(
        "this method of a session is blocking", "Use its async form, such as `await session.aget()`, or sync_to_async."
    )
