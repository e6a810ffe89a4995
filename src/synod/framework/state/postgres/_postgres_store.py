"""State in PostgreSQL.

A write loads its key with one statement, and saves it with another, which commits by itself:

    compare and set   the key's row, if it still has the `write_id` that was loaded, or is still absent
    compare and set   the stored response, in the same way
    insert            the calls that it has sent; a stored call also deletes its own row (see `state/_calls`)
    fail              and so roll both back, unless each has changed one row and the state has not moved elsewhere

The saved writes of a key form one sequence, in which each write has read the one before it. The argument needs no clock
and no fencing token. Every save draws a new random id, so a row with the id that was loaded has not changed since, even
if the key was deleted and created again. A key that was absent, and is absent again, has the same state, `{}`. Either
way, the state at the commit is the state that the handler saw, so the write takes effect at its commit, whoever owns the
key by then. Ownership only keeps conflicts rare: of two processes that have loaded the same state, the second gets 503.
Two attempts of one request cannot both be applied, because both would create its response. A write that changes no
state is a read, and takes effect at its load. Reads go to the primary, so they see every commit.

A save is never sent twice. A delayed duplicate that expects an absent key could otherwise bring back a key that was
deleted in the meantime. When the response to a save is lost, the rows are read: its id there proves that it was applied,
and in every other case the outcome is reported as unknown.

No transaction stays open between two statements, so a paused process holds no row locks. Behind a pooler, it
holds them for a limited time: see `_postgres_pooler`. Start with `_PostgresEntry.save`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import secrets
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final

from synod.base import LockLost, NotApplied, OutcomeUnknown, QuotaExceeded, SynodError, UserError
from synod.client import Unavailable
from synod.formats.state import Layout, RequestId, StoredCall
from synod.framework.shards import is_creation_key
from synod.framework.state import (
    EMPTY,
    KEYS,
    RESPONSE_KEPT_S,
    RESPONSES,
    UNCHANGED,
    Borrowed,
    Delivery,
    Holder,
    Identity,
    Kind,
    Loan,
    SharedSave,
    Slot,
    conflict_of,
    unsaved,
)

from ._postgres_calls import PostgresCalls
from ._postgres_loans import UsedKey, upsert_of
from ._postgres_pool import RejectedStatement
from ._postgres_tables import IS_LIVE, STORED_AS, TABLE_OF, PostgresRows, as_text, id_of
from ._view_postgres_indexes import drop_unused

_log = logging.getLogger("synod.state")

CLEANUP_S: Final = 30.0
"""Time between two deletions of expired rows."""

_CLEANUPS_PER_INDEX_CHECK: Final = 120

_CONFLICTS: Final = ("22012", "40001", "40P01")
"""The division by zero with which a save rolls itself back, a serialization failure, and a deadlock."""

_DISK_FULL: Final = "53100"

IS_HERE: Final = "FROM synod_state_names WHERE name = $1 AND id = $2 AND is_open"

_LOAD: Final = f"""
    SELECT state.write_id, convert_to(state.value::text, 'UTF8'), response.write_id, response.value
    FROM (SELECT {IS_HERE}) AS here
    LEFT JOIN (SELECT * FROM synod_state WHERE name = $1 AND id = $3 AND {IS_LIVE}) AS state ON true
    LEFT JOIN (SELECT * FROM synod_state_responses WHERE name = $1 AND id = $4 AND {IS_LIVE}) AS response ON true
"""

_LOAD_FOR_CALL: Final = f"""
    SELECT state.write_id, convert_to(state.value::text, 'UTF8'),
        EXISTS (SELECT FROM synod_state_calls WHERE name = $1 AND call = $4)
    FROM (SELECT {IS_HERE}) AS here
    LEFT JOIN (SELECT * FROM synod_state WHERE name = $1 AND id = $3 AND {IS_LIVE}) AS state ON true
