"""Keeps a release from starting if its parameter types would hide stored state. `state.location._shapes` does so for templates.

    stored key      change                           why the release is refused
    --------------  -------------------------------  -------------------------------------------
    /orders/05      `str` to `int`                   requests now look for /orders/5
    /orders/abc     `str` to `int`                   every route rejects it
    /orders/5       `int` to `str`                   /orders/05 no longer leads to it
    /kv/a%2Fb       a function gets `{name:path}`    calls now look for /kv/a/b

The znode `/state/NAME/types` records what was last checked. A start lists only the keys of the shapes that have changed,
or those of all typed shapes after an import, a restore or a move. A new shape that cannot match the key of an earlier
shape causes no listing. A key that the previous release could not reach either gets a warning instead of a refusal.
So does every key in a rollback, or while an instance with the same keys runs. `_releases` explains the stack of releases.

The check misses keys that old instances create during the deploy, so those must stop first if clients send unusual
spellings. It can also miss an edited or removed validator or converter of the application. Data without a record of
its types gets one at the next start, so a change of types must wait for the release after that.
"""

import contextlib
import hashlib
import json
import logging
import re
from itertools import zip_longest
from typing import NamedTuple

from synod.base import NodeExists, NoNode, UserError
from synod.client import Cell
from synod.formats.state import KeyTypes, Layout
from synod.framework.http.peers import FUNCTIONS_PREFIX
from synod.framework.service.routes import ESCAPED_SLASH, KeyTable, Spelling, spell_key, stored_shape
from synod.framework.state.admin import StateAdmin
from synod.framework.state.commit import Store
from synod.framework.state.location import StateReader, keys_of_shapes, pattern_of, record_shapes
from synod.framework.state.models import EMPTY

from ._releases import RELEASES_MAX, running_instances

_log = logging.getLogger("synod.state")


def _spellings(record: KeyTypes) -> list[Spelling]:
    return [Spelling.of_types(shape, types) for shape, types in record.types.items()]


async def _read(cell: Cell, name: str, shapes: set[str]) -> KeyTypes:
    """Return the record; an empty one if there is none, or if it is about other shapes than the recorded ones."""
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
    stack = old.releases if old.releases is not None else (old.digest,) if old.types else ()
    is_known = new.digest in stack
    new = new._replace(releases=stack[stack.index(new.digest) :] if is_known else (new.digest, *stack)[:RELEASES_MAX])
    if old == new:
        return
    is_rollback = is_known and new.digest != old.digest
    may_refuse = not is_rollback and all(new.digest not in one.digests for one in await running_instances(cell, name))
    if old.parsers or new.parsers or old.path_functions != new.path_functions:
        await _Change(name, spellings, shapes, old=old, new=new).check(store, may_refuse=may_refuse)
    await record_shapes(cell, name, store, table.shapes(), dry_run=dry_run, may_refuse=may_refuse)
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
        advice = "Run the same release as the service's instances."
        differs = recorded.types.get(shape) not in (types, annotated[shape])
        if differs and may_refuse:
            raise UserError(
                f"cannot connect to {name}, because this program has other parameter types for the key {shape}, and "
                f"could read or write the wrong keys. {advice}"
            )
        if differs or recorded.parsers.get(shape) != own.parsers.get(shape):
            _log.warning("%s: this program may spell the key %s differently from the service. %s", name, shape, advice)


def digest_of_keys(table: KeyTable) -> str:
    """Return what an instance's entry says about its keys."""
    return _record_of(table, 0).digest


def _record_of(table: KeyTable, location_zxid: int) -> KeyTypes:
    spellings = table.spellings()
    functions = {stored_shape(rule.key) for rule in table.rules if rule.route.path.startswith(FUNCTIONS_PREFIX)}
    tables = {stored_shape(each.template) for each in table.tables}  # they treat slashes as functions do
    return KeyTypes(
        {spelling.shape: spelling.types for spelling in spellings},
        {spelling.shape: digest for spelling in spellings if (digest := _digest(spelling))},
        sorted(shape for shape in functions | tables if "{path}" in shape),
        location_zxid,
    )


def _digest(spelling: Spelling) -> str:
    if not any(parsers for writer in spelling.writers for parsers in writer) and not any(spelling.types):
        return ""
    names = (str([[parser.name for parser in parsers] for parsers in writer]) for writer in spelling.writers)
    stable = sorted({re.sub(r" at 0x\w+", "", text) for text in names})
    return hashlib.blake2b(json.dumps(stable).encode(), digest_size=8).hexdigest()


class _Problem(NamedTuple):
    """Why requests do not find a stored key, and whether the starting release is the cause."""

    why: str
    is_new: bool
    can_accept: bool = False


