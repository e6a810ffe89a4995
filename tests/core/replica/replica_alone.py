"""A single replica with its disk in memory, for tests of one replica."""

import random

from synod.base import Configuration, Micros
from synod.core.replica import Replica, ReplicaOptions
from synod.core.storage import Identity, MemoryFileSystem, Store, StoreOptions, format_directory
from synod.core.tree import Tree

SEGMENT_BYTES = 1 << 20


def new_replica(
    configuration: Configuration, now: Micros, options: ReplicaOptions | None = None
) -> tuple[Store, Replica]:
    """Replica 1 of a new cell, and the store that it began from. Beside other voters, it is a veteran: see `Driven`."""
    fs = MemoryFileSystem()
    format_directory(fs, "/data", Identity(1, 1, configuration))
    return started(fs, configuration, now, options, is_veteran=len(configuration.voters) > 1)


def started(
    fs: MemoryFileSystem,
    configuration: Configuration,
    now: Micros,
    options: ReplicaOptions | None = None,
    *,
    is_veteran: bool = False,
) -> tuple[Store, Replica]:
    """Replica 1, started from this disk."""
    small = StoreOptions(segment_bytes=SEGMENT_BYTES)  # to make a large one takes longer than the test
    store = Store.open(fs, "/data", cell_id=configuration.cell_id, replica_id=1, options=small)
    replica = Replica(
        id=1,
        configuration=configuration,
        options=options or ReplicaOptions(),
        recovered=store.recovered,
        tree=Tree(configuration=configuration.encode()),
        boot=store.boot,
        rng=random.Random(1),
        draw_secret=bytes,
        now=now,
        wall_ms=0,
        is_veteran=is_veteran,
    )
    return store, replica
