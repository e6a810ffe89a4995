"""A restarted replica does not keep the log that it has read at startup in memory."""

import gc
import tracemalloc

from synod.base import Ballot, Entry
from synod.core.storage import Identity, MemoryFileSystem, Store, format_directory
from synod.server._config import parse_config
from synod.server._open import open_replica

VALUE_BYTES = 1 << 20
SLOTS = 8


def test_only_the_replica_holds_the_recovered_entries() -> None:
    """The replica frees entries as it applies them. The store lives as long as the process, and must hold none."""
    document = {
        "id": 1,
        "cell_id": "ab" * 16,
        "data_dir": "/data",
        "listen": {"client": "127.0.0.1:2181", "peer": "127.0.0.1:2182", "http": "127.0.0.1:2183"},
        "peers": [{"id": i, "address": f"127.0.0.{i}:2182"} for i in (1, 2, 3)],
    }
    config, fs, ballot = parse_config(document, "synod.toml"), MemoryFileSystem(), Ballot(1, 2)
    format_directory(fs, config.data_dir, Identity(1, 1, config.configuration))
    store = Store.open(fs, config.data_dir, cell_id=config.cell_id, replica_id=1)
    entries = [Entry(slot, ballot, bytes(VALUE_BYTES)) for slot in range(1, SLOTS + 1)]
    store.append(promised=ballot, chosen_mark=0, entries=entries)
    store.sync()
    store.close()

    tracemalloc.start()
    try:
        store, replica, _ = open_replica(
            config, fs, monotonic=lambda: 0, wall_ms=lambda: 0, may_record=False, store_options=None
        )
        gc.collect()
        before, _ = tracemalloc.get_traced_memory()
        del replica
        gc.collect()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    store.close()
    assert before - after >= SLOTS * VALUE_BYTES
