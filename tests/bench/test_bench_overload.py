"""The overload benchmark offers its load whatever the server does, counts only successes, and plots them to scale."""

import asyncio
import xml.etree.ElementTree as ET

import pytest
from bench._overload_load import Client, capacity, offer
from bench._timers_systems import patient_cell
from bench.figures._overload import COMPUTING, LOADS, OURS, WORKLOADS, running
from bench.figures._overload_chart import overload_chart
from bench.figures._results import Part, store
from bench.figures._rounds import Result

from framework.http.peers.peer_world import says, scripted


def port_of(server) -> int:
    return int(server.peer.address.rpartition(":")[2])


@pytest.mark.parametrize("status", [200, 503])
async def test_a_refusal_is_not_a_response_in_time(status):
    async with scripted(says(b"HTTP/1.1 %d X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n" % status)) as server:
        assert await Client(port_of(server), "/").call() == (status == 200)


async def test_callers_keep_arriving_at_a_silent_server_and_close_their_connections():
    closed = asyncio.Queue()

    async def is_silent(reader, _writer):
        closed.put_nowait(await reader.read())

    async with scripted(is_silent) as server:
        assert (await offer(port_of(server), "/", rate=20, seconds=1, seed=1))["rate"] == 0
        for _ in range(5):
            await asyncio.wait_for(closed.get(), 30)


def test_a_point_is_as_high_as_its_figure(tmp_path):
    cases = {
        workload.case(server, load): [{"offered": 50 * load, "rate": min(50, 50 * load) * (server == OURS)}]
        for workload in WORKLOADS
        for server in (OURS, workload.peer)
        for load in LOADS
    }
    store(tmp_path / "overload.json", Result(cases), {"is_smoke": False})
    svg = ET.fromstring(overload_chart(Part(tmp_path / "overload.json")))
    heights = [float(point.attrib["cy"]) for point in svg.iter("{http://www.w3.org/2000/svg}circle")]
    half, full, zero = heights[0], heights[1], heights[len(LOADS)]
    assert full < zero
    assert zero - full == pytest.approx(2 * (zero - half), rel=0.01)


@pytest.mark.thorough
def test_every_server_serves_its_application(tmp_path):
    group = [(workload, name) for workload in COMPUTING for name in (OURS, workload.peer)]
    with (
        patient_cell(tmp_path, 1) as (cell, environment),
        running(tmp_path, environment | {"SYNOD_CELL": cell.hosts}, group) as servers,
    ):
        for server in servers:
            assert asyncio.run(capacity(server.ports[0], "/compute", callers=2, seconds=0)) > 0
