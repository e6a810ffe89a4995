"""Keeps a release from starting if its parameter types would hide stored state. `state._shapes` does so for templates.

    stored key      change                           why the release is refused
    --------------  -------------------------------  -------------------------------------------
    /orders/05      `str` to `int`, or an import     requests now look for /orders/5
    /orders/abc     `str` to `int`                   every route rejects it
    /orders/5       `int` to `str`                   /orders/05 no longer leads to it
    /kv/a%2Fb       a function gets `{name:path}`    calls now look for /kv/a/b

The znode `/state/NAME/types` records what was last checked, so that only a change or an import causes a scan.

The check misses keys that old instances create during the deploy, so those must stop first if clients send unusual
spellings. It can also miss an edited or removed validator or converter of the application. 0.3.0 recorded no types, so
an upgrade from it and a change of types need separate releases.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re

from synod.base import NodeExists, NoNode, UserError
from synod.client import Cell
from synod.formats.state import KeyTypes, Layout
from synod.framework.service.peers import FUNCTIONS_PREFIX
from synod.framework.service.routes import ESCAPED_SLASH, KeyTable, Spelling, spell_key, stored_shape
from synod.framework.state import StateAdmin, StateReader, Store, pattern_of, record_shapes

_log = logging.getLogger("synod.state")


def _spellings(record: KeyTypes) -> list[Spelling]:
    return [Spelling.of_types(shape, types) for shape, types in record.types.items()]


async def _read(cell: Cell, name: str, shapes: set[str]) -> KeyTypes:
    """Return the record; an empty one if there is none, or if 0.3.0 has recorded other shapes since."""
    try:
        record = KeyTypes.decode((await cell.get(Layout(name).types))[0])
        if set(record.types) == shapes:
            return record
    except NoNode:
        pass
    except ValueError:
        raise UserError(f"the znode {Layout(name).types} was not written by synod. Delete it.") from None
    return KeyTypes({}, {}, [], 0)


async def recorded_spellings(admin: StateAdmin) -> list[Spelling]:
    """Return how a service spelled its keys at its latest start, as far as that is known without its code."""
    return _spellings(await _read(admin.locator.cell, admin.name, await admin.shapes()))


async def check_and_record_keys(
    cell: Cell, name: str, store: Store | StateReader, table: KeyTable, *, dry_run: bool = False
) -> None:
    """Record the shapes and types of a starting instance's keys. With `dry_run`, only check them.

    Raises:
        UserError: they would hide stored state. Nothing was recorded.
    """
    admin, spellings = StateAdmin(cell, name), table.spellings()
    shapes, location = await admin.shapes(), await cell.exists(admin.locator.path)
    old = await _read(cell, name, shapes)
    new = _record_of(table, 0 if location is None else location.mzxid)
    if old == new:
        return
    if old.parsers or new.parsers or old.path_functions != new.path_functions:
        await _Change(name, spellings, shapes, old=old, new=new).check(store)
    await record_shapes(cell, name, store, table.shapes(), dry_run=dry_run)
    if dry_run:
        return
    data = new.encode()
    try:
        await cell.create(Layout(name).types, data)
    except NodeExists:
        await cell.set(Layout(name).types, data)


async def check_client_keys(cell: Cell, name: str, table: KeyTable, *, may_refuse: bool) -> None:
    """Compare the types of a client's keys with those of the service's latest start, and warn if they may differ.

    Raises:
        UserError: they certainly differ, and `may_refuse` is true. It is false for an instance's jobs during a deploy.
    """
    recorded, own = await _read(cell, name, await StateAdmin(cell, name).shapes()), _record_of(table, 0)
    recorded_without_paths = {shape.replace("{path}", "{}") for shape in recorded.types}
    annotated = {spelling.shape: spelling.annotated_types for spelling in table.spellings()}
    for shape, types in own.types.items():
        if shape.replace("{path}", "{}") not in recorded_without_paths:
            continue
        cure = "Run the same release as the service's instances."
        differs = recorded.types.get(shape) not in (types, annotated[shape])
        if differs and may_refuse:
            raise UserError(
                f"cannot connect to {name}, because this program has other parameter types for the key {shape}, and "
                f"could read or write the wrong keys. {cure}"
            )
        if differs or recorded.parsers.get(shape) != own.parsers.get(shape):
            _log.warning("%s: this program may spell the key %s differently from the service. %s", name, shape, cure)


def _record_of(table: KeyTable, location_zxid: int) -> KeyTypes:
    spellings = table.spellings()
    functions = {stored_shape(rule.key) for rule in table.rules if rule.route.path.startswith(FUNCTIONS_PREFIX)}
    return KeyTypes(
        {spelling.shape: spelling.types for spelling in spellings},
        {spelling.shape: digest for spelling in spellings if (digest := _digest(spelling))},
        sorted(shape for shape in functions if "{path}" in shape),
        location_zxid,
    )


def _digest(spelling: Spelling) -> str:
    if not any(parsers for writer in spelling.writers for parsers in writer) and not any(spelling.types):
        return ""
    names = (str([[parser.name for parser in parsers] for parsers in writer]) for writer in spelling.writers)
    stable = sorted({re.sub(r" at 0x\w+", "", text) for text in names})
    return hashlib.blake2b(json.dumps(stable).encode(), digest_size=8).hexdigest()


class _Change:
    """The difference between the keys of the latest start, which had `old_shapes`, and those of this start."""

    def __init__(
        self, name: str, spellings: list[Spelling], old_shapes: set[str], *, old: KeyTypes, new: KeyTypes
    ) -> None:
        self._name = name
        self._spellings = spellings
        # Functions that take an `int` cannot write to /orders/05, so rolling back their key's only route hides nothing.
        kept = {spelling.shape: (spelling.types, spelling.annotated_types) for spelling in spellings}
        self._retyped = [each for each in _spellings(old) if old.types[each.shape] not in kept.get(each.shape, ())]
        self._has_other_parsers = pattern_of(
            [shape for shape in old.types if old.parsers.get(shape) != new.parsers.get(shape)]
        ).fullmatch
        self._had_segment = pattern_of([shape for shape in old_shapes if "{path}" not in shape]).fullmatch
        self._gains_path = pattern_of({*new.path_functions} - {*old.path_functions}).fullmatch

    async def check(self, store: Store | StateReader) -> None:
        rejected = None
        async for page in store.pages():
            for key, _ in page:
                matching = [spelling for spelling in self._spellings if spelling.matches(key)]
                if matching and all(spelling.rejects(key) for spelling in matching):
                    if self._has_other_parsers(key):
                        raise self._refusal(key, "its parameter types reject that key", can_accept=True)
                    rejected = key  # perhaps for a long time, and requests get an error instead of empty state
                elif matching:
                    self._check_spelling(key)
        if rejected is not None:
            _log.warning(
                "%s has stored keys that its parameter types reject, such as %.100r. Rename or remove them with "
                "`synod state`.",
                self._name,
                rejected,
            )

    def _check_spelling(self, key: str) -> None:
        if (spelled := spell_key(self._spellings, key)) != key:
            raise self._refusal(key, f"its parameter types spell that key {spelled!r:.100}")
        if ESCAPED_SLASH in key and self._had_segment(key) and self._gains_path(key):
            raise self._refusal(key, "a function with a path parameter has / for %2F, which you must replace in FILE")
        for variant in (other for old in self._retyped if old.matches(key) for other in old.variants(key)):
            if spell_key(self._spellings, variant) != key:
                why = f"a parameter has lost its type, so {variant!r:.100} no longer leads to that key"
                raise self._refusal(key, why, can_accept=True)

    def _refusal(self, key: str, why: str, *, can_accept: bool = False) -> UserError:
        command = f"synod state {self._name}"
        cure = (
            f"if no client sends such a key, accept the change with `synod rm {Layout(self._name).types}`"
            if can_accept
            else "stop all instances (with --join, use --instances 0), and respell the stored keys: "
            f"`{command} --export > FILE`, `{command} --delete "
            f"--yes`, `{command} --import FILE --app MODULE:APP`"
        )
        return UserError(
            f"{self._name} cannot start, because it would hide stored keys such as {key!r:.100}: {why}. Nothing was "
            f"changed. Keep the previous types in all routes and functions that share the key. Or, {cure}."
        )
