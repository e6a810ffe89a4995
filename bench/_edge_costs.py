"""What an edge site costs: the CPU time of a read beside one in the cell, and the traffic of its idle link."""

import contextlib
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from ._edge_network import EdgeNetwork, Place, Wire
from ._proc import cpu_s, descendants

ROUND_TRIPS_MS: Final = (0, 80, 200)
READS: Final = 300
_SETTLE_S: Final = 3.0

SHOP: Final = """
import asyncio, fastapi, synod

api = fastapi.FastAPI()
app = synod.Service("shop", api, key="/items/{sku}", state=True, fenced=True)
tasks = []

@api.post("/items/{sku}")
async def restock(sku: str):
    synod.state()["stock"] = synod.state().get("stock", 0) + 1
    return synod.state()

@api.get("/items/{sku}")
async def show(sku: str):
    return synod.state()

@synod.every(1)
async def sweep():
    pass

async def run_job():
    async with synod.Jobs("shop", sweep):
        await asyncio.Event().wait()

@api.post("/job")
@synod.unkeyed()
async def start_job():
    tasks.append(asyncio.create_task(run_job()))
    return True
"""


def edge_costs(directory: Path, *, turns: int, idle_s: float) -> dict[str, list[dict[str, float]]]:
    """Return the figures of each turn, by round trip. A turn reads at the site and in the cell, one after the other."""
    (directory / "shop.py").write_text(SHOP)
    with EdgeNetwork(directory) as network:
        cell = network.start_cell()
        cell.until(lambda: cell.ask("/items/tea", "POST"))
        site, wire = network.start_site("store")
        site.until(lambda: site.ask("/items/tea"))
        _read_us(site), _read_us(cell)  # warms up
        reads = []
        for round_trip_ms in ROUND_TRIPS_MS:
            wire.round_trip_s = round_trip_ms / 1_000
            reads.append([{"site_us": _read_us(site), "cell_us": _read_us(cell)} for _ in range(turns)])
        idle = _idle_bytes_per_s(wire, idle_s)
        cell.until(lambda: cell.ask("/job", "POST"))
        with_job = _idle_bytes_per_s(wire, idle_s)
    return {
        str(round_trip_ms): [turn | {"idle_bytes_s": quiet, "job_bytes_s": busy} for turn in rounds]
        for round_trip_ms, rounds, quiet, busy in zip(ROUND_TRIPS_MS, reads, idle, with_job, strict=True)
    }


def _read_us(place: Place) -> float:
    """Return the CPU time of an HTTP read of a key's state, in the machine's instance, replica and supervisor."""
    pids = [place.process.pid, *descendants(place.process.pid)]
    with contextlib.closing(place.connect()) as connection:
        before_s = sum(map(cpu_s, pids))
        for _ in range(READS):
            connection.request("GET", "/items/tea")
            if "stock" not in json.load(connection.getresponse()):
                raise RuntimeError(f"a read failed. {place.log}:\n{place.log.read_text()}")
        return 1e6 * (sum(map(cpu_s, pids)) - before_s) / READS


def _idle_bytes_per_s(wire: Wire, idle_s: float) -> Sequence[float]:
    rates = []
    for round_trip_ms in ROUND_TRIPS_MS:
        wire.round_trip_s = round_trip_ms / 1_000
        time.sleep(_SETTLE_S)  # TCP adapts its timeouts
        before = wire.carried_bytes
        time.sleep(idle_s)  # the measurement
        rates.append((wire.carried_bytes - before) / idle_s)
    return rates
