"""Measure the CPU time of a leader for a slot, a write and a read: `python -m bench.costs`; a quarter of a minute.

Compare them with those that `synod plan` takes from the published results (`src/synod/tools/plan/_costs.py`).
All clients use the leader, which is the busiest replica then.
Three loads differ in how many writes share a slot, so that the costs of slots and writes can be told apart by least squares.
"""

import json
import tempfile
import time
from pathlib import Path
from typing import Final

from ._load import Load
from ._proc import cpu_s
from ._rows import VALUE_BYTES
from ._zookeeper import ZooKeeperClient
from .peers import COMPILED_PYTHON, SynodCell

LOADS: Final = ((1, 1), (8, 1), (64, 1))
"""Connections, and requests in flight on each. The plan assumes that each client waits for its response."""
WARM_S: Final = 1.0
MEASURE_S: Final = 2.0


def main() -> None:
    """Measure, and print the costs in microseconds."""
    with (
        tempfile.TemporaryDirectory(prefix="synod-costs-") as directory,
        SynodCell(Path(directory) / "cell", pythons=[str(COMPILED_PYTHON)]) as cell,
    ):
        writes = [_measure(cell, "write", *load) for load in LOADS]
        reads = _measure(cell, "read", 64, 1)
    slot_us, write_us = _fit(writes)
    print(json.dumps({"slot_us": slot_us, "write_us": write_us, "read_us": round(1e6 * reads[2] / reads[1], 1)}))


def _measure(cell: SynodCell, mode: str, connections: int, pipe: int) -> tuple[int, int, float]:
    """Load the leader. Returns the slots, the requests, and the leader's CPU seconds."""
    leader = cell.leader()
    assert leader is not None
    clients = [ZooKeeperClient(cell.ports[leader], i, b"x" * VALUE_BYTES, mode, None) for i in range(connections)]
    try:
        for client in clients:
            client.prepare()
        with Load(clients, pipe) as load:
            load.run(WARM_S)
            slots, used = _slot(cell, leader), cpu_s(cell.processes.pid(leader))
            requests = len(load.run(MEASURE_S))
            return _slot(cell, leader) - slots, requests, cpu_s(cell.processes.pid(leader)) - used
    finally:
        for client in clients:
            client.close()


def _slot(cell: SynodCell, leader: int) -> int:
    slot = cell.status(leader)["applied_slot"]
    assert isinstance(slot, int)
    return slot


def _fit(measured: list[tuple[int, int, float]]) -> tuple[float, float]:
    """Return the costs of a slot and a write for which the relative errors of all loads are smallest."""
    a = b = c = d = e = 0.0
    for slots, requests, used in measured:
        x, y = slots / used, requests / used  # so that each load counts alike
        a, b, c, d, e = a + x * x, b + x * y, c + y * y, d + x, e + y
    scale = 1e6 / (a * c - b * b)
    return round((c * d - b * e) * scale, 1), round((a * e - b * d) * scale, 1)


if __name__ == "__main__":
    began = time.perf_counter()
    main()
    print(f"took {time.perf_counter() - began:.0f} s")
