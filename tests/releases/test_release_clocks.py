"""Replicas of both versions agree on the time, tell it to the other version's clients, and report a wrong clock."""

import socket

import pytest

from _cells import RealCell, clean_environment
from releases.processes import (
    ROLLBACK,
    SIDE_BY_SIDE,
    UPGRADE,
    Site,
    wait_for_finding,
)

pytestmark = SIDE_BY_SIDE

WRONG_CLOCK = """
import asyncio, inspect, time, synod
from synod.client._internal import agreed_time, report_wrong_clock

inspect.getmodule(agreed_time)._machine_ms = lambda: time.time_ns() // 1_000_000 + 600_000

async def main():
    async with synod.connect() as cell:
        report_wrong_clock(cell)
        await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.parametrize(("writer", "reader"), [UPGRADE, ROLLBACK])
def test_a_mixed_cell_agrees_on_the_time_and_a_wrong_clock_is_reported(writer, reader, tmp_path, monkeypatch):
    """The reader's one replica is no majority, so it has a time to tell the writer's client only if its peers respond."""
    site = Site(tmp_path)
    for name, value in site.variables_of(writer).items():
        monkeypatch.setenv(name, value)
    with RealCell(tmp_path) as cell:
        monkeypatch.undo()
        cell.wait_settled()
        cell.processes.kill(0)
        cell.processes.environments[0] = clean_environment(**site.variables_of(reader))
        cell.wait_settled()
        assert [cell.status(number)["version"] for number in range(3)] == [reader, writer, writer]
        site.variables["SYNOD_CELL"] = cell.hosts.split(",")[0]
        with site.process(writer, "-c", WRONG_CLOCK):
            finding = wait_for_finding(site, reader, "warning", "service-clock-skew")
    assert finding["subject"] == socket.gethostname()
