"""Starts a cell from the backup of an earlier one, and checks the guarantees of a restore."""

from dataclasses import replace
from typing import Final

from synod.base import SECOND, Configuration
from synod.core.storage import Identity, MemoryFileSystem, begin_directory
from synod.core.tree import Tree
from synod.wire import CREATE_EPHEMERAL, Create

from ._machine import DIRECTORY
lazy from ._world import World

KEPT: Final = "/restored"
"""The znode that the earlier cell has made. Its value is its path."""

WRITES_AFTER: Final = 1_000_000
"""Number of writes that the earlier cell may have made after the backup: stores have seen their zxids as tokens."""

CHUNK_BYTES: Final = 500
"""Size of a part of the first snapshot: small, so that there are several."""


class Restored:
    """The initial state of a restored cell: what one client, with its session, left in an earlier cell.

    Args:
        earlier: a `World` with one replica and one client that has not started. It is run here, and cannot be reused.
        members: the members of the new cell.
        level: the feature level of the earlier cell.
    """

    def __init__(self, earlier: World, members: Configuration, level: int) -> None:
        tree = _state_of(earlier, level)
        self.first = replace(members, backup=f"{tree.compute_digest():032x}", begins_at=tree.slot)
        """The first configuration of the new cell."""
        self._zxid_max = tree.zxid + WRITES_AFTER
        tree.start_new_cell(self.first.encode())
        tree.begin_snapshot()
        self._chunks = list(iter(lambda: tree.snapshot_step(CHUNK_BYTES), None))

    def put_on(self, fs: MemoryFileSystem, identity: Identity) -> None:
        """Make the data directory of a first member, as `synod restore` does."""
        begin_directory(fs, DIRECTORY, identity, self.first.begins_at, iter(self._chunks))

    def check(self, world: World, tree: Tree) -> None:
        """Check that the state at rest has the contents of the backup, and that no write has repeated a zxid.

        Raises:
            Violation: one of them is not so.
        """
        node = tree.nodes.get(KEPT.encode())
        if node is None or node.data != KEPT.encode():
            world.violated(f"{KEPT} was in the backup, and is not in the restored cell")
        for transaction in world.transactions:
            if transaction.writes and 0 < transaction.zxid <= self._zxid_max:
                world.violated(f"the restored cell repeats zxid {transaction.zxid} of the earlier one")


def _state_of(earlier: World, level: int) -> Tree:
    """Run the earlier cell, and return its state."""
    (machine,), (client,) = earlier.machines.values(), earlier.clients.values()
    machine.level = level
    earlier.idle_until = earlier.now + 60 * SECOND
    earlier.begin()
    earlier.run(earlier.now + 2 * SECOND)
    for request in (Create(KEPT, KEPT.encode()), Create(f"{KEPT}/holder", b"", flags=CREATE_EPHEMERAL)):
        client.ask(request, lambda _header, _reader: None)
    earlier.run(earlier.now + SECOND // 10)
    assert machine.replica is not None
    return machine.replica.tree
