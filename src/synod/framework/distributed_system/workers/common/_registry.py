"""Follows and writes the registry of one namespace's workers. `formats.state._workers` describes its znodes.

The registry is a service's directory at another path: below the namespace's values. So the right to write those values is also the
right to serve and to call.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

from synod.base import NoAuth, NoNode, SynodError
from synod.client import ACL, OPEN_ACL, Cell
from synod.client._internal import waiting
from synod.formats.state import Layout, WorkerEntry, WorkerRegistry
from synod.framework.directory import Directory, InstanceEntry
from synod.framework.http.asgi import Problem
from synod.framework.http.peers import prove_write_access


class Registry:
    """The registry as one system sees it. While the cell is unreachable, the last known state remains in use.

    Attributes:
        entries: by their names.
        on_change: is called on the event loop after each change.
    """

    def __init__(self, cell: Cell, namespace: str, layout: Layout) -> None:
        self.cell, self.namespace = cell, namespace
        self.paths = WorkerRegistry(layout.workers)
        self.directory = Directory(cell, namespace, self._changed, path=layout.workers)
        self.entries: dict[str, WorkerEntry] = {}
        self.on_change: Callable[[], None] = lambda: None
        self.acl: Sequence[ACL] = OPEN_ACL
        self._root = layout.root

    def _changed(self) -> None:
        decoded = {name: WorkerEntry.decode(value) for name, value in self.directory.members.view.items()}
        self.entries = {name: entry for name, entry in decoded.items() if entry is not None}
        self.on_change()

    def operations(self) -> list[str]:
        """Return the names of the operations that any worker has."""
        return sorted({name for entry in self.entries.values() for name in entry.operations})

    def lacks(self, path: str | None) -> str:
        """Say that no worker has an operation, in sentences of which the first follows "because"."""
        fault = "its `path` names no operation" if path is None else f"no worker has the operation {path!r:.200}"
        return f"{fault}. The workers of the namespace {self.namespace!r} have: {', '.join(self.operations())}."

    async def create(self, directory: str | None = None) -> None:
        """Create one directory, or else all of them. They get the namespace's ACL, because a new znode inherits none.

        A caller creates only the directory of its report, because that of the entries marks a namespace with workers.
        """
        await self.cell.ensure_path(self._root)
        self.acl, _ = await self.cell.get_acl(self._root)
        for path in [directory] if directory else [self.paths.entries, self.paths.loads, self.paths.unreachable]:
            await self.cell.ensure_path(path, acl=self.acl)

    async def prove_write_access(self) -> str:
        """Return the proof for HELLO, after publishing its hash if that is missing, as in a new session.

        Raises:
            NoAuth: this client may not write the namespace.
            NotSent: the hash could not be published this time.
        """
        try:
            _, proof = await prove_write_access(self.directory)
        except Problem:
            raise NoAuth(
                f"only a user that may write below {self.paths.path} can call the workers of the namespace "
                f"{self.namespace!r}, or be one of them. Nothing was applied. Connect as such a user."
            ) from None
        return proof.decode()

    async def is_outdated(self) -> bool:
        """Ask the cell whether it has an entry that has not arrived here yet. False if the cell cannot tell."""
        with contextlib.suppress(SynodError):
            await self.cell.sync()
            names = await self.cell.children(self.paths.entries)
            return not self.directory.members.view.keys() >= set(names)
        return False


class RegistryNode(InstanceEntry):
    """An ephemeral znode of the registry. It also returns if an operator deletes the whole registry."""

    def __init__(self, registry: Registry, directory: str, name: str, data: bytes) -> None:
        super().__init__(registry.cell, directory, name, data, acl=registry.acl)
        self._registry, self._directory, self._znode = registry, directory, waiting.child_of(directory, name)

    async def reconcile(self) -> bool:
        """Write the znode, and watch it. A service's entry has no watch until it is read for the second time."""
        is_finished = await super().reconcile()
        if not is_finished and await self._registry.cell.exists(self._znode, watch=self.invalidate) is None:
            self.invalidate()
        return is_finished

    async def recover(self, error: SynodError) -> None:
        """Create the missing directory, or wait before the next attempt."""
        if not isinstance(error, NoNode):
            await super().recover(error)
            return
        try:
            await self._registry.create(self._directory)
        except SynodError as failure:
            await waiting.backoff(self._registry.cell, failure)