"""

_RESPONSES: Final = (
    f"SELECT id, value FROM synod_state_responses WHERE name = $1 AND id = ANY ($2::bytea[]) AND {IS_LIVE}"
)
_CALLS: Final = "SELECT call, ''::bytea FROM synod_state_calls WHERE name = $1 AND call = ANY ($2::text[])"

_WRITE_IDS: Final = f"""
    SELECT state.id, state.write_id FROM (SELECT {IS_HERE}) AS here
    LEFT JOIN (SELECT * FROM synod_state WHERE name = $1 AND id = ANY ($3::bytea[]) AND {IS_LIVE}) AS state ON true
"""
_HAS_WRITE: Final = "SELECT 1 FROM synod_state WHERE name = $1 AND id = ANY ($2::bytea[]) AND write_id = $3"


class PostgresStore:
    """The states of one service or system, in PostgreSQL. Set `state_id`, then call `open`.

    Args:
        rows: its rows.
        name: of the service, or `system:NAMESPACE`.
        ttl_s: how long after its last change a key is deleted; None keeps it.

    Attributes:
        state_id: the id that the database has for this state. Every statement checks it.
    """

    def __init__(self, rows: PostgresRows, name: str, ttl_s: float | None = None) -> None:
        self.rows = rows
        self.calls = PostgresCalls(rows.database, rows.name)
        self.ttl_s = ttl_s
        self.state_id = ""
        self._layout = Layout(name)
        self._cleanup: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Start the background work."""
        await self.rows.check_durability()
        with contextlib.suppress(UserError):  # the first send tries again, and reports the cause
            await self.calls.prepare()
        self._cleanup = asyncio.create_task(self._clean_up())

    async def close(self) -> None:
        """Stop the background work, and close the connections."""
        if self._cleanup is not None:
            self._cleanup.cancel()
        self.rows.database.close()

    async def _clean_up(self) -> None:
        for number in itertools.count():
            await asyncio.sleep(CLEANUP_S)
            try:
                await self.rows.delete_expired()
            except SynodError as error:
                _log.warning("the expired state of %s could not be deleted yet: %s", self._layout.name, error)
            if number % _CLEANUPS_PER_INDEX_CHECK == 0:  # here, because a release may have removed its last view
                await drop_unused(self.rows.database, self.rows.name)

    async def read(self, key: str) -> bytes:
        """Return the current state of a key."""
        state: bytes | None = (await self.fetch(key, None))[1]
        return state or EMPTY

    async def load(self, key: str, holder: Holder, request: RequestId | None) -> _PostgresEntry:
        """Load a key for a write."""
        slot = None if request is None else self.slot_of(key, request)
        return _PostgresEntry(self, key, holder, slot, await self.fetch(key, None if slot is None else slot.path))

    async def lend(self, key: str, _holder: Holder, token: int) -> Loan:
        """Load a key for a transaction. The loan is valid while the row keeps its write id."""
        write_id, state, _, _ = await self.fetch(key, None)
        return Loan(key, state or EMPTY, token, write_id and write_id.hex())

    async def revoke(self, loan: Loan) -> None:
        """Do nothing: a late commit succeeds only if all that it has read is still current."""

    def slot_of(self, key: str, request: RequestId) -> Slot:
        """Return the place of a request's response, without its value."""
        path = self._layout.response_path(key, request).removeprefix(f"{self._layout.root}/")
        return Slot(path, request.retry_window_s or request.kept_s or RESPONSE_KEPT_S)

    async def load_for_call(self, key: str, holder: Holder, call: Delivery) -> _PostgresEntry | None:
        """Load a key for a stored call, which the save then deletes. Return None if the call is gone."""
        write_id, state, is_stored = await self.fetch(key, None, call.name)
        found = (write_id, state, None, None)
        return _PostgresEntry(self, key, holder, None, found, call.name) if is_stored else None

    async def keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the keys that start with a prefix, without reading their states."""
        async for page in self.rows.keys(prefix):
            yield page
        await self.fetch("all keys", None)  # as in `pages`

    async def pages(self, prefix: str = "") -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield the keys that start with a prefix, with their states."""
        async for page in self.rows.pages(KEYS, prefix):
            yield [(row.key, row.value) for row in page]
        await self.fetch("all keys", None)  # fails if the list is incomplete because the state has moved

    async def fetch(self, key: str, response_key: str | None, call: str | None = None) -> Any:  # noqa: ANN401 -- asyncpg has no annotations
        """Return the write id and the value of a key, then those of a response or whether a call exists, from one snapshot."""
        response_id = None if response_key is None else id_of(response_key)
        sql, other = (_LOAD, response_id) if call is None else (_LOAD_FOR_CALL, call)
        try:
            found = await self.rows.database.read(sql, self.rows.name, self.state_id, id_of(key), other)
        except NotApplied as error:
            raise unread(key, error) from None
        if not found:
            raise self.moved()
        return found[0]

    def moved(self) -> UserError:
        """Return the error for a read that has found the state closed or gone."""
        return unsaved(
            UserError,
            f"the state of {self._layout.name} was moved or deleted while this instance was running",
            f"Run `synod state {self._layout.name}` to see where it is, and restart the instance.",
            outcome=UNCHANGED,
        )


