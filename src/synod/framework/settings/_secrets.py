"""Erases the values of secret fields from the cell.

Only the user's class knows which fields are secret. A value can therefore reach the cell before the first instance starts,
or while an earlier release declares the field as a plain string. Each instance erases such values from the current version
and from the history. The versions are rewritten in place, because a new version would leave the old one readable.

An instance of that earlier release still uses the stored value, so the value stays until the last such instance has stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from synod.base import BadVersion, NoAuth, NoNode, SynodError
from synod.client import Cell
from synod.formats.settings import Version, paths

from ._known_fields import entries
from ._shape import Shape, child, decode, kinds

_log = logging.getLogger("synod.settings._secrets")

START_S: Final = 2.0
"""How long the start of an instance waits for the erasure, which then continues in the background."""

RETRY_S: Final = 5.0
"""Pause before the erasure is repeated after an error."""


class SecretFields:
    """The secret fields of a class, or those of them that are in `among`.

    Attributes:
        names: of the fields.
    """

    def __init__(self, shape: Shape, *, among: Iterable[str] | None = None) -> None:
        self._shape = shape
        fields = {name for node in shape for name in node.fields} if among is None else among
        self.names = frozenset(name for name in fields if kinds(child(shape, name)[1]) == {"secret"})

    def found_in(self, version: Version) -> frozenset[str]:
        """Return the fields that have a value in a version, in any environment."""
        return self.names.intersection(map(self._field_of, version.names))

    def removed_from(self, version: Version) -> Version:
        """Return a version without the values of these fields."""

        def cleaned(values: Mapping[str, Any]) -> dict[str, Any]:
            return {name: value for name, value in values.items() if self._field_of(name) not in self.names}

        environments = {name: cleaned(values) for name, values in version.environments.items()}
        return replace(version, values=cleaned(version.values), environments=environments)

    def _field_of(self, stored_name: str) -> str:
        """Resolve an alias too, which is stored as it was typed while the class is unknown."""
        return child(self._shape, paths.field_of(stored_name))[0]


async def erase(cell: Cell, path: str, secrets: SecretFields) -> None:
    """Remove the values of secret fields from every stored version. Log the result, which the operator must act on."""
    if not secrets.names:
        return
    erased: set[str] = set()
    protected: dict[str, frozenset[str]] = {}

    async def rewrite(znode: str) -> None:
        while True:
            try:
                data, stat = await cell.get(znode)
                version = Version.decode(data)
            except (NoNode, NoAuth, ValueError):
                return  # deleted since, for others, or not a version
            if not (found := secrets.found_in(version)):
                return
            try:
                await cell.set(znode, secrets.removed_from(version).encode(), version=stat.version)
            except (BadVersion, NoNode):
                continue
            except NoAuth:
                protected[znode] = found
            else:
                erased.update(found)
            return

    await rewrite(path)  # first, because each new version copies its values into the history
    with contextlib.suppress(NoNode, NoAuth):
        names = await cell.children(f"{path}/history")
        await asyncio.gather(*(rewrite(f"{path}/history/{name}") for name in names))
    if erased:
        _log.warning(
            "settings: %s: the secret %s was stored in the cell, and has been erased. Replace the secret, because "
            "readers and backups may have a copy. Pass it in an environment variable",
            path,
            ", ".join(sorted(erased)),
        )
    if protected:
        fields = sorted(frozenset().union(*protected.values()))
        _log.error(
            "settings: %s: the secret %s is stored in the cell, and this process may not erase it. Run `synod settings "
            "set %s %s`, and replace the secret. It is in %s",
            path,
            ", ".join(fields),
            path,
            " ".join(f"--reset {field}" for field in fields),
            ", ".join(sorted(protected)),
        )


class SecretEraser:
    """Keeps the secrets of a running instance's class out of the cell."""

    def __init__(self, cell: Cell, path: str, shape: Shape) -> None:
        self._cell = cell
        self._path = path
        self._shape = shape
        self._secrets = SecretFields(shape)
        self._has_tried = asyncio.Event()

    async def tried(self) -> None:
        """Wait for the first erasure, but not for long: the instance works without it as well."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_S):
                await self._has_tried.wait()

    async def run(self) -> None:
        """Erase the secrets now, and whenever a new version has one, until this is canceled."""
        while self._secrets.names:
            with contextlib.suppress(SynodError):  # the watch on the settings reports an outage
                await self._erase_when_unused()
                async for change in self._cell.watch(self._path):
                    with contextlib.suppress(ValueError):  # not a version
                        if self._secrets.found_in(Version.decode(change.data)):
                            await self._erase_when_unused()
            self._has_tried.set()
            await asyncio.sleep(RETRY_S)
        self._has_tried.set()

    async def _erase_when_unused(self) -> None:
        """Erase each field as soon as no running instance takes its value from the cell."""
        erased: frozenset[str] = frozenset()
        async for _ in self._cell.watch(f"{self._path}/instances", children=True):
            unused = self._secrets.names - await self._plain_fields()
            await erase(self._cell, self._path, SecretFields(self._shape, among=unused - erased))
            self._has_tried.set()
            erased = unused
            if unused == self._secrets.names:
                return

    async def _plain_fields(self) -> set[str]:
        """Return the fields that some running instance does not treat as secret."""
        try:
            running = await entries(self._cell, self._path)
        except NoAuth:
            return set()
        plain: set[str] = set()
        for entry in running.values():
            plain.update(set(entry.fields) - SecretFields(decode(entry.shape)).names)
        return plain
