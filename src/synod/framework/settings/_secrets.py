"""Erases secrets from the stored versions of settings.

Only the user's class knows which values are secret, so a secret can reach the cell before that class has run. It is erased
from the current version and from the history. The versions are rewritten in place, because a new version would leave the
old one readable. The other values of a group that contains a secret always stay.

An erasure cannot be undone, and another class may read the same field as a plain value. That class need not be running: it
may be paused, a nightly job, or the target of a rollback. So an instance erases a secret only if no class has ever read its
field from the cell (`plain_fields`). Otherwise it logs the reset with which the operator erases the secret.
"""

import asyncio
import contextlib
import logging
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from synod.base import BadVersion, NoAuth, NoNode, SynodError
from synod.client import Cell
from synod.formats.settings import Version, paths

from ._known_fields import plain_fields
from ._shape import Shape, child, items, kinds

_log = logging.getLogger("synod.settings")


class StoredSecret(NamedTuple):
    """The place of one secret in a version.

    Attributes:
        environment: "" for the values of all environments.
        name: the stored name of the secret itself, even if a surrounding group is stored as a whole.
    """

    environment: str
    name: str


def secrets_in(version: Version, shape: Shape) -> set[StoredSecret]:
    """Return the secrets of a version. A field counts only if all builds in `shape` take it from a variable."""
    found: set[StoredSecret] = set()
    for environment, values in (("", version.values), *version.environments.items()):
        for name, value in values.items():
            parts = paths.split(name)
            field = child(shape, parts[0])[1]  # this resolves an alias, which is stored while the class is unknown
            if kinds(field) == {"secret"}:
                inner = tuple(content for node in field for content in node.rest)
                for key in parts[1:]:
                    inner = _shape_at(inner, key)
                found.update(StoredSecret(environment, paths.join(leaf)) for leaf in _leaves(value, parts, inner))
    return found


def _shape_at(shape: Shape, key: str) -> Shape:
    """Return the shape of the value at a key or an index. Each part of a secret is secret."""
    return shape if "secret" in kinds(shape) else (*child(shape, key)[1], *items(shape))


def _leaves(value: object, parts: paths.Parts, shape: Shape) -> Iterator[paths.Parts]:
    if "secret" in kinds(shape) | kinds(items(shape)):  # a list of secrets is one secret, so that no index shifts
        yield parts
    elif isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _leaves(inner, (*parts, str(key)), _shape_at(shape, str(key)))


def _without(version: Version, secrets: Collection[StoredSecret]) -> Version:
    def cleaned(environment: str, values: Mapping[str, Any]) -> dict[str, Any]:
        leaves = {paths.split(secret.name) for secret in secrets if secret.environment == environment}
        kept = [name for name in values if paths.split(name) not in leaves]
        return {name: _pruned(values[name], paths.split(name), leaves) for name in kept}

    environments = {name: cleaned(name, values) for name, values in version.environments.items()}
    return replace(version, values=cleaned("", version.values), environments=environments)


def _pruned(value: object, parts: paths.Parts, leaves: Collection[paths.Parts]) -> object:
    if isinstance(value, dict):
        kept = [key for key in value if (*parts, key) not in leaves]
        return {key: _pruned(value[key], (*parts, key), leaves) for key in kept}
    if isinstance(value, list):
        return [_pruned(item, (*parts, str(index)), leaves) for index, item in enumerate(value)]
    return value


