"""The benchmark of exclusion sends the load that its rows name, and counts only writes that were done."""

from __future__ import annotations

import socket
from array import array
from collections import Counter

import pytest
from bench.keys import BARE, TABLE, Row, Writer, main, requests_of

OK = b"HTTP/1.1 200 OK\r\nsynod-fencing-token: 7\r\nContent-Length: 2\r\nserver: x\r\n\r\n{}"
BUSY = b"HTTP/1.1 423 Locked\r\ncontent-length: 12\r\n\r\nlocked by 17"


@pytest.fixture
def writer():
    with socket.create_server(("127.0.0.1", 0)) as server:
        made = Writer(server.getsockname()[1], [b"a", b"b"], 0)
        yield made
        made.close()


def test_an_answer_counts_when_it_is_whole(writer):
    """It may come in any number of parts."""
    latencies = array("d")
    for _ in range(2):
        assert writer.next() in (b"a", b"b")
        assert [writer.take(OK[at : at + 1], 1e9, latencies) for at in range(len(OK))] == [0] * (len(OK) - 1) + [1]
        assert not writer.waiting()
    assert len(latencies) == 2


def test_a_refused_write_is_no_write(writer):
    """It would make a way that refuses look fast."""
    latencies = array("d")
    writer.next()
    assert writer.take(BUSY, 1.0, latencies) == 1
    assert (writer.refused, len(latencies)) == (1, 0)


def test_keys_are_asked_for_as_the_row_says():
    """Uniformly, or the n-th key with 1/n of the first one's requests."""
    uniform, zipf = (Counter(requests_of(Row(1, 500, zipf))) for zipf in (False, True))
    assert len(uniform) == len(zipf) == 500
    assert max(uniform.values()) < 3 * min(uniform.values())
    [(first, most), (_, second), *_] = zipf.most_common()
    assert b"/items/0 " in first
    assert 1.7 < most / second < 2.3


@pytest.mark.thorough
def test_the_benchmark_runs(capsys):
    """With real instances and a real cell. A caller that knows the table sends each write to the owner of its key."""
    main(["--smoke", "--ways", "Service,KeyedRequests", "--rows", "3 x, 500"])
    table = capsys.readouterr().out
    rows = {
        line.split(" | ")[1]: line.split(" | ") for line in table.splitlines() if "| 3 x, 500 keys, uniform | " in line
    }
    assert set(rows) == {BARE, TABLE, "Service", "KeyedRequests"}
    assert rows[TABLE][-1] == "0 |", "no instance has refused a write"
