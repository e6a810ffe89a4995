"""A group of checked commits as one statement of PostgreSQL: the upsert of `_postgres_loans`, after that of the guards.

A guard is `_SLOTS` rows of the table `synod_state_guards`. A writer advances only the row of its process, so that writers rarely
wait for each other. A commit with a query locks and compares all rows of its guard. So it waits for the writes in flight, and
fails after one of them, while later writes wait for it. No transaction stays open between statements.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Collection, Sequence
from typing import Any, Final

from synod.base import NotApplied, OutcomeUnknown, SynodError, UserError
from synod.client import Unavailable
from synod.framework.state import EMPTY, RESPONSES, Conflict, Lifetimes, Plan, Seen, Slot, guard_of, unsaved

from ._postgres_loans import UsedKey
from ._postgres_store import IS_HERE, PostgresStore, Save, is_conflict, refusal_of, unread
from ._postgres_tables import IS_LIVE, id_of

_SLOTS: Final = 8
"""The rows are stored, so this must never change."""

CREATE_GUARDS: Final = (
    "CREATE TABLE IF NOT EXISTS synod_state_guards (name text NOT NULL, id integer NOT NULL, version bigint NOT NULL, "
    "PRIMARY KEY (name, id))"
)

_READ: Final = f"""
    SELECT state.id, state.write_id, convert_to(state.value::text, 'UTF8') FROM (SELECT {IS_HERE}) AS here
    LEFT JOIN (SELECT * FROM synod_state WHERE name = $1 AND id = ANY ($3::bytea[]) AND {IS_LIVE}) AS state ON true
"""
_GUARDS: Final = "SELECT id, version FROM synod_state_guards WHERE name = $1 AND id = ANY ($2::int[])"
_RESPONSES: Final = (
    f"SELECT id, write_id FROM synod_state_responses WHERE name = $1 AND id = ANY ($2::bytea[]) AND {IS_LIVE}"
)
_HAS_WRITE: Final = """
    SELECT FROM synod_state WHERE name = $1 AND id = ANY ($2::bytea[]) AND write_id = $4
    UNION ALL SELECT FROM synod_state_responses WHERE name = $1 AND id = ANY ($3::bytea[]) AND write_id = $4
"""
_ADVANCE: Final = """
    INSERT INTO synod_state_guards AS stored SELECT $1, * FROM unnest({0}::int[], {1}::int8[]) ORDER BY 2
    ON CONFLICT (name, id) DO UPDATE SET version = stored.version + excluded.version
    WHERE stored.version = coalesce(({2}::int8[])[array_position({0}, stored.id)], stored.version) RETURNING 1
