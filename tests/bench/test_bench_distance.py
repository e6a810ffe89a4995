"""The benchmark of distance delays and cuts its links as it says, and reports the stops that clients saw."""

import math
import select
import socket
import time

import pytest
from bench._links import FAR, NEAR, Links
from bench._site import Stop, longest_stop
from bench.distance import main
from bench.peers import ANSWER_S, free_ports

ROUND_TRIP_S = 0.04


def test_a_long_link_delays_data_and_a_cut_holds_it_back():
    """A near caller passes the cut, as the voters must while their observer is cut off."""
    [port] = free_ports(1)
    with socket.create_server((NEAR, port)) as server, Links(ROUND_TRIP_S) as links:
        server.settimeout(ANSWER_S)
        links.carry([port], lambda first: first == b"near")
        with socket.create_connection((FAR, port), ANSWER_S) as far:
            began = time.monotonic()
            far.sendall(b"far")
            with server.accept()[0] as served:
                served.sendall(served.recv(16))
                assert far.recv(16) == b"far"
                assert time.monotonic() - began >= ROUND_TRIP_S
                links.cut()
                far.sendall(b"held")
                with socket.create_connection((FAR, port), ANSWER_S) as near:
                    near.sendall(b"near")
                    with server.accept()[0] as beside:
                        assert beside.recv(16) == b"near"
                assert not select.select([served], [], [], 2 * ROUND_TRIP_S)[0]
                links.mend()
                assert served.recv(16) == b"held"


@pytest.mark.parametrize(
    ("reads_s", "stop"),
    [
        ([0.4, 0.8, 1.2, 1.6], None),
        ([0.1, 0.2, 1.7, 1.9], Stop(0.2, 1.7)),
        ([0.1, 2.3], Stop(0.1, math.inf)),
        ([], Stop(0.0, math.inf)),
    ],
)
def test_a_stop_is_the_longest_time_without_a_read(reads_s, stop):
    """A read that is answered only after the cut does not count as one during it."""
    assert longest_stop(reads_s, 2.0) == stop


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
def test_the_benchmark_runs(capsys):
    """With real servers. No write is faster than the distance, and the cut stops the reads of an ordinary client."""
    main(["--quick"])
    rows = [line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines() if line.startswith("| ")]
    writes, cut = rows[2:5], rows[-4:]
    assert [row[0] for row in writes] == ["synod, one slot in flight", "synod", "ZooKeeper"]
    assert all(float(row[2]) > 40 and float(row[4]) > 40 for row in writes)
    assert (cut[1][1], cut[1][3]) == ("`BlockingCell`", "not during the cut")
    assert all(row[4].endswith(" s") and "not" not in row[4] for row in cut[1:]), "each client writes again"
