"""A live view of a service in the cell: its settings, its instances, and the table that assigns shards to them.

Instances and callers use the same view. `Directory.owner_of` looks up the instance that should own a key.
"""

import asyncio
import json
import logging
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from synod.base import SHARDS_PATH, UserError
from synod.client.recipes import Cache
from synod.formats.services import Instance, Table, UnreadableTable, shard_of
lazy from synod.client import Cell

from ._old_instances import ADVICE, describe_old, is_old
from ._templates import KeyRules

_log = logging.getLogger("synod.shards")

ROOT: Final = SHARDS_PATH

CALLER_PREFIX: Final = "caller-"
"""Precedes the hash in the name of a caller's znode: see `http.peers._write_access`."""


class Settings(NamedTuple):
    """The configuration that all instances and callers of a service must agree on.

    Args:
        shards: their number, which never changes.
        keys: the templates that say which request writes to which key.
        fenced: whether the store checks the token of every write.
        root: the application's root path, which is no part of a key.
    """

    shards: int
    keys: tuple[str, ...]
    fenced: bool
    root: str = ""

    def encode(self) -> bytes:
        """Return the value of the settings' znode."""
        return json.dumps(self._asdict(), separators=(",", ":")).encode()

    @classmethod
    def decode(cls, path: str, value: bytes) -> Settings:
        """Read the value of the settings' znode. Fields that this version does not know are ignored.

        Raises:
            UserError: it is not one.
        """
        try:
            entry = json.loads(value)
            return cls(int(entry["shards"]), tuple(entry["keys"]), bool(entry["fenced"]), str(entry.get("root", "")))
        except (ValueError, KeyError, TypeError) as error:
            raise UserError(
                f"{path} is not a valid service record ({error!r}). Nothing was changed. Delete that znode if no "
                "instance of the service is running."
            ) from error


class Directory:
    """Watches one service. While the cell is unreachable, the last known state remains in use.

    Args:
        cell: a started client.
        service: the name of the service.
        on_change: called on the event loop after every change, the first state included.
        path: of the directory, if it is not that of a service.
    """

    def __init__(
        self, cell: Cell, service: str, on_change: Callable[[], object] | None = None, *, path: str | None = None
    ) -> None:
        self.cell = cell
        self.service = service
        self.path = path or f"{ROOT}/{service}"
        self.settings: Settings | None = None
        self.rules = KeyRules(())
        self.instances: Mapping[str, Instance] = {}
        self.caller_hashes: set[str] = set()
        """Of the instances and other clients that may call the service's functions."""
        self._client_hashes: set[str] = set()
        self.table = Table.empty(1)
        self.members = Cache(cell, f"{self.path}/instances", on_change=self._members_changed)
        self._service = Cache(cell, self.path, on_change=self._service_changed)
        self._on_change = on_change
        self._news: dict[asyncio.Future[None], None] = {}

    async def start(self) -> None:
        """Begin to follow the service, and wait for the first state, which may be empty."""
        await self._service.start()
        await self.members.start()

    async def stop(self) -> None:
        """Stop following."""
        await self.members.stop()
        await self._service.stop()

    def _service_changed(self, view: Mapping[str, bytes]) -> None:
        self._client_hashes = {name.removeprefix(CALLER_PREFIX) for name in view if name.startswith(CALLER_PREFIX)}
        if "settings" in view:
            settings = Settings.decode(f"{self.path}/settings", view["settings"])
            if settings != self.settings:
                self.settings, self.rules = settings, KeyRules(settings.keys, settings.root)
        if "table" in view:
            try:
                self.table = Table.decode(view["table"])
            except UnreadableTable as error:
                _log.warning("%s/table: %s", self.path, error)
        self._tell()

    def _members_changed(self, view: Mapping[str, bytes]) -> None:
        known = (Instance.decode(name, value) for name, value in view.items())
        before, self.instances = self.instances, {instance.name: instance for instance in known if instance is not None}
        for instance in self.instances.values():
            if instance.name not in before and is_old(instance):
                _log.error("%s. %s", describe_old(self.service, instance), ADVICE)
        self._tell()

    def _tell(self) -> None:
        self.caller_hashes = self._client_hashes | {instance.caller_hash for instance in self.instances.values()}
        news, self._news = self._news, {}
        for waiting in news:
            if not waiting.done():
                waiting.set_result(None)
        if self._on_change is not None:
            self._on_change()

    def owner_of(self, key: str) -> Instance | None:
        """Return the instance that should own a key; None if there is none now."""
        name = self.table.owner_of(shard_of(key, self.table.count))
        return None if name is None else self.instances.get(name)

    def is_last_survivor(self, name: str, lost: Collection[str]) -> bool:
        """Return whether an instance is the only one that takes keys, apart from those that were lost while they ran a request.

        That request may be what crashes them, so such an instance should not get it.
        """
        others = [other for other in self.instances.values() if other.name != name and other.weight > 0]
        return name not in lost and all(other.name in lost for other in others)

    async def changed(self) -> None:
        """Wait for the next change."""
        waiting: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._news[waiting] = None
        try:
            await waiting
        finally:
            self._news.pop(waiting, None)  # callers give up many times a second while a service is down
