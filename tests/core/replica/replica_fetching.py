"""A replica that fetches a snapshot from its leader."""

from replica_driven import CELL, Driven, batch, hello

from synod.base import Ballot, Entry, ReplicaId, Slot
from synod.core.paxos import Heartbeat, Slots
from synod.core.replica import (
    ReplicaOptions,
    SnapshotChunk,
    TransferRead,
)
from synod.core.replica._frontend import Frontend
from synod.core.tree import Tree, encode_create_session, encode_group

SNAPSHOT, LAST = 20, 30
OLD, NEW = Ballot(5, 2), Ballot(6, 3)


def entry(slot: Slot, origin: ReplicaId = 2) -> Entry:
    """A slot that opens a hundred sessions, so that the state is loaded in many steps."""
    group = encode_group(origin, 1, slot, [encode_create_session(conn, 30_000, bytes(16)) for conn in range(100)])
    return Entry(slot, OLD, batch(group))


def state(origin: ReplicaId = 2, then: bytes | None = None, members: bytes | None = None) -> list[bytes]:
    """The snapshot of replica 2, with requests of `origin` in all slots but the last."""
    tree = Tree(configuration=CELL.encode())
    unheard = Frontend(origin=0, boot=0, tree=tree, options=ReplicaOptions(), draw_secret=bytes)
    for slot in range(1, SNAPSHOT + 1):
        tree.apply(slot, entry(slot, origin).value, unheard)
    if then is not None:
        tree.apply(SNAPSHOT + 1, then, unheard)
    if members is not None:
        tree.configuration = members
    tree.begin_snapshot()
    return list(iter(lambda: tree.snapshot_step(1 << 20), None))


def fetching() -> Driven:
    """A replica that is far behind and fetches the snapshot of replica 2, while replica 3 leads."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(2, LAST, True, ()))
    driven.take(2, SnapshotChunk(SNAPSHOT, 0, 1, b"!"))
    assert isinstance(driven.jobs.pop(), TransferRead)
    return driven