async def _erase(
    cell: Cell, path: str, shape: Shape, may_erase: Callable[[StoredSecret], bool]
) -> tuple[set[StoredSecret], set[StoredSecret]]:
    """Erase secrets from every stored version. Return those that were erased, and those that are left."""
    erased: set[StoredSecret] = set()
    left: set[StoredSecret] = set()

    async def rewrite(znode: str) -> None:
        while True:
            try:
                data, stat = await cell.get(znode)
                version = Version.decode(data)
            except NoNode, NoAuth, ValueError:
                return  # deleted since, for others, or not a version
            found = secrets_in(version, shape)
            if erasable := set(filter(may_erase, found)):
                try:
                    await cell.set(znode, _without(version, erasable).encode(), version=stat.version)
                except BadVersion, NoNode:
                    continue
                except NoAuth:
                    erasable = set()
            erased.update(erasable)
            left.update(found - erasable)
            return

    await rewrite(path)  # first, because each new version copies its values into the history
    with contextlib.suppress(NoNode, NoAuth):
        names = await cell.children(f"{path}/history")
        await asyncio.gather(*(rewrite(f"{path}/history/{name}") for name in names))
    return erased, left


async def erase_reset(cell: Cell, path: str, shape: Shape, *, names: Iterable[str], environment: str) -> None:
    """Erase the secrets at or inside the stored names that were reset in an environment."""

    def resolved(name: str) -> str:
        inner, parts = shape, list[str]()
        for part in paths.split(name):
            key, inner = child(inner, part)
            parts.append(key)
        return paths.join(tuple(parts))

    outer = [resolved(name) for name in names]

    def was_reset(secret: StoredSecret) -> bool:
        return secret.environment == environment and any(paths.is_within(resolved(secret.name), name) for name in outer)

    kinds_by_field = {field: kinds(child(shape, field)[1]) for field in map(paths.field_of, outer)}
    if {"secret"} in kinds_by_field.values():
        await _erase(cell, path, shape, was_reset)
    for field, found in kinds_by_field.items():
        if found > {"secret"}:
            _log.warning(
                "settings: %s: the history keeps the old values of %s, because a running release does not treat that "
                "field as a secret. To erase them, repeat this reset after that release has stopped",
                path,
                field,
            )


class SecretEraser:
    """Keeps the secrets of a running instance's class out of the cell."""

    def __init__(self, cell: Cell, path: str, shape: Shape, *, environment: str) -> None:
        self._environment = environment
        self._cell = cell
        self._path = path
        self._shape = shape
        self._left: set[StoredSecret] | None = None  # by the last erasure

    async def check(self, data: bytes | None) -> bool:
        """Erase what may be erased, at the first call and if the current version, `data`, has a new secret.

        Returns:
            Whether `data` is outdated, because a secret in it was erased.
        """
        try:
            found = secrets_in(Version.decode(data), self._shape)
        except ValueError:
            found = set()
        if self._left is not None and found <= self._left:
            return False
        try:
            plain = await plain_fields(self._cell, self._path)

            def is_unused(secret: StoredSecret) -> bool:
                if self._environment and secret.environment not in ("", self._environment):
                    return False  # that environment may get another release, which has not started yet
                return plain is not None and paths.field_of(secret.name) not in plain

            erased, self._left = await _erase(self._cell, self._path, self._shape, is_unused)
            self._report(erased, self._left)
            return bool(found) and (await self._cell.get(self._path))[0] != data
        except SynodError as error:  # the settings are followed anyway
            _log.warning(
                "settings: %s: cannot check for stored secrets; retrying at the next change: %s", self._path, error
            )
            return False

    def _report(self, erased: Collection[StoredSecret], left: Collection[StoredSecret]) -> None:
        if erased:
            _log.warning(
                "settings: %s: the secret %s was stored in the cell, and has been erased. Replace the secret, because "
                "readers and backups may have a copy. Pass it in an environment variable",
                self._path,
                ", ".join(sorted({paths.dotted(secret.name) for secret in erased})),
            )
        for secret in sorted(left):
            words = ["synod", "settings", "set", self._path, "--reset", paths.unambiguous(secret.name)]
            if secret.environment:
                words += ["--env", secret.environment]
            _log.error(
                "settings: %s: the secret %s is stored in the cell, where another release may still read it. When none "
                "does, erase it from the settings and their history with `%s`, and replace the secret",
                self._path,
                paths.dotted(secret.name),
                shlex.join(words),
            )