def _may_overlap(shape: str, other: str) -> bool:
    """Return whether a key might have both shapes."""
    for segment, other_segment in zip_longest(shape.split("/"), other.split("/"), fillvalue=""):
        if "{path}" in segment or "{path}" in other_segment:
            return True
        has_parameter = "{}" in segment or "{}" in other_segment
        if segment != other_segment and not (has_parameter and segment and other_segment):
            return False
    return True


class _Change:
    """The difference between the keys of the latest start, which had `old_shapes`, and those of this start."""

    def __init__(
        self, name: str, spellings: list[Spelling], old_shapes: set[str], *, old: KeyTypes, new: KeyTypes
    ) -> None:
        self._name = name
        self._spellings = spellings
        self._old_spellings = _spellings(old)
        # Functions that take an `int` cannot write to /orders/05, so rolling back their key's only route hides nothing.
        kept = {spelling.shape: (spelling.types, spelling.annotated_types) for spelling in spellings}
        self._retyped = [each for each in self._old_spellings if old.types[each.shape] not in kept.get(each.shape, ())]
        other_parsers = {shape for shape in old.types if old.parsers.get(shape) != new.parsers.get(shape)}
        self._has_other_parsers = pattern_of(other_parsers).fullmatch
        self._had_segment = pattern_of([shape for shape in old_shapes if "{path}" not in shape]).fullmatch
        gains_path = {*new.path_functions} - {*old.path_functions}
        self._gains_path = pattern_of(gains_path).fullmatch

        shapes = set(new.types)
        added, gone = shapes - old_shapes, old_shapes - shapes
        changed = {shape for shape in added if any(_may_overlap(shape, other) for other in old_shapes)}
        changed |= {shape for shape in gone if any(_may_overlap(shape, other) for other in shapes)}
        if old.types:  # without a record, a shape that stays counts as unchanged
            retyped = {shape for shape in shapes & old_shapes if old.types[shape] != new.types[shape]}
            changed |= (retyped | other_parsers | gains_path) & shapes & old_shapes
        self._is_changed = pattern_of(changed | added).fullmatch
        self._listed = changed if old.location_zxid == new.location_zxid else changed | {*new.parsers, *gains_path}

    async def check(self, store: Store | StateReader, *, may_refuse: bool) -> None:
        """Warn about a hidden key. With `may_refuse`, raise `UserError` instead if this change is what hides it."""
        hidden = None
        async with contextlib.aclosing(keys_of_shapes(self._name, store, self._listed)) as keys:
            async for key in keys:
                if (problem := self._problem(key)) is None:
                    continue
                if may_refuse and problem.is_new and await store.read(key) != EMPTY:
                    raise self._refusal(key, problem.why, can_accept=problem.can_accept)
                if hidden is None and await store.read(key) != EMPTY:
                    hidden = key, problem.why
        if hidden is not None:
            _log.warning(
                "%s has stored keys that requests cannot reach, such as %.100r: %s. Rename or remove them with "
                "`synod state`.",
                self._name,
                *hidden,
            )

    def _problem(self, key: str) -> _Problem | None:
        matching = [spelling for spelling in self._spellings if spelling.matches(key)]
        if not matching:
            return None
        if all(spelling.rejects(key) for spelling in matching):
            is_new = bool(self._has_other_parsers(key))
            return _Problem("its parameter types reject that key", is_new=is_new, can_accept=True)
        is_new = bool(self._is_changed(key))
        if (spelled := spell_key(self._spellings, key)) != key:
            is_new = is_new and spell_key(self._old_spellings, key) == key
            return _Problem(f"its parameter types spell that key {spelled!r:.100}", is_new=is_new)
        if ESCAPED_SLASH in key and self._had_segment(key) and self._gains_path(key):
            return _Problem("a function with a path parameter has / for %2F, which you must replace", is_new=is_new)
        for variant in (other for old in self._retyped if old.matches(key) for other in old.variants(key)):
            if spell_key(self._spellings, variant) != key:
                why = f"a parameter has lost its type, so {variant!r:.100} no longer leads to that key"
                return _Problem(why, is_new=True, can_accept=True)
        return None

    def _refusal(self, key: str, why: str, *, can_accept: bool) -> UserError:
        command = f"synod state {self._name}"
        advice = (
            f"if no client sends such a key, accept the change with `synod rm {Layout(self._name).types}`"
            if can_accept
            else "stop all instances (with --join, use --instances 0), and respell the stored keys: "
            f"`{command} --export > FILE`, `{command} --delete "
            f"--yes`, `{command} --import FILE --app MODULE:APP`"
        )
        return UserError(
            f"{self._name} cannot start, because it would hide stored keys such as {key!r:.100}: {why}. Nothing was "
            f"changed. Keep the previous types in all routes and functions that share the key. Or, {advice}."
        )
