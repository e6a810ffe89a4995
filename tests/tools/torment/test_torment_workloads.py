"""The workloads do not block each other after a fault, which the checker would report as a cell without progress."""

import random

import synod
from synod.tools.torment import History
from synod.tools.torment._workloads import Ephemerals


class AlwaysDeletes(random.Random):
    def random(self):
        return 0.0


async def test_an_ephemeral_whose_delete_is_rejected_does_not_stay(synod_cell, tmp_path, monkeypatch):
    """A session can outlive an outage of the whole cell, and its znode would then block the key for every client."""

    async def unavailable(*_):
        raise synod.Unavailable("no replica could be reached")

    async with synod.connect(synod_cell.hosts) as other, synod.connect(synod_cell.hosts) as cell:
        await other.create("/run", b"")
        monkeypatch.setattr(type(cell), "delete", unavailable)
        with History(tmp_path / "history.jsonl", {}) as history:
            worker = Ephemerals(1, synod_cell.hosts, "/run", history, AlwaysDeletes())
            await worker.turn(cell)
        assert history.counts["refused"] == 1
        await other.sync("/run")
        assert await other.children("/run") == []
