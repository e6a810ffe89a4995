"""The scopes of the search. Each one is small enough to be searched completely, and combines certain events."""

from model_cell import Shape, Step
from model_search import Scope, Way


def started(*ids: int) -> Way:
    """Start these replicas, which create the cell; 1 leads, and one write is chosen."""
    return (*(("start", i) for i in ids), ("created",), ("lead", 1), ("write", 1))


CUT_OFF: tuple[Step, ...] = (("part", 1), ("write", 1))
"""The leader is disconnected, and has a write that no other replica has."""

LAGGING: Way = (
    *started(1, 2, 3),
    ("stop", 3),
    *(("write", 1) for _ in range(4)),
    ("snapshots", 0),
    ("start", 3),
    ("write", 1),
)
"""Replica 3 was away. It misses slots that are only in the snapshots of 1, which are in transfer."""

SCOPES = {
    "a disk is emptied, and replicas come and go": (
        Scope(
            begin=started(1, 2, 3),
            often={"wipe": 1, "stop": 2, "start": 2, "write": 1, "lead": 1},
            steps=6,
        ),
        1_800,
    ),
    "two disks are emptied": (
        Scope(
            begin=started(1, 2, 3),
            often={"wipe": 2, "stop": 2, "start": 1, "lead": 1},
            hurt_max=2,
            steps=5,
        ),
        400,
    ),
    "an older disk is put back while a leader is cut off": (
        Scope(
            shape=Shape(calm=True),
            begin=started(1, 2, 3),
            often={"back": 1, "write": 1, "lead": 1, "part": 1, "restart": 1},
            steps=4,
        ),
        1_700,
    ),
    "one of two voters is removed, and power fails": (
        Scope(
            shape=Shape(voters=2),
            begin=started(1, 2),
            often={"change": 1, "stall": 1, "power": 1, "start": 1, "wait": 1},
            waits=(14,),
            heals=True,
            steps=4,
        ),
        170,
    ),
    "a snapshot of a peer is damaged": (
        Scope(
            shape=Shape(snapshots=(2, 3), segment_blocks=(16, 2, 2)),
            begin=(*started(1, 2, 3), ("save", 1), *CUT_OFF),
            often={"part": 1, "write": 2, "lead": 1, "rot": 1, "restart": 1},
            sides=((2,),),
            steps=6,
        ),
        1_400,
    ),
    "a snapshot of a peer covers votes": (
        Scope(
            shape=Shape(observers=1, snapshots=(1, 2, 3), segment_blocks=(2, 2, 2, 16)),
            begin=(*started(1, 2, 3), ("write", 1), ("write", 1), ("snapshots", 0), ("start", 4)),
            often={"part": 2, "write": 2, "lead": 1, "restart": 1, "snapshots": 1},
            at={"restart": (4,), "lead": (2,)},
            sides=((1, 4), (1,)),
            steps=6,
        ),
        650,
    ),
    "a disk answers late": (
        Scope(
            begin=(*started(1, 2, 3), *CUT_OFF, ("late", 1)),
            often={"part": 1, "lead": 1, "stall": 1, "go": 1, "ask": 1, "tell": 1},
            at={"ask": (1,)},
            sides=((2,),),
            steps=6,
        ),
        600,
    ),
    "a snapshot comes beside the log of another leader": (
        Scope(
            shape=Shape(snapshots=(1,), segment_blocks=(2, 16, 16)),
            begin=LAGGING,
            often={"late": 1, "tell": 1, "snapshots": 1, "lead": 1, "stall": 1, "go": 1},
            at={"late": (3,), "stall": (3,), "lead": (2,)},
            steps=6,
        ),
        130,
    ),
    "a disk hangs while it takes over a snapshot": (
        Scope(
            shape=Shape(snapshots=(1,), segment_blocks=(2, 16, 16)),
            begin=LAGGING,
            often={"stall": 1, "go": 1, "snapshots": 1, "lead": 1, "write": 1},
            at={"stall": (3,)},
            steps=5,
        ),
        200,
    ),
    "power fails while a snapshot is taken over": (
        Scope(
            shape=Shape(snapshots=(1,), segment_blocks=(2, 16, 16)),
            begin=LAGGING,
            often={"stall": 1, "power": 1, "start": 1, "snapshots": 1, "write": 1, "lead": 1, "go": 1},
            at={"stall": (3,), "power": (3,), "start": (3,)},
            steps=7,
            heals=True,
        ),
        680,
    ),
    "a vote is damaged while a leader is cut off": (
        Scope(
            begin=(*started(1, 2, 3), *CUT_OFF),
            often={"spoil": 1, "write": 1, "lead": 1, "part": 1, "restart": 1},
            steps=4,
            heals=True,
        ),
        1_000,
    ),
    "clients write while a snapshot is fetched": (
        Scope(
            shape=Shape(snapshots=(1, 2), segment_blocks=(2, 2, 2), chunk_bytes=200),
            begin=LAGGING,
            often={"write": 3, "snapshots": 2, "lead": 1},
            arrive=(2, None),
            steps=5,
        ),
        190,
    ),
}
"""The scopes that are searched completely, with the minimum number of states."""

ANYTHING = {
    "write": 6,
    "lead": 4,
    "part": 5,
    "stop": 2,
    "start": 5,
    "restart": 2,
    "power": 2,
    "wipe": 1,
    "rot": 1,
    "save": 2,
    "stall": 2,
    "go": 3,
    "late": 1,
    "tell": 2,
    "snapshots": 2,
    "wait": 2,
}
"""Relative frequencies of the steps."""

WALKS = {
    "three voters": Scope(
        shape=Shape(segment_blocks=(8, 2, 2)),
        begin=started(1, 2, 3),
        often=ANYTHING,
        waits=(1, 2),
        hurt_max=2,
        steps=25,
        heals=True,
    ),
    "snapshots after each slot": Scope(
        shape=Shape(snapshots=(2, 3), segment_blocks=(16, 2, 2), chunk_bytes=300),
        begin=started(1, 2, 3),
        often=ANYTHING,
        waits=(1, 2),
        arrive=(0, 1, 3, None),
        steps=25,
        heals=True,
    ),
    "members change": Scope(
        shape=Shape(spares=1, snapshots=(1,), segment_blocks=(8, 2, 2, 8)),
        begin=started(1, 2, 3),
        often={**ANYTHING, "change": 8},
        changes=("added", "removed", "replaced", "promoted"),
        waits=(1, 2),
        steps=25,
        heals=True,
    ),
    "five voters": Scope(
        shape=Shape(voters=5, snapshots=(1, 2), segment_blocks=(8, 2, 2, 8, 2)),
        begin=started(1, 2, 3, 4, 5),
        often=ANYTHING,
        sides=((1,), (2,), (3,), (1, 4), (2, 5), (1, 2), (3, 4)),
        waits=(1, 2),
        hurt_max=2,
        steps=30,
        heals=True,
    ),
}