def unread(key: str, error: NotApplied) -> NotApplied:
    """Return the error for a read that has failed."""
    if isinstance(error, UserError):
        return error
    return unsaved(
        Unavailable, f"the state of {key} could not be read", f"Try again later. ({error})", outcome=UNCHANGED
    )


def is_conflict(error: NotApplied) -> bool:
    """Return whether a save was rolled back because of another write."""
    return isinstance(error, RejectedStatement) and error.sqlstate in _CONFLICTS


def refusal_of(what: str, error: NotApplied) -> NotApplied:
    """Return the error for a save that has failed for another reason."""
    is_full = isinstance(error, RejectedStatement) and error.sqlstate == _DISK_FULL
    kind = next(one for one in (UserError, Unavailable, NotApplied) if isinstance(error, one))
    return unsaved(QuotaExceeded if is_full else kind, f"{what} could not be saved", f"({error})", outcome=UNCHANGED)


class Save:
    """Builds the statement of one save. Its text depends only on the kinds of its changes, so it is prepared once."""

    def __init__(self, store: PostgresStore, write_id: bytes) -> None:
        self.values: list[object] = [store.rows.name, store.state_id]
        self._write_id = write_id
        self._changes: list[str] = []
        self._row_counts = ""

    def bind(self, value: object) -> str:
        """Return the parameter that stands for a value."""
        self.values.append(value)
        return f"${len(self.values)}"

    def change(self, kind: Kind, key: str, expected: bytes | None, value: bytes | None, ttl_s: float | None) -> None:
        """Set a row, or delete it if `value` is None, provided that it has the expected write id or is absent."""
        table, row_id = TABLE_OF[kind], self.bind(id_of(key))
        unchanged = "" if expected is None else f"name = $1 AND id = {row_id} AND write_id = {self.bind(expected)}"
        if value is None:
            self._changes.append(f"DELETE FROM {table} WHERE {unchanged} AND {IS_LIVE} RETURNING 1")
            return
        stored, write_id = STORED_AS[kind].format(self.bind(value)), self.bind(self._write_id)
        expiry = f"now() + make_interval(secs => {self.bind(ttl_s)})"
        assignments = f"value = {stored}, write_id = {write_id}, expires_at = {expiry}"
        self._changes.append(
            f"UPDATE {table} SET {assignments} WHERE {unchanged} AND {IS_LIVE} RETURNING 1"
            if unchanged
            else f"INSERT INTO {table} VALUES ($1, {row_id}, {self.bind(as_text(key))}, {stored}, {write_id}, {expiry}) "
            f"ON CONFLICT (name, id) DO UPDATE SET {assignments} WHERE {table}.expires_at <= now()"
            " RETURNING 1"
        )

    def change_keys(self, used: Sequence[UsedKey]) -> None:
        """Compare and write the keys of a transaction."""
        self.change_rows(upsert_of(used, self._write_id, self.bind), len(used))

    def change_rows(self, change: str, count: int) -> None:
        """Add a change that must affect so many rows. With fewer, the integer division yields zero."""
        self._row_counts += f" / (SELECT count(*) / {self.bind(count)}::int FROM change_{len(self._changes)})"
        self._changes.append(change)

    def create_responses(self, responses: Sequence[tuple[Slot, bytes]]) -> None:
        """Create any number of responses, provided that all are absent."""
        rows = [(id_of(slot.path), as_text(slot.path), value, slot.kept_s) for slot, value in responses]
        ids, keys, values, kept = map(self.bind, zip(*rows, strict=True))
        self.change_rows(
            f"INSERT INTO synod_state_responses SELECT $1, id, key, value, {self.bind(self._write_id)}, "
            f"now() + make_interval(secs => kept) FROM unnest({ids}::bytea[], {keys}::text[], {values}::bytea[], "
            f"{kept}::float8[]) AS given (id, key, value, kept) ON CONFLICT (name, id) DO UPDATE SET "
            "value = excluded.value, write_id = excluded.write_id, expires_at = excluded.expires_at "
            "WHERE synod_state_responses.expires_at <= now() RETURNING 1",
            len(rows),
        )

    def change_calls(self, done: Sequence[str], new: Sequence[StoredCall]) -> None:
        """Delete some calls, which must all exist, and create others."""
        if done:
            self.change_rows(
                f"DELETE FROM synod_state_calls WHERE name = $1 AND call = ANY ({self.bind(done)}::text[]) RETURNING 1",
                len(done),
            )
        if new:
            names, values = map(self.bind, zip(*new, strict=True))
            self._changes.append(
                f"INSERT INTO synod_state_calls SELECT $1, * FROM unnest({names}::text[], {values}::bytea[]) RETURNING 1"
            )

    def sql(self) -> str:
        """Return the statement. Plain SQL cannot raise an error, so it divides by the number of changed rows."""
        parts = ", ".join(f"change_{n} AS ({change})" for n, change in enumerate(self._changes))
        counts = "".join(f" / (SELECT count(*) FROM change_{n})" for n in range(len(self._changes)))
        counts += self._row_counts
        return f"WITH {parts} SELECT 1 / (SELECT count(*) {IS_HERE}){counts} AS synod_compare_and_set"


