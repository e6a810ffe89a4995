"""Three edge sites behind NAT, as real processes: whatever happens to them, the cell keeps working and they catch up."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from bench._edge_costs import SHOP
from bench._edge_network import EdgeNetwork

from _cells import FEW_SHARDS

ROUTES = """
import os

@api.get("/process")
async def process():
    return os.getpid()

@api.post("/fill-the-log")
@synod.unkeyed()
async def fill_the_log():
    await app.cell.ensure_path("/ballast")
    await app.cell.set("/ballast", bytes(900_000))
    await app.cell.set("/ballast", bytes(100_000))
    return True
"""
WRITES = 30


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.requires("namespaces", "tun")
@pytest.mark.thorough
def test_distant_frozen_and_offline_sites_stop_nothing_and_catch_up(tmp_path: Path) -> None:
    """One site has a round trip of 200 ms and loses 1% of its packets. A client writes without a pause throughout."""
    (tmp_path / "shop.py").write_text(FEW_SHARDS + SHOP + ROUTES)
    with EdgeNetwork(tmp_path) as network, ThreadPoolExecutor(1) as pool:
        cell = network.start_cell("--set=limits.snapshot_log_bytes=65536")
        cell.until(lambda: cell.ask("/items/tea", "POST"))
        far, far_wire = network.start_site("far")
        far_wire.round_trip_s, far_wire.loss = 0.2, 0.01
        (frozen, _), (offline, offline_wire) = network.start_site("frozen"), network.start_site("offline")
        sites = (far, frozen, offline)
        for site in sites:
            site.until(lambda site=site: site.ask("/items/tea"))
        stocks: list[int] = []
        is_over = threading.Event()

        def write() -> None:
            while not is_over.wait(0.02):  # leaves CPU time to the others
                if item := cell.ask("/items/tea", "POST"):
                    stocks.append(item["stock"])

        def cell_writes(count: int) -> None:
            wanted = len(stocks) + count
            cell.until(lambda: len(stocks) >= wanted)

        def catches_up(site) -> None:
            stock = stocks[-1]
            site.until(lambda: (site.ask("/items/tea") or {}).get("stock", 0) > stock)

        def downloads(site) -> int:
            return site.log.read_text().count("fetching a snapshot")

        writing = pool.submit(write)
        try:
            before = [downloads(site) for site in sites]
            frozen.signal_all(signal.SIGSTOP)
            offline_wire.loss = 1
            cell_writes(WRITES)
            catches_up(far)
            far.until(lambda: far.ask("/items/coffee", "POST"))
            assert far.ask("/items/coffee")["stock"] >= 1
            far.until(lambda: far_wire.lost)

            far_wire.loss = 1
            segments = list(tmp_path.glob("machine-*/replica/data/log-*.seg"))
            cell.until(lambda: cell.ask("/fill-the-log", "POST") and not any(path.exists() for path in segments))
            for number in range(3):
                assert network.command("stoppable", f"machine-{number}", "--wait=120").startswith("stoppable")
            old = cell.ask("/process")
            cell.process.send_signal(signal.SIGHUP)
            cell.until(lambda: cell.ask("/process") not in (None, old))
            cell_writes(WRITES)

            frozen.signal_all(signal.SIGCONT)
            far_wire.loss, offline_wire.loss = 0.01, 0
            for site, count in zip(sites, before, strict=True):
                catches_up(site)
                assert downloads(site) > count, "only a snapshot has what the site missed"
        finally:
            is_over.set()
        writing.result()
        assert stocks == sorted(set(stocks))
