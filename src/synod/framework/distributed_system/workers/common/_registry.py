"""The *registry*: the znodes by which the callers of a namespace find its workers.

Each worker keeps an *entry* there: an ephemeral znode with its address and its operations, which vanishes when the worker's session
ends. Workers also publish their load, and callers the workers that they cannot reach. `formats.state._workers` lists the znodes.

- `Registry` is the reading side. It watches the entries, so that choosing a worker needs no request to the cell.
- `RegistryNode` is the writing side. It keeps one ephemeral znode in the registry, also across sessions.

The instances of a service find each other in the same way, so both classes build on `framework.directory`.

The registry lies below the znode of the namespace's values, and has that znode's ACL. So exactly the users who may write those
values may be workers. A caller shows that it has this right too, with `Registry.prove_write_access`.
"""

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
        paths: of the registry's directories.
        directory: watches the entries. Its owner starts it.
        entries: of the workers, by the names of their znodes. An entry that cannot be decoded is left out.
        on_change: is called on the event loop after each change of `entries`.
        acl: for new znodes of the registry, once `create` has read it.
    """

    def __init__(self, cell: Cell, namespace: str, layout: Layout) -> None:
        self.cell = cell
        self.namespace = namespace
        self.paths = WorkerRegistry(layout.workers)
        self.directory = Directory(cell, namespace, self._decode_entries, path=layout.workers)
        self.entries: dict[str, WorkerEntry] = {}
        self.on_change: Callable[[], None] = lambda: None
        self.acl: Sequence[ACL] = OPEN_ACL
        self._namespace_path = layout.root

    def _decode_entries(self) -> None:
        decoded = {name: WorkerEntry.decode(value) for name, value in self.directory.members.view.items()}
        self.entries = {name: entry for name, entry in decoded.items() if entry is not None}
        self.on_change()

    def operations(self) -> list[str]:
        """Return the names of the operations that any worker has."""
        return sorted({name for entry in self.entries.values() for name in entry.operations})

    def lacks(self, path: str | None) -> str:
        """Return the end of the message "the request was not applied, because ...", for an operation that no worker has."""
        fault = "its `path` names no operation" if path is None else f"no worker has the operation {path!r:.200}"
        return f"{fault}. The workers of the namespace {self.namespace!r} have: {', '.join(self.operations())}."

    async def create(self, directory: str | None = None) -> None:
        """Create the given directory of the registry, or all its directories if none is given.

        A worker creates all of them. A caller must create only the directory for its report, because other systems take the
        directory of the entries as a sign that the namespace has had workers.
        """
        await self.cell.ensure_path(self._namespace_path)
        self.acl, _ = await self.cell.get_acl(self._namespace_path)  # a new znode does not inherit its parent's ACL
        directories = [directory] if directory else [self.paths.entries, self.paths.loads, self.paths.unreachable]
        for path in directories:
            await self.cell.ensure_path(path, acl=self.acl)

    async def prove_write_access(self) -> str:
        """Return the secret that this caller sends in its first frame to a worker.

        The worker accepts the secret if the registry has its hash, which only a user with write access can have put there. The
        hash is ephemeral, so this publishes it again in each new session.

        Raises:
            NoAuth: this client may not write the namespace.
            NotSent: the hash could not be published this time.
        """
        try:
            _, proof = await prove_write_access(self.directory)
        except Problem:  # the refusal, in the form in which a service would send it
            raise NoAuth(
                f"only a user that may write below {self.paths.path} can call the workers of the namespace "
                f"{self.namespace!r}, or be one of them. Nothing was applied. Connect as such a user."
            ) from None
        return proof.decode()

    async def is_outdated(self) -> bool:
        """Return whether the cell has an entry whose watch event has not arrived here yet. False if the cell does not respond.

        Ask this before you tell a user that there is no worker, because that user may just have started one.
        """
        try:
            await self.cell.sync()
            names = await self.cell.children(self.paths.entries)
        except SynodError:
            return False
        return any(name not in self.directory.members.view for name in names)


class RegistryNode(InstanceEntry):
    """Keeps one ephemeral znode in the registry, and creates it again if it vanishes, even together with its directory.

    After `start`, the base class calls `reconcile` whenever the znode may be wrong, and `recover` if that call has failed.
    """

    def __init__(self, registry: Registry, directory: str, name: str, data: bytes) -> None:
        super().__init__(registry.cell, directory, name, data, acl=registry.acl)
        self._registry = registry
        self._directory = directory
        self._znode = waiting.child_of(directory, name)

    async def reconcile(self) -> bool:
        """Write the znode, and return whether there is nothing left to keep, because the client is closed.

        The base class sets no watch on a znode that it has just created, so it would miss the znode's deletion.
        """
        is_closed = await super().reconcile()
        if is_closed:
            return True
        if await self._registry.cell.exists(self._znode, watch=self.invalidate) is None:
            self.invalidate()  # it was deleted before the watch was set
        return False

    async def recover(self, error: SynodError) -> None:
        """Create the missing directory, or wait before the next attempt."""
        if not isinstance(error, NoNode):
            await super().recover(error)
            return
        try:
            await self._registry.create(self._directory)
        except SynodError as failure:
            await waiting.backoff(self._registry.cell, failure)
