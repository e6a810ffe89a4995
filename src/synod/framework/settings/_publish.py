"""Publishes versions of settings and keeps their history, with or without access to the user's class."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from synod.base import BadVersion, NoAuth, NodeExists, NoNode, NotApplied, SynodError
from synod.client import ACL, PERM_CREATE, PERM_DELETE, PERM_WRITE, Cell, arguments, claims, validate_path

from . import _paths as paths
from ._acl import child_acl
from ._document import Version
from ._errors import Invalid
from ._input import FORCE, InputReader
from ._known_fields import KnownFields, known_fields
from ._shape import kinds

HISTORY_MAX: Final = 100
"""Versions that are kept."""

TRIES_MAX: Final = 10
"""How often a change is made again because another one came first."""

PAUSE_S: Final = 0.02
"""Maximum pause before the second attempt; that before the third one is twice as long, and so on."""

_log = logging.getLogger("synod.settings._publish")


class _NotThere(NotApplied):
    """The cell responded, but does not have the requested data."""

    code = NoNode.code  # not -1, which means that no replica was reached


class SettingsChanged(NotApplied):
    """Another version was published since the one that the caller has seen. Nothing was published."""


class Editor:
    """Reads and publishes the settings below one path.

    Args:
        cell: a started client.
        path: of the settings.
        check: called with a version before it is published; it raises if the version is wrong. It may be a coroutine function.
    """

    def __init__(self, cell: Cell, path: str, check: Callable[[Version], object] | None = None) -> None:
        validate_path(path)
        self._cell = cell
        self._path = path
        self._check = check

    async def read(self) -> Version:
        """Return the present version.

        Raises:
            NotApplied: the znode holds something else.
        """
        return (await self._read())[0]

    async def history(self) -> list[Version]:
        """Return the published versions that are kept, the latest one first."""
        found = []
        try:
            names = await self._cell.children(f"{self._path}/history")
        except NoNode:
            return []
        for name in sorted(names, reverse=True):
            try:
                found.append(Version.decode((await self._cell.get(f"{self._path}/history/{name}"))[0]))
            except (NoNode, NoAuth, ValueError):
                continue  # deleted since, for others, or not of ours
        return found

    async def change(
        self,
        values: Mapping[str, Any],
        *,
        reset: tuple[str, ...] = (),
        environment: str = "",
        why: str = "",
        by: str = "",
        seen: int | None = None,
        force: bool = False,
    ) -> Version:
        """Publish a version with some values changed. Changes of other fields at the same time are kept.

        Args:
            values: the new values, by field, alias or dotted name such as "pool.max_total".
            reset: fields that go back to the value that counts without the changed one.
            environment: change only what differs there.
            why: the reason, for the history.
            by: names the user or program for the history; this process if empty.
            seen: refuse the change if another version than this is the present one.
            force: also publish unknown names that resemble known ones, such as those of a future build.

        Returns:
            The published version.

        Raises:
            SettingsChanged: `seen` is not the present version.
            UserError: a name looks misspelled, or the values are rejected. Nothing was published.
        """
        arguments.text(why, "a reason")
        by = by or claims.process_name()
        last = await self._latest()
        known = await known_fields(self._cell, self._path)

        def make(now: Version) -> Version:
            stored = now.environments.get(environment, {}) if environment else now.values
            changes, resets, unknown = _read(known, values, reset, stored, force=force)
            if unknown and self._check is None:  # else the instance that tries the version reports them
                _log.warning("%s has no field %s, which only another build could use", known.owner, ", ".join(unknown))
            after = now.changed(changes, reset=resets, environment=environment, by=by, why=why, latest=last)
            if known.has_old_instances and not force:
                _reject_dotted_names(changes.keys() & after.names)
            return after

        return await self._publish(make, seen)

    async def back_to(self, version: int, *, why: str = "", by: str = "", seen: int | None = None) -> Version:
        """Publish the values of an old version as the latest one, also over what another program has written there.

        Raises:
            NotApplied: the version is not kept any more.
        """
        history = await self.history()
        old = next((one for one in history if one.version == version), None)
        if old is None:
            raise _NotThere(f"{self._path} has no version {version} in its history; nothing was published")
        await self._reclaim(history[0])
        by = by or claims.process_name()
        last = history[0].version
        return await self._publish(lambda now: now.again(old, by=by, why=why, latest=last), seen)

    async def _latest(self) -> int:
        """Return the last version in the history."""
        try:
            names = await self._cell.children(f"{self._path}/history")
        except NoNode:
            return 0
        return max((int(name) for name in names if name.isdecimal()), default=0)

    async def _reclaim(self, latest: Version) -> None:
        """Give the znode its latest version again if another program has written something else there."""
        data, stat = await self._cell.get(self._path)
        try:
            Version.decode(data)
        except ValueError:
            with contextlib.suppress(BadVersion):  # another client has repaired it
                await self._cell.set(self._path, latest.encode(), version=stat.version)

    async def _read(self) -> tuple[Version, int]:
        """Return the present version, and that of its znode; -1 without one."""
        try:
            data, stat = await self._cell.get(self._path)
            if data:
                return Version.decode(data), stat.version
            # New, or emptied by another program: then the versions count on, and nothing that was set is lost.
            return next(iter(await self.history()), Version()), stat.version
        except NoNode:
            return Version(), -1
        except ValueError as wrong:
            raise _NotThere(
                f"{self._path} holds no settings ({wrong}): go back to a version of its history, if it has one, or use another path"
            ) from wrong

    async def _publish(self, make: Callable[[Version], Version], seen: int | None) -> Version:
        for attempt in range(TRIES_MAX):
            await asyncio.sleep(random.uniform(0, PAUSE_S) * attempt)  # others change it as well: let one of them pass
            now, stored = await self._read()
            if seen is not None and now.version != seen:
                raise SettingsChanged(
                    f"{self._path} is at version {now.version}, published by {now.by or 'an unknown program'}, and no longer at "
                    f"{seen}; nothing was published: look at it again"
                )
            after = Version.decode(make(now).encode())  # others will read it like this, so check this
            if self._check is not None:
                found = self._check(after)
                if inspect.isawaitable(found):
                    await found
            with contextlib.suppress(BadVersion, NodeExists, NoNode):  # another change came first
                await self._write(after, stored)
                return after
        raise SettingsChanged(f"{self._path} is changed all the time; nothing was published: try again")

    async def _write(self, after: Version, stored: int) -> None:
        cell, history = self._cell, f"{self._path}/history"
        if stored < 0:
            await cell.ensure_path(self._path)
            stored = (await cell.get(self._path))[1].version
        if after.version == 1:
            for below in ("instances", "trials"):  # programs that may only read the settings write there
                await cell.ensure_path(f"{self._path}/{below}")
        acl = await child_acl(cell, self._path, PERM_WRITE, PERM_CREATE | PERM_DELETE)
        await cell.ensure_path(history, acl=acl)
        with contextlib.suppress(NotApplied):  # this needs the right to change access lists
            await self._protect(history, acl)
        data = after.encode()
        async with cell.transaction() as together:
            together.set(self._path, data, version=stored)
            together.create(f"{history}/{after.version:010}", data, acl=acl)
        if after.version > HISTORY_MAX:
            with contextlib.suppress(SynodError):  # the new version is published, whatever happens to the old one
                await cell.delete(f"{history}/{after.version - HISTORY_MAX:010}")

    async def _protect(self, history: str, acl: list[ACL]) -> None:
        """Give the earlier versions the access list that the settings have got since."""
        known, _ = await self._cell.get_acl(history)
        if set(known) != set(acl) and all(one.scheme != "auth" for one in acl):
            for name in await self._cell.children(history):
                await self._cell.set_acl(f"{history}/{name}", acl)
            await self._cell.set_acl(history, acl)


def _read(
    known: KnownFields, values: Mapping[str, Any], reset: Iterable[str], stored: Mapping[str, Any], *, force: bool
) -> tuple[dict[str, Any], tuple[str, ...], tuple[str, ...]]:
    """Return the changes and the resets by stored name, and the unknown names. A stored value can always be reset."""
    reader = InputReader(known.shape, force=force)
    changes = reader.read(values)
    for field in map(paths.field_of, changes):
        if kinds(InputReader(known.shape).name(field)[1]) == {"secret"} and not force:
            raise Invalid(
                f"{field} is a secret, which the cell does not store; nothing was published. Set it in the environment of each process"
            )
    resets = []
    for given in reset:
        name = given if given in stored else InputReader(known.shape).name(given)[0]
        remaining = dict(stored)
        paths.remove(remaining, name)
        resets.append(name if remaining != stored else reader.name(given)[0])
    if not force and any(reader.unknown.values()):  # a name that resembles no field may be that of a future build
        reader.check(known.owner)
    return changes, tuple(resets), () if force else tuple(reader.unknown)


def _reject_dotted_names(names: Iterable[str]) -> None:
    for name in names:
        if name != paths.field_of(name):
            raise Invalid(
                f"an instance with synod 0.2 or older is running, and would ignore {paths.dotted(name)}; nothing was published. "
                f"Set all of {paths.field_of(name)} as JSON, or {FORCE}"
            )