"""

_ABSENT: Final = b"-"


class PostgresCommits:
    """The `Backend` of a state in PostgreSQL. The terms of a key are its write id, or `_ABSENT`."""

    def __init__(self, store: PostgresStore, lifetimes: Lifetimes) -> None:
        self._store, self._lifetimes = store, lifetimes
        self._database, self._name = store.rows.database, store.rows.name
        self._slot = secrets.randbelow(_SLOTS)
        self._has_table = False

    async def _fetch(self, what: str, sql: str, *values: object) -> list[Any]:
        try:
            return await self._database.read(sql, *values)
        except NotApplied as error:
            raise unread(what, error) from None

    async def read(self, keys: Sequence[str], *, is_current: bool = False) -> list[Seen]:  # noqa: ARG002 -- it always is
        """Read keys from one snapshot."""
        ids = [*map(id_of, keys)]
        if not (rows := await self._fetch(keys[0], _READ, self._name, self._store.state_id, ids)):
            raise self._store.moved()
        found = {row_id: Seen(state, write_id) for row_id, write_id, state in rows}
        return [found.get(row_id) or Seen(EMPTY, _ABSENT) for row_id in ids]

    async def guards(self, guards: Collection[int]) -> dict[int, object]:
        """Return the versions of the rows of each guard."""
        await self.repair()
        ids = [row_id for guard in guards for row_id in _rows_of(guard)]
        found = dict(await self._fetch("a table", _GUARDS, self._name, ids))
        return {guard: tuple(found.get(row_id, 0) for row_id in _rows_of(guard)) for guard in guards}

    async def has_changed(self, slots: Sequence[Slot], delivered: Sequence[str]) -> bool:
        """Return whether one of these slots has another version, or one of these calls is gone."""
        ids = [id_of(slot.path) for slot in slots]
        found = dict(await self._fetch("a request", _RESPONSES, self._name, ids)) if ids else {}
        is_replaced = [*map(found.get, ids)] != [slot.version for slot in slots]
        return is_replaced or len(await self._store.calls.read(delivered)) < len(delivered)

    async def repair(self) -> None:
        """Create the table of the guards, unless it exists."""
        if self._has_table:
            return
        [[exists]] = await self._fetch("a table", "SELECT to_regclass($1) IS NOT NULL", "synod_state_guards")
        try:
            if not exists:
                await self._database.read(f"SELECT pg_advisory_xact_lock({int.from_bytes(b'synod')}); {CREATE_GUARDS}")
        except Unavailable:
            raise
        except NotApplied as error:
            raise unsaved(
                UserError,
                f"transactions need the table synod_state_guards, which could not be created ({error})",
                f"Have an administrator run `{CREATE_GUARDS}`, and grant the same privileges as on synod_state.",
            ) from None
        self._has_table = True

    async def write(self, plan: Plan) -> None:
        """Apply a plan."""
        await self.repair()
        write_id = secrets.token_bytes(16)
        save = Save(self._store, write_id)
        after = self._change_guards(save, plan)
        states = {key: seen.state for key, seen in plan.writes.items()}
        used = [
            UsedKey.of(key, None if seen.terms == _ABSENT else seen.terms, states.get(key), self._lifetimes(key))
            for key, seen in plan.base.items()
        ]
        if used:
            save.change_keys(used)
        if new := [(slot, value) for slot, value in plan.responses if slot.version is None]:
            save.create_responses(new)
        for slot, value in plan.responses:
            if slot.version is not None:
                save.change(RESPONSES, slot.path, slot.version, value, slot.kept_s)
        save.change_calls(plan.delivered, plan.calls)
        try:
            await self._database.write(save.sql(), *save.values)
        except NotApplied as error:
            raise (
                Conflict("a row has changed") if is_conflict(error) else refusal_of("the transaction", error)
            ) from None
        except OutcomeUnknown as error:
            await self._confirm(write_id, used, plan, error)
        plan.guards.update(after)
        for seen in plan.writes.values():
            seen.terms = _ABSENT if seen.state == EMPTY else write_id
        for slot, _ in plan.responses:
            slot.version = write_id

    def _change_guards(self, save: Save, plan: Plan) -> dict[int, object]:
        """Check and advance guards, and return the versions that the checked ones will have."""
        guards: dict[int, tuple[int, ...]] = plan.guards  # type: ignore[assignment]
        expected = {row: one for guard in guards for row, one in zip(_rows_of(guard), guards[guard], strict=True)}
        advanced = {_rows_of(guard_of(key))[self._slot] for key in plan.writes}
        if ids := [*expected.keys() | advanced]:
            columns = ids, [int(row_id in advanced) for row_id in ids], [*map(expected.get, ids)]
            save.change_rows(_ADVANCE.format(*map(save.bind, columns)), len(ids))
        return {guard: tuple(expected[row] + (row in advanced) for row in _rows_of(guard)) for guard in guards}

    async def _confirm(self, write_id: bytes, used: list[UsedKey], plan: Plan, error: OutcomeUnknown) -> None:
        """Raise `OutcomeUnknown` unless a row proves that a statement was applied."""
        keys, slots = [key.row_id for key in used], [id_of(slot.path) for slot, _ in plan.responses]
        with contextlib.suppress(SynodError):
            if await self._database.read(_HAS_WRITE, self._name, keys, slots, write_id):
                return
        raise OutcomeUnknown(
            "the database did not confirm whether the transaction was saved. Retry the request with the same "
            f"Idempotency-Key, or read the records to find out. ({error})"
        ) from None


def _rows_of(guard: int) -> range:
    return range(guard * _SLOTS, (guard + 1) * _SLOTS)