class _PostgresEntry:
    """A key as one write has loaded it, with the write ids that its save expects."""

    def __init__(
        self,
        store: PostgresStore,
        key: str,
        holder: Holder,
        slot: Slot | None,
        found: tuple[bytes | None, bytes | None, bytes | None, bytes | None],
        delivered: str | None = None,
    ) -> None:
        self._delivered: Sequence[str] = () if delivered is None else (delivered,)
        self._store = store
        self._key = key
        self._holder = holder
        self._state_write, state, response_write, self.response = found
        self.state = state or EMPTY
        self.slot = slot
        if slot is not None:
            slot.value, slot.version = self.response, response_write

    async def look_up(self, requests: Sequence[Identity]) -> list[Slot]:
        """Read the records of other writes to this key."""
        rows, slots = self._store.rows, []
        wanted: dict[str, dict[str | bytes, Slot]] = {}
        for request in requests:
            if isinstance(request, Delivery):
                slot = wanted.setdefault(_CALLS, {}).setdefault(request.name, Slot(request.name, 0.0))
            else:
                slot = self._store.slot_of(self._key, request)
                slot = wanted.setdefault(_RESPONSES, {}).setdefault(id_of(slot.path), slot)
            slots.append(slot)
        for sql, by_id in wanted.items():
            for row_id, value in await rows.database.read(sql, rows.name, list(by_id)):
                by_id[row_id].value = value
        return slots

    async def admit(self, calls: Sequence[StoredCall]) -> None:
        """Accept all calls, because the database has no quota."""

    async def save(
        self,
        state: bytes | None,
        response: bytes | None,
        calls: Sequence[StoredCall] = (),
        shared: SharedSave | None = None,
        borrowed: Borrowed = (),
    ) -> None:
        """Store the state, the response and the calls with one statement."""
        responses: Sequence[tuple[Slot, bytes]] = ()
        if shared is not None:
            self._holder, responses, self._delivered = shared
        elif response is not None:
            assert self.slot is not None, "only a request with an idempotency key stores a response"
            responses = ((self.slot, response),)
        write_id = secrets.token_bytes(16)
        save = Save(self._store, write_id)
        value = None if state == EMPTY else state
        if value is None and self._state_write is None:
            state = None
        used = self._used_keys(state, borrowed) if borrowed else ()
        if used:
            save.change_keys(used)
        elif state is not None:
            save.change(KEYS, self._key, self._state_write, value, self._store.ttl_s)
        new = []
        for slot, record in responses:
            if slot.version is None and shared is not None:
                new.append((slot, record))
            else:
                save.change(RESPONSES, slot.path, slot.version, record, slot.kept_s)
        if new:
            save.create_responses(new)
        if calls or self._delivered:
            save.change_calls(self._delivered, calls)
        elif state is None and not responses and all(key.state is None for key in used):
            if used:
                await self.validate([loan for loan, _ in borrowed])
            return
        await self._commit(save, write_id, responses[0][0].path if responses else None, used)
        self._delivered = ()
        if state is not None:
            self._state_write = None if value is None else write_id
        for slot, _ in responses:
            slot.version = write_id

    def _used_keys(self, state: bytes | None, borrowed: Borrowed) -> Sequence[UsedKey]:
        ttl_s = self._store.ttl_s
        used = [UsedKey.of(loan.key, loan.terms and bytes.fromhex(loan.terms), new, ttl_s) for loan, new in borrowed]
        # Only the attempts of one request use a creation's key, and its stored response keeps those apart.
        if state or self._state_write or not is_creation_key(self._key):
            used.append(UsedKey.of(self._key, self._state_write, state, ttl_s))
        return used

    async def validate(self, loans: Sequence[Loan]) -> None:
        """Check that this key and the lent keys have their loaded states in one snapshot."""
        rows, used = self._store.rows, self._used_keys(None, [(loan, None) for loan in loans])
        try:
            found = await rows.database.read(_WRITE_IDS, rows.name, self._store.state_id, [key.row_id for key in used])
        except NotApplied as error:
            raise unread(self._key, error) from None
        current = dict(found)
        if not found or any(current.get(key.row_id) != key.expected for key in used):
            raise conflict_of(self._key)

    async def _commit(self, save: Save, write_id: bytes, response_key: str | None, used: Sequence[UsedKey]) -> None:
        key, rows = self._key, self._store.rows
        try:
            self._holder.fence()  # not needed for safety: it spares the new owner a conflict
            await rows.database.write(save.sql(), *save.values)
        except LockLost:
            lost = unsaved(NotApplied, f"another process has taken over {key}", retry=True)
            raise (conflict_of(key) if used else lost) from None
        except NotApplied as error:
            raise self._explained(error, has_loans=bool(used)) from None
        except OutcomeUnknown as error:
            with contextlib.suppress(SynodError):
                state_write, _, response_write, _ = await self._store.fetch(key, response_key)
                if write_id in (state_write, response_write):
                    return
                if used and await rows.database.read(_HAS_WRITE, rows.name, [row.row_id for row in used], write_id):
                    return
            raise OutcomeUnknown(
                f"the database did not confirm whether the state of {key} was saved. Retry the request with the same "
                f"Idempotency-Key, or read the key to find out. ({error})"
            ) from None

    def _explained(self, error: NotApplied, *, has_loans: bool) -> NotApplied:
        if is_conflict(error):
            cause = f"the state of {self._key} expired or was changed by another process while this request ran"
            return conflict_of(self._key) if has_loans else unsaved(NotApplied, cause, retry=True)
        return refusal_of(f"the state of {self._key}", error)
