"""Changes some keys of a state, each only if it still has the state that the operator has seen.

    running instances   the changes are checked by                      and saved by
    ------------------  ----------------------------------------------  --------------------------------------
    some                an instance, with the application's models      its commits (`_handoff`)
    none                `_offline_checks`, with the published schemas   this process, which excludes instances

Changes that exceed one commit are all checked before the first is saved. Start with `change_keys`.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from synod.base import BadVersion, NoNode, NotApplied, OutcomeUnknown, UserError, counted
from synod.client._internal import agreed_time
from synod.formats.state import KeyEdit, StoredCall, digest_of
from synod.framework.state import UNCHANGED, cause_of
from synod.framework.state.bulk import KEYS, PAGE_ROWS, Row, Rows
from synod.framework.state.location import pattern_of
from synod.framework.state.models import EMPTY

from ._admin import Imported, StateAdmin, refuse_overwrite
from ._handoff import submit_edit
from ._members import distinct_warnings
from ._offline_checks import KeyChange, check_offline

_BATCH_BYTES: Final = 128 << 10
"""A batch ends at this size. Escaping can double it and its last state, and a request to the cell may have 1 MiB."""

type Warn = Callable[[str], None]


async def is_live(admin: StateAdmin) -> bool:
    """Return whether changes must go through an instance. The processes of a `DistributedSystem` take none."""
    return not admin.name.startswith("system:") and await admin.locator.instances() > 0


async def change_keys(
    admin: StateAdmin, changes: Sequence[KeyChange], by: str, warn: Warn, *, is_restore: bool = False
) -> None:
    """Apply changes.

    Raises:
        BadVersion: a key no longer has its old state.
        UserError: a new state is invalid, or repeats a unique value.
    """
    changes = sorted(changes, key=lambda change: change.new != EMPTY)  # deletions free space and unique values
    if await is_live(admin):
        await _change_live(admin, changes, by, warn, is_import=is_restore)
        return
    async with admin.locator.exclusive():
        admin.locator.check_finished(location := await admin.locate())
        rows = await admin.rows(location)
        put_keys, stored = await admin.begin_edits(location, warn), dict[str, bytes]()
        for change, now in zip(changes, await _states_of(admin, rows, [one.key for one in changes]), strict=True):
            if digest_of(now) != digest_of(change.old):
                raise BadVersion(f"{change.key} has changed since it was read. {UNCHANGED}")
            stored[change.key] = now
        await check_offline(admin.locator, rows, changes, admin.progress, warn, is_restore=is_restore)
        await _check_fits(admin, rows, changes)
        lifetime_of = await _lifetimes(admin)
        with contextlib.suppress(NoNode):  # the next start searches for the duplicates that only validators reveal
            await admin.locator.cell.delete(admin.locator.layout.unique)
        await admin.locator.record(location)  # its new version makes the next start check the keys
        done = 0
        for batch in _batches(changes):
            with _after(done, len(changes)):
                await put_keys([_row_of(change, lifetime_of(change.key)) for change in batch], stored)
            done += len(batch)


async def import_live(
    admin: StateAdmin,
    given: Sequence[Row],
    calls: Sequence[StoredCall],
    by: str,
    warn: Warn,
    *,
    overwrite: bool,
    adds_calls: bool | None,
) -> Imported:
    """Do what `StateAdmin.import_rows` does, through a running instance."""
    rows, now = await admin.rows(location := await admin.locate()), agreed_time.time()
    wanted = [
        row async for row in admin.progress.each("checking expiry times", given) if (row.expires_at or now) >= now
    ]
    new_calls, call_counts = await admin.choose_calls(rows, location, calls, adds_calls=adds_calls)
    if new_calls:
        raise UserError(
            f"tasks can be added only while no instance runs, and the input has {len(new_calls):,} that are not "
            "pending. Nothing was imported. Stop the instances, or pass `--missing-calls skip`."
        )
    pairs = zip(wanted, await _states_of(admin, rows, [row.key for row in wanted]), strict=True)
    changes = [
        KeyChange(row.key, old, row.value, row.expires_at)
        async for row, old in admin.progress.each("comparing records", [*pairs])
        if old == EMPTY or digest_of(row.value) != digest_of(old) or (overwrite and row.expires_at)
    ]
    # An instance completes and normalizes a record, which must not keep an import from being repeated.
    same: set[str] = set()
    for batch in _batches([one for one in changes if one.old != EMPTY and not (overwrite and one.expires_at)]):
        edits = [*map(_edit_of, batch)]
        same.update((await submit_edit(admin.locator.cell, admin.name, edits, by=by, is_comparison=True)).same)
    changes = [change for change in changes if change.key not in same]
    if (replaced := [change.key for change in changes if change.old != EMPTY]) and not overwrite:
        refuse_overwrite(admin.name, len(replaced), replaced[0])
    await _change_live(admin, changes, by, warn, is_import=True)
    created, unchanged = len(changes) - len(replaced), len(wanted) - len(changes)
    return Imported(created, len(replaced), unchanged, len(given) - len(wanted), call_counts)


async def _change_live(
    admin: StateAdmin, changes: Sequence[KeyChange], by: str, warn: Warn, *, is_import: bool
) -> None:
    await _check_fits(admin, await admin.rows(await admin.locate()), changes)
    submit, batches = (
        partial(submit_edit, admin.locator.cell, admin.name, by=by, is_import=is_import),
        [*_batches(changes)],
    )
    holders: dict[str, str] = {}
    advance = admin.progress.step("checking changes", len(changes))
    if len(batches) > 1:
        for batch in batches:
            for claim, key in (await submit([*map(_edit_of, batch)], is_check=True)).claims.items():
                if (holder := holders.setdefault(claim, key)) != key:
                    fields = claim.rpartition(":")[0]
                    raise UserError(
                        f"the {fields} must be unique. {holder} and {key} would have the same value. {UNCHANGED}"
                    )
            advance(len(batch))
    done, warnings, advance = 0, list[str](), admin.progress.step("changing records", len(changes))
    try:
        for batch in batches:
            with _after(done, len(changes)):
                warnings += (await submit([*map(_edit_of, batch)])).warning.splitlines()
            done += len(batch)
            advance(len(batch))
    finally:
        for warning in distinct_warnings(warnings):
            warn(warning)


@contextlib.contextmanager
def _after(done: int, total: int) -> Iterator[None]:
    """Correct the outcome in the error of a later batch."""
    try:
        yield
    except (NotApplied, OutcomeUnknown) as error:
        if not done:
            raise
        raise type(error)(
            f"{cause_of(error)} Before that, {done:,} of {counted(total, 'record')} were changed. "
            "To change the others, run the command again."
        ) from None


def _batches(changes: Sequence[KeyChange]) -> Iterator[Sequence[KeyChange]]:
    start = size = 0
    for end, change in enumerate(changes, start=1):
        size += 4 * len(change.key) + len(change.new)
        if end - start == PAGE_ROWS or size >= _BATCH_BYTES or end == len(changes):
            yield changes[start:end]
            start, size = end, 0


def _edit_of(change: KeyChange) -> KeyEdit:
    state = None if change.new == EMPTY else change.new.decode()
    return KeyEdit(change.key, digest_of(change.old), state, change.expires_at)


def _row_of(change: KeyChange, ttl_s: float | None) -> Row:
    return Row(change.key, change.new, change.expires_at or (ttl_s and agreed_time.time() + ttl_s))


async def _states_of(admin: StateAdmin, rows: Rows, keys: Sequence[str]) -> list[bytes]:
    found, advance = list[bytes | None](), admin.progress.step("reading records", len(keys))
    for start in range(0, len(keys), PAGE_ROWS):
        found += await asyncio.gather(*map(rows.get, page := keys[start : start + PAGE_ROWS]))
        advance(len(page))
    return [state or EMPTY for state in found]


async def _check_fits(admin: StateAdmin, rows: Rows, changes: Sequence[KeyChange]) -> None:
    if rows is admin.in_cell:
        added = [Row(change.key, change.new, change.expires_at) for change in changes if change.new != EMPTY]
        removed = [Row(change.key, change.old) for change in changes if change.old != EMPTY]
        if len(added) > len(removed) or sum(len(change.new) - len(change.old) for change in changes) > 0:
            await admin.check_import_fits(KEYS, added, removed)


async def _lifetimes(admin: StateAdmin) -> Callable[[str], float | None]:
    """Return the lifetime that a write of the latest start gave to a key."""
    tables, other = await admin.locator.lifetimes(), await admin.ttl_s()
    patterns = [(pattern_of([shape]), ttl_s) for shape, ttl_s in tables.items()]
    return lambda key: next((ttl_s for pattern, ttl_s in patterns if pattern.fullmatch(key)), other)
